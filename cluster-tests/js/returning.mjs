// Official Socket.IO clients that are disconnected and reconnect, with a ledger of the messages that each of them missed.
//
// They connect through a proxy, which sends each connection to the next server, as a load balancer does. Each line of standard input is a call
// `{op, ...}`, answered by one line of JSON.
import net from "node:net";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import msgpack from "socket.io-msgpack-parser";

const require = createRequire(import.meta.url);

const clients = [];
const pairs = new Set();
let servers = [];
let turn = 0;
// The parser option of all clients.
let options = {};
// The baseline per room and server: the ledger only expects messages with a higher number.
let from = new Map();
let returns = 0;
let incomplete = 0;
const reasons = new Set();
let waits = [];

const proxy = net.createServer((client) => {
  if (servers.length === 0) return client.destroy();
  const [host, port] = servers[turn++ % servers.length].split(":");
  const server = net.connect(Number(port), host);
  const pair = () => [client, server].forEach((socket) => socket.destroy());
  pairs.add(pair);
  for (const socket of [client, server])
    socket.on("error", pair).on("close", () => pairs.delete(pair) && pair());
  client.pipe(server).pipe(client);
});

class Client {
  // The received sequence numbers, per room and server.
  got = new Map();
  own = 0;
  others = [];
  tickets = new Map();
  // The rooms that have a verdict on this connection.
  decided = new Set();
  // The rooms that have ever had an incomplete verdict.
  reloaded = new Set();
  // The number of messages with a corrupted payload.
  broken = 0;
  hasReturned = false;

  constructor(number, url, rooms, keepUp) {
    this.rooms = rooms;
    const socket = io(url, {
      forceNew: true,
      autoConnect: false,
      reconnectionDelayMax: 1000,
      timeout: 10000,
      transports: ["websocket"],
      ...options,
    });
    socket.auth = { rooms };
    this.socket = keepUp(socket);
    socket.on("said", (room, name, count, data, ...more) => {
      const key = `${room} ${name}`;
      if (!this.got.has(key)) this.got.set(key, []);
      this.got.get(key).push(count);
      this.broken += more.length + (data.length ?? data.byteLength) !== (count % 3) * 10 && room !== "all";
    });
    socket.on("rejoined", (room, ticket, isComplete, reason) => {
      this.tickets.set(room, ticket);
      this.decided.add(room);
      incomplete += !isComplete;
      if (isComplete) return;
      this.reloaded.add(room ?? "all");
      reasons.add(reason);
    });
    socket.on("other", (text) => {
      this.others.push(text);
      this.own += text.startsWith(`${number} `);
    });
    // The server's own result is also false while the verdict is pending.
    socket.on("joined", (_isWhole, us) => {
      this.joined = true;
      this.hasReturned = true;
      returns += 1;
      waits.push(us / 1000);
    });
    socket.on("disconnect", () => {
      this.joined = false;
      this.decided.clear();
    });
    socket.connect();
  }
}

function newest() {
  const until = new Map();
  for (const { got } of clients)
    for (const [key, list] of got) until.set(key, Math.max(until.get(key) ?? -1, ...list.slice(-500)));
  return until;
}

// A seeded pseudorandom number generator.
function random(seed) {
  let state = seed;
  return () => {
    state = (state * 48271 + 1) % 2147483647;
    return state / 2147483647;
  };
}

const operations = {
  async servers({ list }) {
    servers = list;
    if (!proxy.listening) await new Promise((done) => proxy.listen(0, "127.0.0.1", done));
  },
  // Each client joins two of the rooms, or with `isAlone` a room of its own. Clients take `keepUp` from `packages` in rotation.
  connect({ count, rooms, isAlone, parser, packages }) {
    options = parser === "msgpack" ? { parser: msgpack } : {};
    const url = `http://127.0.0.1:${proxy.address().port}`;
    for (let i = 0; i < count; i += 1) {
      const number = clients.length;
      const names = isAlone ? [number] : [number % rooms, (number + 1) % rooms];
      const { keepUp } = require(`${packages[number % packages.length]}/dist/client.js`);
      clients.push(
        new Client(
          number,
          url,
          [...new Set(names)].map((room) => `room${room}`),
          keepUp,
        ),
      );
    }
  },
  joined() {
    return clients.filter(({ joined }) => joined).length;
  },
  decided() {
    return clients.filter(
      ({ joined, decided, rooms }) => joined && [null, ...rooms].every((room) => decided.has(room)),
    ).length;
  },
  heard() {
    return clients.filter(({ others }) => others.length > 0).length;
  },
  // `said` holds the number of the last message sent to each room, which may have had no recipient. Returns the baseline.
  begin({ said }) {
    from = newest();
    for (const [key, last] of Object.entries(said)) from.set(key, Math.max(from.get(key) ?? -1, last));
    [returns, incomplete, waits] = [0, 0, []];
    reasons.clear();
    clients.forEach(({ reloaded }) => reloaded.clear());
    clients.forEach((client) => (client.hasReturned = false));
    return Object.fromEntries(from);
  },
  // Returns a number above `after` up to which the messages of `key` have reached each of `peers`. A client without replay listens on
  // each, so the evidence does not depend on the feature under test.
  async witness({ peers, key, after }) {
    const listen = async (peer) => {
      const socket = io(`http://${peer}`, {
        forceNew: true,
        auth: { rooms: [] },
        transports: ["websocket"],
        ...options,
      });
      const number = await new Promise((done) => {
        socket.on("said", (room, name, count) => `${room} ${name}` === key && count > after && done(count));
      });
      socket.disconnect();
      return number;
    };
    return Math.min(...(await Promise.all(peers.map(listen))));
  },
  cut() {
    [...pairs].forEach((pair) => pair());
  },
  // Cuts random connections at random times, including those of clients that are reconnecting.
  async storm({ seed, ms }) {
    const next = random(seed);
    for (const end = Date.now() + ms; Date.now() < end; await sleep(next() * 40))
      [...pairs][Math.floor(next() * pairs.size)]?.();
  },
  speak() {
    clients.forEach(({ socket, rooms }, number) => {
      if (socket.connected) socket.emit("say", rooms[0], `${number} ${Math.random()}`);
    });
  },
  // New clients claim to be reconnecting, with tickets that are not their own or are for another room. Returns, for each attempt, whether
  // the client received a message that all other clients already had before it connected.
  async spy() {
    const known = newest();
    // A message that is still in flight to a server does not count as old.
    const hasKnown = ({ got }) => [...got].every(([key, list]) => list.at(-1) >= known.get(key));
    while (!clients.every(hasKnown)) await sleep(5);
    const url = `http://127.0.0.1:${proxy.address().port}`;
    const [room, other] = clients[0].rooms;
    const visit = (rooms, tickets, seen = {}) => {
      const groups = tickets.length > 0 ? [{ rooms: tickets.length, position: null, seen }] : [];
      const auth = { rooms, roomcast: { v: 2, was: [], tickets, groups } };
      return io(url, { forceNew: true, auth, transports: ["websocket"] });
    };
    const listen = async (tickets, { seen, expectsReplay = false } = {}) => {
      const socket = visit([room], tickets, seen);
      const old = [];
      socket.on("~rc", (_offset, event, to, name, count) => {
        if (event === "said" && count <= (known.get(`${to} ${name}`) ?? -1)) old.push([to, name, count]);
      });
      await new Promise((done) => socket.once("joined", done));
      // The caller has a deadline for the expected replay. The fixed time is for a replay that must not happen.
      if (expectsReplay) while (old.length === 0) await sleep(5);
      else await sleep(500);
      socket.disconnect();
      return old;
    };
    const seen = Object.fromEntries([...known.keys()].map((key) => [key.slice(-8), 0]));
    const forged = [room, null].map((to) => [to, "A".repeat(32)]);
    const old = [await listen([]), await listen(forged, { seen })];
    // Genuine tickets, first presented for the wrong rooms and then for the right ones, where they limit replay to the time of the join.
    const own = visit([other, room], []);
    const tickets = new Map();
    own.on("~rc", (control) => control.tickets?.forEach(([to, its]) => tickets.set(to, its)));
    while (tickets.size < 3) await sleep(10);
    own.disconnect();
    old.push(
      await listen([
        [room, tickets.get(other)],
        [null, tickets.get(room)],
      ]),
    );
    old.push(await listen([...tickets]));
    // Only the tickets grant access: with another client's tickets, the history is replayed.
    old.push(await listen([...clients[0].tickets], { expectsReplay: true }));
    return old.map((messages) => messages.length > 0);
  },
  ledger({ until }) {
    const ledger = {
      expected: 0,
      missed: 0,
      unreported: 0,
      twice: 0,
      disordered: 0,
      own: 0,
      broken: 0,
      returns,
      incomplete,
      reasons: [...reasons],
    };
    const returned = clients.filter(({ hasReturned }) => hasReturned).length;
    const expectedFrom = {};
    const missedFrom = {};
    for (const { rooms, got, own, others, broken, reloaded } of clients) {
      for (const [key, last] of Object.entries(until)) {
        const [room, sender] = key.split(" ");
        if (!["all", ...rooms].includes(room)) continue;
        const list = got.get(key) ?? [];
        const set = new Set(list);
        for (let count = (from.get(key) ?? -1) + 1; count <= last; count += 1) {
          ledger.expected += 1;
          expectedFrom[sender] = (expectedFrom[sender] ?? 0) + 1;
          if (set.has(count)) continue;
          ledger.missed += 1;
          ledger.unreported += count < list.at(-1) && !reloaded.has(room);
          (missedFrom[key] ??= []).push(`${count} (up to ${list.at(-1)})`);
        }
        ledger.twice += list.length - set.size;
        // A message from just before the first join can arrive after newer ones.
        const late = list.findIndex(
          (count, place) => count > (from.get(key) ?? -1) && count < list[place - 1],
        );
        if (late > 0) {
          ledger.disordered += 1;
          (missedFrom[key] ??= []).push(`${list.slice(Math.max(late - 3, 0), late + 3)} out of order`);
        }
      }
      ledger.own += own;
      ledger.broken += broken;
      ledger.twice += others.length - new Set(others).size;
    }
    waits.sort((a, b) => a - b);
    const part = (of) => Math.round(waits[Math.floor((waits.length - 1) * of)] ?? 0);
    const missed = Object.entries(missedFrom).map(([key, counts]) => `${key}: ${counts.slice(0, 5)}`);
    return {
      ...ledger,
      returned,
      expectedFrom,
      waitMs: [part(0.5), part(0.95), part(1)],
      missedFrom: missed.slice(0, 5),
    };
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const { op, ...call } = JSON.parse(line);
  console.log(JSON.stringify((await operations[op](call)) ?? null));
}
process.exit(0);
