// Emits through the port for Redis emitters with each client of Redis for Node.js: `node emitters.mjs URL`. Prints a line for each client.

import { Emitter } from "@socket.io/redis-emitter";
import { createRequire } from "node:module";
import { promisify } from "node:util";

const require = createRequire(import.meta.url);
const [url] = process.argv.slice(2);
const { hostname, port, password } = new URL(url);

/** Functions that connect a client. Each returns the client, and a function that ends it after its last command. */
const CLIENTS = {
  redis3: async () => {
    const client = require("redis3").createClient({ url });
    // This version has callbacks instead of promises.
    return [client, promisify(client.quit.bind(client))];
  },
  redis4: () => connected(require("redis4").createClient({ url })),
  redis5: () => connected(require("redis5").createClient({ url })),
  redis6: () => connected(require("redis6").createClient({ url })),
  "redis6 cluster": () =>
    connected(require("redis6").createCluster({ rootNodes: [{ url }], defaults: { password } })),
  ioredis5: async () => quitting(new (require("ioredis5").Redis)(url)),
  ioredis6: async () => quitting(new (require("ioredis6").Redis)(url)),
  "ioredis6 cluster": () => {
    // By default it waits one second for the slots, and `quit` rejects the commands that still wait for them.
    const options = { redisOptions: { password }, lazyConnect: true, slotsRefreshTimeout: 60_000 };
    return connected(new (require("ioredis6").Cluster)([{ host: hostname, port: +port }], options));
  },
};

async function connected(client) {
  await client.connect();
  return [client, () => (client.close ?? client.quit).call(client)];
}

function quitting(client) {
  return [client, () => client.quit()];
}

for (const [name, connect] of Object.entries(CLIENTS)) {
  const [client, end] = await connect();
  const replies = [];
  const io = new Emitter({ publish: (...args) => replies.push(client.publish(...args)) });
  io.to("lobby").emit("said", name, 2, Buffer.from([1, 255]));
  io.to(["lobby", "nobody"]).except("lobby").emit("said", "nobody hears this");
  io.in("lobby").socketsJoin(name);
  io.to(name).emit("said", `${name} in a room`);
  io.in(name).socketsLeave(name);
  io.to(name).emit("said", "nobody is here");
  // `quit` can overtake the commands of a client that is still connecting, or that has not yet chosen a server of its cluster.
  await Promise.all(replies);
  await end();
  console.log(name);
}

// What `@socket.io/redis-streams-emitter` sends.
const [streams, end] = await CLIENTS.redis6();
const data = {
  packet: { type: 2, data: ["said", "streams"], nsp: "/" },
  opts: { rooms: ["lobby"], flags: {}, except: [] },
};
const entry = { uid: "emitter", nsp: "/", type: "3", data: JSON.stringify(data) };
await streams.xAdd("socket.io", "*", entry, {
  TRIM: { strategy: "MAXLEN", strategyModifier: "~", threshold: 10_000 },
});
await end();
console.log("streams");

// The oldest emitter brings its own client.
const io = require("socket.io-emitter")(url);
io.to("lobby").emit("said", "old", { a: [1, null] });
io.redis.quit(() => console.log("old"));
