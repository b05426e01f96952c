// A server behind a load balancer without sticky sessions. Started by `fork`, with its options as JSON.

import { once } from "node:events";
import { createServer } from "node:http";
import { createSecureServer } from "node:http2";
import express from "express";
import { Server } from "socket.io";
import { createAdapter } from "../../dist/index.js";
import { SECRET } from "../cluster.mjs";

const { kind, tls, roomcast, ...options } = JSON.parse(process.argv[2]);
const http =
  kind === "https"
    ? createSecureServer({ ...tls, allowHTTP1: true })
    : createServer({ insecureHTTPParser: true }, kind === "express" ? express() : undefined);
const io = new Server(http, { maxHttpBufferSize: 1e8, ...options });
// The adapter is set after the HTTP server is attached, as in NestJS.
io.adapter(createAdapter({ listen: "127.0.0.1:0", secret: SECRET, ...roomcast }));
const { node } = io.of("/").adapter;
/** The client addresses as the application sees them, and whether they use HTTPS. */
const seen = new Set();
const connections = new Set();
io.engine.use((req, _, next) => {
  connections.add(req.socket);
  seen.add(`${req.socket.remoteAddress} ${Boolean(req.socket.encrypted)}`);
  next();
});
io.on("connection", (socket) => {
  seen.add(`${socket.handshake.address} ${socket.handshake.secure}`);
  socket.join("lobby");
  socket.on("say", (text) => socket.to("lobby").emit("said", text));
  socket.on("echo", (data, ack) => ack(data));
});
http.listen(0, "127.0.0.1");
await once(http, "listening");
process.on("message", async (message) => {
  if (message === "close") {
    await io.close();
    process.disconnect();
  } else if (message === "cut") {
    connections.forEach((connection) => connection.destroy());
  } else if (message === "block") {
    process.send("blocks", () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0));
  } else {
    process.send({ sessions: io.engine.clientsCount, seen: [...seen] });
  }
});
const url = `${kind === "https" ? "https" : "http"}://127.0.0.1:${http.address().port}`;
process.send({ url, address: node.address, status: node.serveStatus("127.0.0.1:0") });
