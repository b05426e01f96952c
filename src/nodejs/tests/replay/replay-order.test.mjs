// Broadcasts to the whole namespace keep their place among a sender's messages when a page reconnects, and so does a disconnect.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { rejoin } from "../../dist/index.js";
import { until } from "../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";

// A handler may still reject the page, so its own messages do not wait for the missed broadcasts.
for (const [missed, place, expected] of [
  [[], "in", [1, 2, 3, 4]],
  [["missed"], "in", [1, 3, 4, "missed", 2]],
  [["missed"], "after", ["missed", 1, 2, 3, 4]],
]) {
  test(
    `messages ${place} the connection handler have their order, with ${missed.length} missed in the namespace`,
    { timeout: 120_000 },
    async (t) => {
      const [server] = await startReplayCluster(t, 2);
      const page = await Page.open(t, server, []);
      await until("the page has a position", () => page.live.has(null));
      await page.drop(server);
      missed.forEach((text) => server.io.emit("said", text));
      const greet = (socket) => {
        socket.join("room");
        socket.emit("said", 1);
        server.io.emit("said", 2);
        server.io.to("room").emit("said", 3);
        socket.emit("said", 4);
      };
      server.io.on("connection", place === "in" ? greet : (socket) => process.nextTick(greet, socket));
      await page.connect(server);
      assert.deepEqual([await page.receives(missed.length + 4), page.verdicts.get(null)], [expected, true]);
    },
  );
}

test(
  "a message to a socket id arrives although a backfill has overtaken it",
  { timeout: 120_000 },
  async (t) => {
    const [server, sender] = await startReplayCluster(t, 2);
    const page = await Page.open(t, server, []);
    const { adapter } = server.io.of("/");
    const deliver = adapter.deliver.bind(adapter);
    // With `true`, the engine says that its log had the message already.
    t.mock.method(adapter, "deliver", (head, body, beforeUs, offset) =>
      deliver(head, body, beforeUs, offset, true),
    );
    sender.io.emit("said", "fetched");
    sender.io.to(page.client.id).emit("said", "direct");
    assert.deepEqual(await page.receives(1), ["direct"]);
  },
);

for (const commands of [["disconnect"], ["leave", "disconnect"]]) {
  test(
    `a ${commands.join(" with a ")} follows a message that the replay has queued for a blocked event loop`,
    { timeout: 120_000 },
    async (t) => {
      const [server] = await startReplayCluster(t, 1);
      server.io.once("connection", rejoinRooms);
      const page = await Page.open(t, server, ["room"]);
      await page.drop(server);
      server.io.to("room").emit("said", "missed");
      let isConnected;
      server.io.once("connection", (socket) => {
        void rejoin(socket, "room");
        server.io.to("room").emit("said", "reason");
        // Any leave passes the emitted messages to the engine, which then finishes the replay.
        socket.leave("other");
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 200);
        if (commands.includes("leave")) socket.leave("room");
        socket.disconnect();
        isConnected = socket.connected;
      });
      page.client.connect();
      await until("the page is disconnected", () => !page.client.active);
      assert.deepEqual([page.texts, isConnected], [["missed", "reason"], false]);

      server.io.once("connection", rejoinRooms);
      const verdict = commands.includes("leave") ? true : "expired";
      assert.deepEqual(await page.connect(server, ["room"]), [verdict]);
      assert.deepEqual(page.texts, ["missed", "reason"]);
    },
  );
}

for (const [kind, handler] of Object.entries({
  "an async handler": async (socket) => void (await reject(socket)),
  "a handler that returns a promise": (socket) => reject(socket),
})) {
  test(`a page that ${kind} rejects gets no missed broadcast`, { timeout: 120_000 }, async (t) => {
    const [server] = await startReplayCluster(t, 1);
    const page = await Page.open(t, server, []);
    await until("the page has a position", () => page.live.has(null));
    await page.drop(server);
    server.io.emit("said", "for members");
    server.io.on("connection", handler);
    page.client.connect();
    await until("the page is disconnected", () => !page.client.active);
    assert.deepEqual(page.texts, []);
  });
}

async function reject(socket) {
  await rejoin(socket, "lobby");
  await sleep(100);
  socket.disconnect();
}
