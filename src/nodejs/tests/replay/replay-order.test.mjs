// Broadcasts to the whole namespace keep their place among a sender's messages when a page reconnects.

import assert from "node:assert/strict";
import { test } from "node:test";
import { until } from "../cluster.mjs";
import { Page, startReplayCluster } from "../support/page.mjs";

for (const missed of [[], ["missed"]]) {
  test(
    `later messages do not overtake a broadcast to the namespace, with ${missed.length} missed`,
    { timeout: 120_000 },
    async (t) => {
      const [server] = await startReplayCluster(t, 2);
      const page = await Page.open(t, server, []);
      await until("the page has a position", () => page.live.has(null));
      await page.drop(server);
      missed.forEach((text) => server.io.emit("said", text));
      server.io.on("connection", (socket) => {
        socket.join("room");
        socket.emit("said", 1);
        server.io.emit("said", 2);
        server.io.to("room").emit("said", 3);
        socket.emit("said", 4);
      });
      await page.connect(server);
      assert.deepEqual(
        [await page.receives(missed.length + 4), page.verdicts.get(null)],
        [[...missed, 1, 2, 3, 4], true],
      );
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
