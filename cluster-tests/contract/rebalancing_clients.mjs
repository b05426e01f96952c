// Official clients with replay behind a load balancer. It sends handshakes to its servers in turns, and other requests to any of them.
// Each line of input is a list of further ports, or `report`.

import { Agent } from "node:http";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { keepUp } from "../../src/nodejs/dist/client.js";

const { io } = createRequire(new URL("../../src/nodejs/", import.meta.url))("socket.io-client");
const [count, exempt, ...ports] = process.argv.slice(2).map(Number);

class Balancer extends Agent {
  static turn = 0;

  addRequest(request, options) {
    const index = request.path.includes("sid=") ? Math.floor(Math.random() * ports.length) : Balancer.turn++;
    super.addRequest(request, { ...options, port: ports[index % ports.length] });
  }
}

const agent = new Balancer();
const faults = [];
const clients = [];
for (let number = 0; number < count; number++) {
  // The oldest clients would be the first to move.
  const auth = { rooms: ["room0"], isExempt: number < exempt };
  const transports = number % 7 === 0 ? { transports: ["polling"] } : {};
  const socket = keepUp(io(`http://127.0.0.1:${ports[0]}`, { agent, auth, forceNew: true, ...transports }));
  const client = { socket, moves: 0, next: new Map() };
  socket.on("said", (room, sender, sequence) => {
    const expected = client.next.get(`${room} ${sender}`) ?? sequence;
    if (sequence !== expected) faults.push(`client ${number} got ${sequence} of ${sender} for ${expected}`);
    client.next.set(`${room} ${sender}`, sequence + 1);
  });
  socket.on("rejoined", (_room, _ticket, isComplete, reason) => {
    if (!isComplete) faults.push(`client ${number} was told to reload: ${reason}`);
  });
  socket.on("disconnect", () => {
    client.moves += 1;
    if (auth.isExempt) faults.push(`the exempt client ${number} was closed`);
  });
  await new Promise((resolve) => socket.once("joined", resolve));
  clients.push(client);
}
console.log("connected");

for await (const line of createInterface({ input: process.stdin })) {
  if (line !== "report") {
    ports.push(...line.split(" ").map(Number));
    continue;
  }
  const newest = new Map();
  for (const [stream, next] of clients.flatMap((client) => [...client.next])) {
    newest.set(stream, Math.max(next, newest.get(stream) ?? 0));
  }
  const isBehind = ({ next }) => [...newest].some(([stream, wanted]) => !(next.get(stream) >= wanted));
  for (let tries = 0; tries < 400 && clients.some(isBehind); tries++) await sleep(100);
  const moves = clients.map((client) => client.moves);
  console.log(`report ${JSON.stringify({ faults, moves, behind: clients.filter(isBehind).length })}`);
}
