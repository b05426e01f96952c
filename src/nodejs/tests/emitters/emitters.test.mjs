// Redis emitters that publish to a Node.js server, as described in `docs/emit-from-elsewhere.md`.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Emitter } from "@socket.io/redis-emitter";
import { Redis } from "ioredis";
import { createClient } from "redis";
import * as msgpack from "socket.io-msgpack-parser";
import { listen, metrics, startClient, startServer, until } from "../cluster.mjs";
import { startWithRedisPort } from "../support/redis.mjs";

for (const parser of [undefined, msgpack]) {
  test(
    `a Redis emitter reaches clients and servers with ${parser ? "MessagePack" : "the default parser"}`,
    { timeout: 120_000 },
    async () => {
      const options = parser && { parser };
      const first = await startWithRedisPort(options);
      const servers = [first, await startServer([first.node.address], options)];
      await servers[1].node.ready();
      const heard = servers.map(({ io }) => {
        const events = [];
        io.on("prices", (...args) => events.push(args));
        return events;
      });
      const clients = await Promise.all(servers.map((server) => startClient(server, "/", options)));
      const got = clients.map(({ client }) => listen(client, "said"));
      clients.forEach(({ socket }) => socket.join("lobby"));

      const redis = createClient({ url: first.redisUrl });
      await redis.connect();
      const io = new Emitter(redis);
      io.to("lobby").emit("said", "one", Buffer.from([1, 255]), { at: new Date(0) });
      io.serverSideEmit("prices", "changed", [1, 2]);
      io.serverSideEmit("prices");
      const expected = [
        "one",
        Buffer.from([1, 255]),
        { at: parser ? new Date(0) : "1970-01-01T00:00:00.000Z" },
      ];
      await until(
        "all have arrived",
        () => got.every(({ length }) => length === 1) && heard.every(({ length }) => length === 2),
      );
      assert.deepEqual(got, [[expected], [expected]]);
      assert.deepEqual(heard, [
        [["changed", [1, 2]], []],
        [["changed", [1, 2]], []],
      ]);

      io.in("lobby").socketsJoin([42, 1.5, "7"]);
      await until("all have joined", () =>
        clients.every(({ socket }) => [42, 1.5, "7"].every((room) => socket.rooms.has(room))),
      );
      io.except(1.5).emit("said", "to nobody");
      io.to(42).emit("said", "last");
      await until("it has arrived", () => got.every(({ length }) => length > 1));
      assert.deepEqual(
        got.map(([, next]) => next),
        [["last"], ["last"]],
      );

      io.in("lobby").disconnectSockets(true);
      await until("the connections have ended", () =>
        clients.every(({ client }) => client.disconnected && client.io.engine.readyState === "closed"),
      );
      await redis.close();
      await Promise.all(servers.map((server) => server.io.close()));
    },
  );
}

const CLIENTS = { redis: (url) => createClient({ url }).connect(), ioredis: (url) => new Redis(url) };

for (const [name, connect] of Object.entries(CLIENTS)) {
  test(
    `an emitter with ${name} loses only the message that is too large`,
    { timeout: 120_000 },
    async (t) => {
      const server = await startWithRedisPort();
      const { client } = await startClient(server);
      const got = listen(client, "said");
      const redis = await connect(server.redisUrl);
      t.after(() => Promise.all([redis.quit(), server.io.close()]));
      // The emitter ignores the result, so an error would be an unhandled rejection.
      const io = new Emitter(redis);
      io.emit("said", "before");
      io.emit("said", Buffer.alloc(17 << 20));
      io.emit("said", "after");
      await until("two have arrived", () => got.length === 2);
      assert.deepEqual(got, [["before"], ["after"]]);
      assert.match(
        await metrics(server.node.serveStatus("127.0.0.1:0")),
        /^roomcast_redis_orders_refused_total 1$/m,
      );
    },
  );
}
