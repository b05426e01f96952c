// Official Socket.IO clients behind a load balancer, with a ledger of the messages that each of them received.
//
// Clients connect by long-polling, most upgrade to a WebSocket, and all reconnect automatically. A session lasts from a client's join of
// its room until the end of that connection. It must receive the messages of the room's other sessions exactly once and in order. From
// a session that has ended, only the messages that the server had acknowledged are required.
//
// Each line of standard input is a call `{op, ...}`, answered by one line of JSON before the next call is read.
import { createInterface } from "node:readline";
import { io } from "socket.io-client";
import { Account } from "./account.mjs";

const MEMBERS = 10;
const PAUSE_MS = 20;
// One in this many clients uses long-polling only.
const POLLING = 4;

let clients = 0;
// The open sessions of each room.
const rooms = new Map();
// All sessions, by socket id.
const sessions = new Map();
let isTalking = true;
let next = 0;

class Session {
  // Whether the session has ended, and whether its server was killed, in which case the last acknowledged messages may be lost.
  mayEnd = false;
  wasKilled = false;
  sent = 0;
  acknowledged = 0;
  accounts = new Map();

  constructor(socket, room) {
    Object.assign(this, { socket, room, url: socket.io.uri, server: serverOf(socket.io.engine.id) });
  }

  say() {
    this.sent += 1;
    const { id } = this.socket;
    // If the connection has just ended, the official client sends this over the next one, which is another session.
    const take = () => (this.acknowledged += id === this.socket.id ? 1 : 0);
    this.socket.emit("message", { room: this.room, text: `${id} ${this.sent}` }, take);
  }
}

// With session forwarding, a session id ends with the id of its server and a checksum.
function serverOf(id) {
  return id.slice(-16, -8);
}

function begin(socket, room) {
  const session = new Session(socket, room);
  sessions.set(socket.id, session);
  const members = rooms.get(room) ?? rooms.set(room, new Set()).get(room);
  members.forEach((to) => to.accounts.set(session, new Account(1)));
  members.add(session);
  members.forEach((from) => session.accounts.set(from, new Account(from.sent + 1)));
  return session;
}

function connect(url, number) {
  const room = `room ${Math.floor(number / MEMBERS)}`;
  const socket = io(url, {
    forceNew: true,
    // Shorter than the defaults, to save time.
    reconnectionDelay: 200,
    reconnectionDelayMax: 1000,
    ...(number % POLLING === 0 && { transports: ["polling"] }),
  });
  let session;
  // The session starts in the callback, because the first message may arrive together with the acknowledgement.
  socket.on("connect", () => socket.emit("join", room, () => (session = begin(socket, room))));
  socket.on("message", ({ from, text }) => {
    const [id, number] = text.split(" ");
    if (id === from) session?.accounts.get(sessions.get(from))?.take(Number(number));
  });
  socket.on("disconnect", () => {
    if (!session) return;
    session.mayEnd = true;
    rooms.get(room).delete(session);
    session = undefined;
  });
}

const operations = {
  connect({ url, count }) {
    for (let number = 0; number < count; number += 1) connect(url, clients++);
  },
  // Records that the server that owned this session was killed.
  killed({ id }) {
    for (const session of sessions.values()) session.wasKilled ||= session.server === serverOf(id);
  },
  // Counts the open sessions that have received one of their own messages, the open sessions on the server that owns the session `id`,
  // and all sessions that clients of `url` have ever had.
  count({ id = "", url }) {
    const all = [...sessions.values()];
    const open = all.filter((session) => !session.mayEnd);
    return {
      talk: open.filter((session) => session.accounts.get(session).got > 0).length,
      there: open.filter((session) => session.server === serverOf(id)).length,
      ever: all.filter((session) => session.url === url).length,
    };
  },
  quiet() {
    isTalking = false;
  },
  ledger() {
    const ledger = { got: 0, twice: 0, disordered: 0, lost: 0 };
    for (const to of sessions.values()) {
      for (const [from, account] of to.accounts) {
        for (const count of ["got", "twice", "disordered"]) ledger[count] += account[count];
        ledger.lost += account.lost(from, to);
      }
    }
    return ledger;
  },
};

setInterval(() => {
  const open = [...rooms.values()].flatMap((members) => [...members]);
  // Each session sends a message at least every 5 s.
  for (let said = 0; isTalking && said < open.length; said += 5000 / PAUSE_MS)
    open[next++ % open.length].say();
}, PAUSE_MS);

for await (const line of createInterface({ input: process.stdin })) {
  const { op, ...call } = JSON.parse(line);
  console.log(JSON.stringify(operations[op](call) ?? null));
}
// The test is over.
process.exit(0);
