// Starts a Redis server for a test, or a server with the port for Redis emitters.

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { startServer, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";

/** Like `startServer`, and also returns the `redisUrl` for emitters. */
export async function startWithRedisPort(options) {
  const port = await stablePort();
  Object.assign(process.env, { ROOMCAST_REDIS: `127.0.0.1:${port}`, ROOMCAST_EMIT_TOKEN: "change-me" });
  const starting = startServer([], options);
  delete process.env.ROOMCAST_REDIS;
  delete process.env.ROOMCAST_EMIT_TOKEN;
  return { ...(await starting), redisUrl: `redis://:change-me@127.0.0.1:${port}` };
}

/** Starts Redis, by default on a free port. Returns `undefined` if it is not installed. */
export async function startRedis(port) {
  if (spawnSync("redis-server", ["--version"]).status !== 0) {
    return undefined;
  }
  port ??= await stablePort();
  const options = ["--port", port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"];
  const redis = spawn("redis-server", options, { stdio: "ignore" });
  await until("Redis has started", async () => {
    const socket = connect(port, "127.0.0.1");
    const isThere = await Promise.race([
      once(socket, "connect").then(() => true),
      once(socket, "error").then(() => false),
    ]).catch(() => false);
    socket.destroy();
    return isThere;
  });
  return Object.assign(redis, { port });
}
