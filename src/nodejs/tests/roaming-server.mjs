#!/usr/bin/env node
// A server for the clients of `cluster-tests/js/roaming.mjs`. Like the Rust example `chat`, it reads its addresses from the environment.

import { once } from "node:events";
import { createServer } from "node:http";
import { Server } from "socket.io";
import { createAdapter } from "../dist/index.js";

const [host, port] = process.env.ROOMCAST_HTTP.split(":");
const http = createServer();
// Clients detect quickly that "c" is frozen. On the other servers, such a timeout would disconnect them whenever the machine is busy.
const pingTimeout = process.env.ROOMCAST_ID === "c" ? 3000 : 20_000;
const io = new Server(http, { adapter: createAdapter(), pingInterval: 2000, pingTimeout });
io.on("connection", (socket) => {
  socket.on("join", (room, ack) => {
    socket.join(room);
    ack();
  });
  socket.on("message", ({ room, text }, ack) => {
    io.to(room).emit("message", { from: socket.id, text });
    ack();
  });
});
await once(http.listen(port, host), "listening");

const { node } = io.of("/").adapter;
const admin = await node.serveStatus(process.env.ROOMCAST_ADMIN);
console.log(`ready http=${host}:${http.address().port} admin=${admin} listen=${node.address}`);

process.once("SIGTERM", async () => {
  await io.close();
  process.exit();
});
