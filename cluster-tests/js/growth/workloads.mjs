// Each workload checks that its messages arrive, and returns its figures by their names.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import {
  SECRET,
  connect,
  freePort,
  newClient,
  require,
  start,
  startServer,
  stopLater,
  until,
} from "./processes.mjs";

const { createClient } = require("redis");
const { Emitter } = require("./dist/index.js");

const RECONNECTS = 8;
const FOLLOWERS_PER_CLIENT = 20;
const LIVE_POSTS = 30;
const MISSED_POSTS = 10;

const range = (length, value) => Array.from({ length }, (_, index) => value(index));

async function startEmitter({ address }) {
  const emitter = new Emitter({ seeds: [address], secret: SECRET, keepMissed: true });
  stopLater(() => emitter.close());
  await emitter.flush();
  return emitter;
}

/** The figures are those of the job. Redis has no subscriber, which costs its emitter nothing. */
export async function job(command, system, users) {
  let address;
  let missing = 0;
  if (system === "redis") {
    const port = await freePort();
    await start(["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", ""], /Ready to accept/);
    address = `127.0.0.1:${port}`;
  } else {
    const server = await startServer(command);
    [address, missing] = [server.address, users / 100];
    await connect(
      newClient(
        server,
        range(missing, (index) => `user:${100 * index}`),
      ).on("digest", () => missing--),
    );
  }
  const program = fileURLToPath(new URL("job.mjs", import.meta.url));
  const { match } = await start([process.execPath, program, system, address, users], /^\{.*\}$/m);
  await until("all digests", () => missing === 0);
  return JSON.parse(match[0]);
}

export async function rejoinLoop(command, peerCommand, rooms) {
  const server = await startServer(command);
  await startServer(peerCommand, { ROOMCAST_ID: "b", ROOMCAST_SEEDS: server.address });
  await until("the link", async () => (await server.metrics()).includes('state="up"} 1'));
  const names = range(rooms, (index) => `channel:${index}`);
  const undecided = new Set(names);
  const client = newClient(server, names).on("rejoined", (room) => undecided.delete(room));
  const firstMs = await connect(client);
  await until("all tickets", () => undecided.size === 0);
  let totalMs = 0;
  const cpuMs = await server.cpuOf(RECONNECTS, async () => (totalMs += await connect(client.disconnect())));
  return {
    "first connect: duration (ms)": firstMs,
    "reconnect: duration (ms)": totalMs / RECONNECTS,
    "reconnect: CPU time (ms)": cpuMs,
    "peak memory (MiB)": server.peakMiB(),
  };
}

export async function followers(command, online, roomOf) {
  const server = await startServer(command);
  const audience = (await startEmitter(server)).to(range(online * FOLLOWERS_PER_CLIENT, roomOf));
  let missing = 0;
  const clients = range(online, (index) =>
    newClient(server, [roomOf(index * FOLLOWERS_PER_CLIENT)]).on("post", () => missing--),
  );
  const post = () => {
    missing += online;
    audience.emit("post");
  };
  const connectAll = async () => {
    // In groups that fit into the server's accept queue.
    for (let first = 0; first < online; first += 100)
      await Promise.all(clients.slice(first, first + 100).map(connect));
    await until("the replays", () => missing === 0);
  };
  await connectAll();
  const liveMs = await server.cpuOf(LIVE_POSTS, () => {
    post();
    return until("a post", () => missing === 0);
  });
  clients.forEach((client) => client.disconnect());
  range(MISSED_POSTS, post);
  await sleep(500);
  return {
    "live post: CPU time (ms)": liveMs,
    "all reconnect, with ten missed posts: CPU time (ms)": await server.cpuOf(1, connectAll),
    "peak memory (MiB)": server.peakMiB(),
  };
}

export async function longList(command, numbers) {
  const address = `127.0.0.1:${await freePort()}`;
  const server = await startServer(command, { ROOMCAST_REDIS: address, ROOMCAST_EMIT_TOKEN: "token" });
  const [emitter, client] = [await startEmitter(server), newClient(server, ["lobby"])];
  await connect(client);
  const redis = await createClient({ url: `redis://:token@${address}` }).connect();
  stopLater(() => redis.destroy());
  const message = JSON.stringify({
    method: "emit",
    event: "grid",
    data: [Array(numbers).fill(1)],
    binary: false,
    namespace: "/",
    room: "maps",
  });
  let [longestMs, servers] = [0, undefined];
  const cpuMs = await server.cpuOf(1, async () => {
    redis.publish("socketio", message).then((count) => (servers = count));
    await until("the reply", async () => {
      const began = performance.now();
      emitter.to("lobby").emit("tick");
      await once(client, "tick");
      longestMs = Math.max(longestMs, performance.now() - began);
      return servers !== undefined;
    });
  });
  if (servers === 0) throw new Error("the server has refused the list");
  return {
    "CPU time (ms)": cpuMs,
    "longest delay of other broadcasts (ms)": longestMs,
    "peak memory (MiB)": server.peakMiB(),
  };
}
