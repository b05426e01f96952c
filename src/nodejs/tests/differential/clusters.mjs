// Three servers and an emitter, with the Redis adapter or with roomcast.

import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import { Emitter as RedisEmitter } from "@socket.io/redis-emitter";
import Redis from "ioredis";
import { Server } from "socket.io";
import { Emitter } from "../../dist/index.js";
import { SECRET, startCluster, until } from "../cluster.mjs";
import { SERVERS, TIMEOUT_MS } from "./program.mjs";

export async function startRedisCluster(port, key, { parser }) {
  const connections = [];
  const connect = () => connections[connections.push(new Redis(port, "127.0.0.1")) - 1];
  const start = async () => {
    const http = createServer().listen(0, "127.0.0.1");
    const io = new Server(http, {
      parser,
      upgradeTimeout: TIMEOUT_MS,
      adapter: createAdapter(connect(), connect(), { key, requestsTimeout: TIMEOUT_MS }),
    });
    await once(http, "listening");
    return { io, url: `http://127.0.0.1:${http.address().port}` };
  };
  const servers = await Promise.all(Array.from({ length: SERVERS }, start));
  return whenReady(servers, new RedisEmitter(connect(), { key }), parser, () =>
    Promise.all(connections.map((connection) => connection.quit())),
  );
}

export async function startRoomcastCluster({ parser, keepMissed }) {
  const servers = await startCluster(SERVERS, {
    parser,
    upgradeTimeout: TIMEOUT_MS,
    roomcast: { keepMissed, requestsTimeout: TIMEOUT_MS },
  });
  const emitter = new Emitter({
    listen: "127.0.0.1:0",
    secret: SECRET,
    seeds: servers.map(({ node }) => node.address),
    parser,
    keepMissed,
  });
  await emitter.flush();
  const cluster = await whenReady(servers, emitter, parser, () => {});
  return { ...cluster, forwards: true, close: () => emitter.close().then(cluster.close) };
}

async function whenReady(servers, emitter, parser, afterClose) {
  for (const { adapter } of servers.flatMap(({ io }) => [io.of("/"), io.of("/other")])) {
    await until("all servers have the namespace", async () => (await adapter.serverCount()) === SERVERS);
  }
  return {
    servers,
    emitter,
    parser,
    close: () => Promise.all(servers.map(({ io }) => io.close())).then(afterClose),
  };
}
