// Many clients with replay that connect at once.

import assert from "node:assert/strict";
import { test } from "node:test";
import { until } from "../../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../../support/page.mjs";

test(
  "a reconnect storm is admitted over several turns, and every client gets its replay",
  { timeout: 240_000 },
  async (t) => {
    const [server, other] = await startReplayCluster(t, 2, { connectTimeout: 200_000 });
    server.io.on("connection", rejoinRooms);
    const options = { transports: ["websocket"], timeout: 200_000 };
    const pages = await Promise.all(
      Array.from({ length: 120 }, () => Page.open(t, server, ["room"], options)),
    );
    await Promise.all(pages.map((page) => page.drop(server)));
    other.io.to("room").emit("said", "missed");

    // Holds the CONNECT packets, so that all of them are handled in one turn.
    const held = [];
    const add = server.io.sockets._add.bind(server.io.sockets);
    server.io.sockets._add = (...args) => held.push(args);
    const states = [];
    server.io.use((socket, next) => {
      states.push(socket.conn.readyState);
      next();
    });
    const verdicts = Promise.all(pages.map((page) => page.connect(server, ["room"])));
    await until("all clients have sent CONNECT", () => held.length === pages.length);
    new Page(t, server, [], options).client.connect();
    await until("one more client has", () => held.length > pages.length);
    const [leaving] = held.at(-1);
    const inFirstTurn = new Promise((resolve) => setImmediate(() => resolve(server.io.sockets.sockets.size)));
    held.forEach((args) => add(...args));

    assert.equal(await inFirstTurn, 100);
    leaving.conn.close(true);
    assert.deepEqual(
      await verdicts,
      pages.map(() => [true]),
    );
    assert.deepEqual(
      states,
      pages.map(() => "open"),
      "no middleware runs for the client that has left",
    );
    for (const page of pages) assert.deepEqual(await page.receives(1), ["missed"]);
  },
);
