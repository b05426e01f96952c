// The Node.js counterpart of `present.py`.

import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(new URL("../../../src/nodejs/", import.meta.url));
const { Server } = require("socket.io");
const { createAdapter, informPresence, watchPresence, watchPresenceCount } = require("./dist/index.js");

const http = createServer();
const io = new Server(http, { adapter: createAdapter({ requestsTimeout: 60_000 }), pingTimeout: 120_000 });
const key = (client) => client.data.user;
const notes = [];

informPresence(io, "people", {
  rooms: (room) => room.startsWith("hall"),
  key,
  value: ({ clients }) => clients.length,
});
io.on("note", (data) => notes.push(data));
io.on("divide", ([dividend, divisor], acknowledge) => acknowledge(dividend / divisor));

io.on("connection", (socket) => {
  const { data = {}, join = [] } = socket.handshake.auth;
  socket.data = data;
  socket.join(join);
  const handlers = {
    data: (data) => void (socket.data = data),
    join: (room) => socket.join(room),
    leave: (room) => socket.leave(room),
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
});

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

http.listen(0, "127.0.0.1", () => console.log(`ready http=127.0.0.1:${http.address().port}`));
