// The Node.js server of the scenes. `Server.step` in `stage.py` describes the operations.

import { createServer } from "node:http";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { serveCalls } from "./calls.mjs";

const require = createRequire(new URL("../../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const roomcast = require("./dist/index.js");
const { countSockets, flush, informPresence, rejoin, watchPresence, watchPresenceCount } = roomcast;

const PATIENCE_MS = 60_000;
const http = createServer();
const io = new Server(http, {
  adapter: roomcast.createAdapter({ requestsTimeout: PATIENCE_MS, keepMissed: process.env.KEEP === "1" }),
  pingTimeout: 120_000,
  maxHttpBufferSize: 10_000_000,
  ...(process.env.PARSER === "msgpack" && { parser: require("socket.io-msgpack-parser") }),
});
const key = (client) => client.data.user;
const notes = [];
/** What the calls of `rejoin` during each socket's connection have returned. */
const results = new WeakMap();

informPresence(io, "people", {
  rooms: (room) => room.startsWith("hall"),
  key,
  value: ({ key, clients }) => (key === "hidden" ? undefined : clients.length),
});
io.on("note", (data) => notes.push(data));
io.on("divide", ([dividend, divisor], acknowledge) => acknowledge(dividend / divisor));
const calls = serveCalls(io);

// For `test_odd_requests.py`.
io.engine.use(({ headers, method, socket, _query: { sid = null } }, _, next) => {
  if ("x-case" in headers) {
    const values = Object.fromEntries(["x-case", "x-a", "x-b"].map((name) => [name, headers[name] ?? null]));
    console.log(
      `seen ${JSON.stringify({ ...values, sid, method, address: socket.remoteAddress ?? "none" })}`,
    );
  }
  next();
});

io.use(async (socket, next) => {
  const { auth } = socket.handshake;
  socket.data = auth.data ?? {};
  socket.join([...(auth.rooms ?? []), ...(auth.join ?? [])]);
  if (auth.place === "middleware") results.set(socket, await rejoinAll(socket, auth));
  if (auth.delayMs) setTimeout(next, auth.delayMs);
  else next();
});
for (const namespace of [io, io.of(/^\/team-\d$/)]) {
  namespace.on("connection", async (socket) => {
    if (!results.has(socket)) results.set(socket, await rejoinAll(socket, socket.handshake.auth));
    const { rejectMs } = socket.handshake.auth;
    if (rejectMs > 0) await sleep(rejectMs);
    if (rejectMs !== undefined) socket.disconnect();
  });
}

io.on("connection", (socket) => {
  const handlers = {
    ...calls,
    data: (data) => void (socket.data = data),
    join: (room) => socket.join(room),
    leave: (room) => socket.leave(room),
    echo: (data) => data,
    step: play,
    async steps(steps) {
      for (const step of steps) await play(step);
    },
    adapter: select,
    notes: () => notes,
    serverSideEmit: (event, data) => io.serverSideEmit(event, data),
    serverSideEmitWithAck: (event, data) => io.serverSideEmitWithAck(event, data),
    fetchSockets: async (room) =>
      (await io.in(room).fetchSockets()).map(({ id, rooms, data }) => ({ sid: id, rooms: [...rooms], data })),
  };
  for (const [event, handle] of Object.entries(handlers)) {
    socket.on(event, async (...args) => args.pop()(await handle(...args)));
  }
  socket.on("watch", (room) => watch(socket, room));
  socket.on("say", (room, value) => socket.to(room).emit("said", value));
  socket.onAny((event) => event.endsWith("?") && socket.emit("heard", event));
});

async function rejoinAll(socket, { calls = [], since }) {
  const verdicts = [];
  for (const rooms of calls) {
    let reason;
    const options = { since: since ? new Date(since) : undefined, onIncomplete: (why) => (reason = why) };
    verdicts.push((await rejoin(socket, rooms, options)) ? "complete" : reason);
  }
  return verdicts;
}

function play(step) {
  const { op, way, sid, rooms, except, event, messages, times } = step;
  const namespace = io.of(step.namespace);
  const socket = namespace.sockets.get(sid);
  const selection = namespace.to(rooms).except(except);
  const operations = {
    async emit() {
      if (way === "ask")
        return (await selection.timeout(PATIENCE_MS).emitWithAck(event, ...messages[0])).length;
      const source = { socket, local: selection.local, volatile: selection.volatile }[way] ?? selection;
      for (let turn = 0; turn < times; turn++) messages.forEach((args) => source.emit(event, ...args));
    },
    async join() {
      if (way === "socket") socket.join(rooms);
      else if (way === "fetched") (await namespace.in(sid).fetchSockets())[0].join(rooms);
      else namespace.in(sid).socketsJoin(rooms);
    },
    async leave() {
      if (way === "command") return selection.socketsLeave(rooms);
      const [leaving] = way === "fetched" ? await namespace.in(sid).fetchSockets() : [socket];
      rooms.forEach((room) => leaving.leave(room));
    },
    async disconnect() {
      if (way === "command") selection.disconnectSockets();
      else if (way === "fetched") (await namespace.in(sid).fetchSockets())[0].disconnect();
      else socket.disconnect(true);
    },
    kick() {
      namespace.in(sid).socketsLeave(rooms);
      namespace.in(sid).disconnectSockets(true);
    },
    rejoin() {
      if (way !== "unawaited") return rejoinAll(socket, step);
      void rejoin(socket, rooms);
      return [[...socket.rooms].filter((room) => room !== sid), namespace.adapter.rooms.get(rooms[0])?.size];
    },
    results: () => results.get(socket),
    rooms: () => socket && [...socket.rooms],
    async count() {
      const known = await namespace.adapter.allRooms();
      const fetched = await selection.fetchSockets();
      return [await countSockets(selection), fetched.length, rooms.filter((room) => known.has(room)).length];
    },
    flush: () => flush(io, { timeout: PATIENCE_MS }),
  };
  return operations[op]();
}

/** The orders of `test_mixed.py`. */
function select({ op, rooms, except, name, args = [] }) {
  const selection = io.to(rooms).except(except).timeout(PATIENCE_MS);
  const operations = {
    emit: () => selection.emit(name, ...args),
    join: () => selection.socketsJoin(name),
    leave: () => selection.socketsLeave(name),
    disconnect: () => selection.disconnectSockets(),
    fetch: async () => (await selection.fetchSockets()).map(({ id }) => id),
    rooms: async () => (await selection.fetchSockets()).flatMap(({ rooms }) => [...rooms]),
    ask: () => selection.emitWithAck(name, ...args),
  };
  return operations[op]();
}

async function watch(socket, room) {
  const [people, count] = await Promise.all([watchPresence(io, room, { key }), watchPresenceCount(io, room)]);
  const describe = ({ key, clients }) => [
    key,
    clients.map(({ id, node, data }) => ({ sid: id, server: node, data })),
  ];
  const reportList = () =>
    socket.emit("watched list", { room, value: Object.fromEntries(people.list().map(describe)) });
  const reportCount = (value) => socket.emit("watched count", { room, value });
  people.on("change", reportList);
  count.on("change", reportCount);
  reportList();
  reportCount(count.count);
}

process.once("SIGTERM", () => io.close());
http.listen(0, "127.0.0.1", () => {
  const admin = io.of("/").adapter.node.serveStatus("127.0.0.1:0");
  console.log(`ready http=127.0.0.1:${http.address().port} admin=${admin}`);
});
