// A server of `just bench-clients`, `just bench-many-clients` and `just bench-busy-rooms`, with the events of its Rust twins,
// `serve.rs` and `busy_server.rs` in `cluster-tests/bench-worker/src`. `cluster-tests/benches/servers/mod.rs` describes its arguments.

import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";

const [system, number, address, setup] = process.argv.slice(2);
const isBusyRooms = setup === "busy-rooms";
const { rejoin } = system === "roomcast-missed" ? await import("../dist/index.js") : {};

async function connectToRedis() {
  const { createClient } = await import("redis");
  return createClient({ url: `redis://${address}` }).connect();
}

const ADAPTERS = {
  async roomcast(options = {}) {
    const { Node, createAdapter } = await import("../dist/index.js");
    const place =
      number === "0" ? { listen: address, seeds: [] } : { listen: "127.0.0.1:0", seeds: [address] };
    return createAdapter(new Node({ ...place, ...options, secret: "5f".repeat(32) }));
  },
  "roomcast-missed": () => ADAPTERS.roomcast({ keepMissed: true }),
  async redis() {
    const { createAdapter } = await import("@socket.io/redis-adapter");
    return createAdapter(await connectToRedis(), await connectToRedis());
  },
  async "redis-sharded"() {
    const { createShardedAdapter } = await import("@socket.io/redis-adapter");
    return createShardedAdapter(await connectToRedis(), await connectToRedis());
  },
  async "redis-streams"() {
    const { createAdapter } = await import("@socket.io/redis-streams-adapter");
    return createAdapter(await connectToRedis());
  },
  "no-adapter": () => undefined,
};

// The default would close the idle connections of long-polling clients between two measurements.
const http = createServer({ keepAliveTimeout: 600_000 });
// The clients connect at once, so all their heartbeats would fall into one measurement.
const heartbeat = isBusyRooms ? {} : { pingInterval: 600_000 };
const io = new Server(http, { adapter: await ADAPTERS[system](), ...heartbeat });
io.on("connection", (socket) => {
  socket.on("join", (room, done) => {
    if (rejoin) {
      rejoin(socket, room).then(() => done());
    } else {
      socket.join(room);
      done();
    }
  });
  socket.on("say", (room, text) => socket.to(room).emit("said", text));
  socket.on("announce", (text) => io.emit("said", text));
  // The other benchmarks measure the memory of a client, which includes its listeners.
  if (isBusyRooms) {
    socket.on("leave", (room, done) => {
      socket.leave(room);
      done();
    });
    for (const event of ["share", "share-bytes"]) {
      socket.on(event, (room, data) => io.to(room).emit("said", data));
    }
  }
  socket.emit("ready");
});
http.listen(0, "127.0.0.1");
await once(http, "listening");
// Each server waits for as many others as its number, so the last one waits for all.
while ((await io.of("/").adapter.serverCount()) <= Number(number)) {
  await sleep(10);
}
console.log(`127.0.0.1:${http.address().port}`);
// The bench holds the other end of the standard input.
process.stdin.on("end", () => process.exit()).resume();
