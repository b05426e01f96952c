// A server for mixed-version clusters: tests run this file with both the released and the current version of roomcast.
// `cluster-tests/tests/released/server.rs` handles the same events in Rust.

import { startServer } from "./cluster.mjs";

const ANSWER_MS = 20_000;
const [id, secret, ...seeds] = process.argv.slice(2);
const { io, node, url } = await startServer(seeds, { roomcast: { id, secret } });
io.on("greet", (words, ack) => ack(`${id} heard ${words}`));
io.on("connection", (socket) => {
  socket.on("name", (name, ack) => {
    socket.data.name = name;
    ack();
  });
  socket.on("join", (room, ack) => {
    socket.join(room);
    ack();
  });
  socket.on("message", (message, ack) => {
    io.to(message.room).emit("message", { ...message, from: socket.id });
    ack();
  });
  socket.on("people", async (room, ack) => {
    const sockets = await io.in(room).fetchSockets();
    // On Rust servers, the data is just the client's name.
    ack(sockets.map(({ data }) => data.name ?? data).sort());
  });
  socket.on("ask", async (room, ack) => ack(await io.to(room).timeout(ANSWER_MS).emitWithAck("question")));
  socket.on("greet", async (words, ack) => ack((await io.serverSideEmitWithAck("greet", words)).sort()));
});
console.log(`ready http=${new URL(url).host} listen=${node.address}`);
