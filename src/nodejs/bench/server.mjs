// A server of `just bench clients`, `just bench many_clients` and `just bench busy_rooms`, with the events of its Rust twins,
// `serve.rs` and `busy_server.rs` in `cluster-tests/bench-worker/src`. `cluster-tests/benches/servers/mod.rs` describes its arguments.

import cluster from "node:cluster";
import { once } from "node:events";
import { createServer } from "node:http";
import { Session } from "node:inspector";
import { setTimeout as sleep } from "node:timers/promises";

/** A shared port gets the connects of all servers. */
const BACKLOG = 2048;

const [system, number, address, setup] = process.argv.slice(2);
const isBusyRooms = setup === "busy-rooms";
const hasReplay = system.endsWith("-missed");

async function connectToRedis() {
  const { createClient } = await import("redis");
  return createClient({ url: `redis://${address}` }).connect();
}

const ADAPTERS = {
  async roomcast() {
    const { Node, createAdapter } = await import("../dist/index.js");
    const place =
      number === "0" ? { listen: address, seeds: [] } : { listen: "127.0.0.1:0", seeds: [address] };
    return createAdapter(new Node({ ...place, keepMissed: hasReplay, secret: "5f".repeat(32) }));
  },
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

/** Each gets one result from the room of a user. */
const CALLS = {
  fetch: (room) => room.fetchSockets(),
  ask: (room) => room.timeout(5000).emitWithAck("question"),
};

async function serve() {
  const { Server } = await import("socket.io");
  const { rejoin } = hasReplay ? await import("../dist/index.js") : {};
  const features = setup === "features" ? await import("./features.mjs") : undefined;
  // The default would close the idle connections of long-polling clients between two measurements.
  const http = createServer({ keepAliveTimeout: 600_000 }, features?.routes(number));
  // The clients connect at once, so all their heartbeats would fall into one measurement.
  const heartbeat = isBusyRooms ? {} : { pingInterval: 600_000 };
  const io = new Server(http, {
    adapter: await ADAPTERS[system.startsWith("roomcast") ? "roomcast" : system](),
    ...heartbeat,
  });
  features?.addFeatures(io, number, system.startsWith("roomcast"));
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
    if (setup === "calls") {
      for (const [event, call] of Object.entries(CALLS)) {
        socket.on(event, async (room, text) => {
          if ((await call(io.in(room))).length !== 1) throw new Error(`${event} has not reached ${room}`);
          socket.emit("said", text);
        });
      }
    }
    socket.emit("ready");
  });
  // The workers of a primary all get the same port.
  http.listen({ port: 0, host: "127.0.0.1", backlog: BACKLOG });
  await once(http, "listening");
  // Each server waits for as many others as its number, so the last one waits for all.
  while ((await io.of("/").adapter.serverCount()) <= Number(number)) {
    await sleep(10);
  }
  console.log(`127.0.0.1:${http.address().port} ${process.pid}`);
}

/** The primary of a shared port. It hands each connection to the next worker. */
async function startWorkers() {
  cluster.on("exit", () => process.exit(1));
  for (let index = 0; index < Number(number); index++) {
    cluster.setupPrimary({ args: process.argv.slice(2).with(1, String(index)) });
    const worker = cluster.fork();
    // The others start together, once their seed listens.
    if (index === 0) {
      await once(worker, "listening");
    }
  }
}

/** Unlike `gc()`, this also shrinks the young generation, whose size would decide the memory per client. */
function collectGarbage() {
  const session = new Session();
  session.connect();
  session.post("HeapProfiler.collectGarbage", () => setImmediate(() => session.disconnect()));
}

process.on("SIGURG", collectGarbage);
await (system.startsWith("roomcast-shared") && cluster.isPrimary ? startWorkers() : serve());
// The bench holds the other end of the standard input.
process.stdin.on("end", () => process.exit()).resume();
