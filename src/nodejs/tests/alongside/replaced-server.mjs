// A server for the rolling replacement test, started by `fork`, with the Redis adapter alone or with roomcast alongside it.
// It emits numbers to a room until it is asked to stop, and then reports how far it counted.

import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter as redisAdapter } from "@socket.io/redis-adapter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { alongside, createAdapter } from "../../dist/index.js";
import { SECRET, until } from "../cluster.mjs";

const { isNew, redis, seeds, others } = JSON.parse(process.argv[2]);
const clients = await Promise.all(
  [0, 1].map(async () => {
    // Without a timeout of its own, as before version 6, the client waits for Redis forever.
    const client = createClient({ url: `redis://127.0.0.1:${redis}`, commandOptions: { timeout: 0 } });
    client.on("error", () => {});
    return client.connect();
  }),
);
const old = redisAdapter(...clients);
const http = createServer();
const io = new Server(http, {
  adapter: isNew ? alongside(createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds }), old) : old,
  connectionStateRecovery: isNew && {},
});
io.on("connection", (socket) => socket.join("all"));
const { adapter } = io.of("/");
await until("it knows the others", async () => (await adapter.serverCount()) > others);
http.listen(0, "127.0.0.1");
await once(http, "listening");

if (!isNew) {
  // During a Redis outage, the Redis adapter leaves rejections unhandled. A server with `alongside` does not need this handler.
  process.on("unhandledRejection", () => {});
}
let last = 0;
let load;

process.on("message", async (message) => {
  if (message === "emit") {
    load = setInterval(() => io.to("all").emit("n", process.pid, ++last), 20);
  } else if (message === "stop") {
    clearInterval(load);
    process.send(last);
  } else if (message === "sockets") {
    const { message, sockets } = await io.fetchSockets().catch((error) => error);
    const answers = await Promise.all(sockets.map((socket) => socket.timeout(10_000).emitWithAck("asked")));
    process.send({ message, answers });
  } else if (message === "end") {
    await io.close();
    await Promise.all(clients.map((client) => client.close()));
    process.disconnect();
  }
});
process.send({ url: `http://127.0.0.1:${http.address().port}`, address: adapter.node?.address });
