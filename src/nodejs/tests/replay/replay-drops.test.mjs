// A server that drops a message, because its parser cannot read it, gives no verdict "complete".

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import msgpack from "socket.io-msgpack-parser";
import { flush } from "../../dist/index.js";
import { CHAT, startChat } from "../support/chat.mjs";
import { startServer, until } from "../cluster.mjs";
import { PARSERS } from "../fixtures/parsers.mjs";
import { Page, rejoinRooms, startReplayCluster, withPatientRejoin } from "../support/page.mjs";

const FORMATS = { MessagePack: msgpack, "a custom format": PARSERS.JSON.parser };

async function startSender(t, parser, seed) {
  const sender = await startServer([seed], { parser, roomcast: { keepMissed: true } });
  t.after(() => sender.io.close());
  await sender.node.ready();
  return sender;
}

describe("unreadable messages", { timeout: 200_000, concurrency: true }, () => {
  for (const [format, parser] of Object.entries(FORMATS)) {
    test(`a connected client is told of a message in ${format}, only for its room`, async (t) => {
      const [server] = await withPatientRejoin(() => startReplayCluster(t, 1));
      const sender = await startSender(t, parser, server.node.address);
      server.io.on("connection", rejoinRooms);
      const page = await Page.open(t, server, ["a", "b"]);
      sender.io.to("a").emit("said", 1);
      await until("the page is told", () => page.verdicts.get("a") === "lost");
      assert.equal(page.verdicts.get("b"), true);
    });

    test(`a replay across a message in ${format} is never complete`, async (t) => {
      const [server] = await withPatientRejoin(() => startReplayCluster(t, 1));
      const sender = await startSender(t, parser, server.node.address);
      server.io.on("connection", rejoinRooms);
      const page = await Page.open(t, server, ["a"]);
      await page.drop(server);
      sender.io.to("a").emit("said", "unreadable");
      server.io.to("a").emit("said", "readable");
      await flush(sender.io, { timeout: 60_000 });
      const verdicts = new Set();
      page.client.on(
        "rejoined",
        (room, _ticket, isComplete, reason) => room === "a" && verdicts.add(isComplete || reason),
      );
      await page.connect(server, ["a"]);
      const socket = server.io.of("/").sockets.get(page.client.id);
      await until("`rejoin` has ended", () => socket.data.verdict);
      assert.deepEqual(
        [await page.receives(1), [...verdicts], socket.data.verdict],
        [["readable"], ["lost"], "lost"],
      );
    });

    test(
      `a Rust server tells its client of a message in ${format}`,
      { skip: !CHAT && "CHAT is not set" },
      async (t) => {
        const rust = await startChat(t);
        const sender = await startSender(t, parser, rust.address);
        const page = await Page.open(t, rust, []);
        sender.io.emit("said", 1);
        await until("the page is told", () => page.verdicts.get(null) === "lost");
      },
    );
  }

  test("a client keeps the broadcasts to the whole namespace after `leaveAll`", async (t) => {
    const [server] = await withPatientRejoin(() => startReplayCluster(t, 1));
    server.io.on("connection", rejoinRooms);
    const page = await Page.open(t, server, ["a"]);
    server.io.of("/").sockets.get(page.client.id).leaveAll();
    server.io.to("a").emit("said", "room");
    server.io.emit("said", "namespace");
    assert.deepEqual(await page.receives(1), ["namespace"]);
  });
});
