// Clients of the official Socket.IO library, all in one room, and a ledger of what each of them got.
//
// The first client of each server talks: it sends numbered messages, from 1 on. From the moment in which a client has
// joined it must get each of them, once and in order. Of a talker whose server was told to end, it must get what that one
// had acknowledged.
//
// Each line of standard input is a call `{op, ...}`, answered by one line of JSON before the next call is read.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { Account } from "./account.mjs";

const ROOM = "all";
// Each talker sends 150 messages a second.
const PAUSE_MS = 20;
const AT_ONCE = 3;
// The servers, which are told apart by the index.
const NAMES = ["a", "b", "c"];
// Lines of the story. Of 2,000 clients the first ones say enough.
const MAX_TOLD = 20;

// Sockets that are connected and not in the room yet, with their servers.
const waiting = [];
// Every client that ever joined the room, by its socket id.
const clients = new Map();
// The newest talker of each server.
const talkers = new Map();
let isTalking = true;
let told = 0;

class Client {
  // Whether its server was told to end, and whether by killing it: what it had acknowledged last may be lost then.
  mayEnd = false;
  wasKilled = false;
  sent = 0;
  acknowledged = 0;
  // What it got of each talker.
  accounts = new Map();

  constructor(server, socket) {
    Object.assign(this, { server, socket });
  }

  say(count) {
    for (; this.socket.connected && count > 0; count -= 1) {
      this.sent += 1;
      this.socket.emit("message", { room: ROOM, text: String(this.sent) }, () => (this.acknowledged += 1));
    }
  }

  // For the story of a test that fails.
  tell(what) {
    told += 1;
    if (told <= MAX_TOLD) console.error(`${(performance.now() / 1000).toFixed(2)} s: a client of ${NAMES[this.server]} ${what}`);
  }

  take(from, number) {
    const account = this.accounts.get(from);
    // That talker had gone before this client joined.
    if (!account) return;
    const skipped = account.skipped.size;
    account.take(number);
    if (account.skipped.size > skipped) this.tell(`gets number ${number} of ${NAMES[from.server]}, not the one before`);
  }
}

function joined(server, socket) {
  const client = new Client(server, socket);
  clients.set(socket.id, client);
  if (!talkers.get(server)?.socket.connected) {
    talkers.set(server, client);
    clients.forEach((to) => to.accounts.set(client, new Account(1)));
  }
  talkers.forEach((from) => client.accounts.set(from, new Account(from.sent + 1)));
  socket.on("message", ({ from, text }) => client.take(clients.get(from), Number(text)));
  socket.on("disconnect", (reason) => client.mayEnd || client.tell(`is disconnected: ${reason}`));
}

// Waits until these clients have got so many messages of each talker, but between servers that are `apart`.
async function allGet(listeners, last, apart = []) {
  const isApart = (from, to) => apart.some((pair) => pair.includes(from.server) && pair.includes(to.server));
  const isHeard = ([from, number]) => listeners.every((to) => {
    return (to.mayEnd && !to.socket.connected) || isApart(from, to) || to.accounts.get(from).next > number;
  });
  while (![...last].every(isHeard)) await sleep(PAUSE_MS);
}

const operations = {
  // They do not come back by themselves: a load balancer would send them elsewhere until their server is ready again.
  async connect({ server, url, count }) {
    await Promise.all(Array.from({ length: count }, async () => {
      const socket = io(url, { transports: ["websocket"], forceNew: true, reconnection: false });
      await once(socket, "connect");
      waiting.push([server, socket]);
    }));
  },
  // All that are connected join the room.
  async join() {
    await Promise.all(waiting.splice(0).map(([server, socket]) => new Promise((resolve) => {
      // In the callback: the first message may come together with the acknowledgement.
      socket.emit("join", ROOM, () => resolve(joined(server, socket)));
    })));
  },
  // Every talker says one more, and everyone gets it, but between servers that are `apart`.
  async heard({ apart }) {
    const last = new Map([...talkers.values()].map((from) => [from, from.sent + 1]));
    last.forEach((_, from) => from.say(1));
    await allGet([...clients.values()], last, apart);
  },
  quiet() {
    isTalking = false;
  },
  say({ server, count }) {
    talkers.get(server).say(count);
  },
  // This server is told to end now. What was sent before this call, its clients have got: they miss only what is sent while they are away.
  async ends({ server, wasKilled }) {
    const leaving = [...clients.values()].filter((client) => client.server === server);
    await allGet(leaving, [...talkers.values()].map((from) => [from, from.sent]));
    leaving.forEach((client) => Object.assign(client, { mayEnd: true, wasKilled }));
  },
  // What clients of one server got of those of another one.
  ledger() {
    const rows = {};
    for (const to of clients.values()) {
      for (const [from, account] of to.accounts) {
        const row = (rows[[from.server, to.server]] ??= {
          from: from.server, to: to.server, got: 0, twice: 0, disordered: 0, lost: 0,
        });
        for (const count of ["got", "twice", "disordered"]) row[count] += account[count];
        row.lost += account.lost(from, to);
      }
    }
    return Object.values(rows);
  },
};

setInterval(() => {
  if (isTalking) talkers.forEach((client) => client.say(AT_ONCE));
}, PAUSE_MS);

for await (const line of createInterface({ input: process.stdin })) {
  const { op, ...call } = JSON.parse(line);
  console.log(JSON.stringify((await operations[op](call)) ?? null));
}
// The test is over.
process.exit(0);
