// Sends a digest to each user in a plain loop, waits until all have left, and prints what that has cost.

import { SECRET, require } from "./processes.mjs";

const [system, address, users] = process.argv.slice(2);
const redis =
  system === "redis" &&
  (await require("redis")
    .createClient({ url: `redis://${address}` })
    .connect());
const { Emitter } = require(redis ? "@socket.io/redis-emitter" : "./dist/index.js");
const emitter = new Emitter(redis || { seeds: [address], secret: SECRET });
const flush = () => (redis ? redis.ping() : emitter.flush());

await flush();
const [before, digest] = [process.cpuUsage(), "x".repeat(5000)];
for (let user = 0; user < Number(users); user++) emitter.to(`user:${user}`).emit("digest", digest);
await flush();
const used = process.cpuUsage(before);
console.log(
  JSON.stringify({
    "CPU time (ms)": (used.user + used.system) / 1000,
    "peak memory (MiB)": process.resourceUsage().maxRSS / 1024,
  }),
);
