// The settings that the manual recommends as remedies have environment variables, which Node.js servers read.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { Worker } from "node:worker_threads";
import { keepUp } from "../../dist/client.js";
import { Node, rejoin } from "../../dist/index.js";
import { SECRET, startConnecting, startServer, until } from "../cluster.mjs";
import { withVariables } from "../fixtures/variables.mjs";

test("the error for an invalid value names the variable and its format", () => {
  for (const [name, value, expected] of [
    ["ROOMCAST_DRAIN_TIMEOUT", "10", "a duration"],
    ["ROOMCAST_MISSED_MEMORY_BYTES", "much", "a number of bytes"],
    ["ROOMCAST_QUEUE_BYTES", "much", "a number of bytes"],
    ["ROOMCAST_MAX_ROOMS_PER_PEER", "-1", "a whole number"],
    ["ROOMCAST_MAX_FRAME_BYTES", "32", "a size from 16MiB to 1GiB"],
    ["ROOMCAST_WINDOW_BYTES", "4GiB", "a size from 64KiB to 1GiB"],
    ["ROOMCAST_SEGMENTATION_OFFLOAD", "maybe", "true or false"],
  ]) {
    const start = () => withVariables({ [name]: value }, () => new Node({ listen: "127.0.0.1:0" }));
    assert.throws(start, new RegExp(`invalid ${name}="${value}": expected ${expected}`));
  }
});

test("ROOMCAST_QUEUE_BYTES limits the queue, unless queueBytes is set", async () => {
  for (const [queueBytes, expected] of [
    [undefined, 1 << 20],
    ["2MiB", 2 << 20],
  ]) {
    const node = withVariables(
      { ROOMCAST_QUEUE_BYTES: "1MiB" },
      () => new Node({ listen: "127.0.0.1:0", queueBytes }),
    );
    await node.drain();
    assert.equal(node.options.queueBytes, expected);
  }
});

test(
  "ROOMCAST_MISSED_MEMORY_BYTES limits the replay log, unless recoveryBytes is set",
  { timeout: 250_000 },
  async (t) => {
    for (const [recoveryBytes, expected] of [
      [undefined, "evicted"],
      ["1MiB", "complete"],
    ]) {
      const start = () => startServer([], { roomcast: { keepMissed: true, recoveryBytes } });
      const { io, url } = await withVariables({ ROOMCAST_MISSED_MEMORY_BYTES: "10KiB" }, start);
      t.after(() => io.close());
      io.on("connection", (socket) => rejoin(socket, "lobby"));
      const verdicts = [];
      const page = keepUp(startConnecting(url));
      page.on(
        "rejoined",
        (room, _ticket, _isComplete, reason) => room && verdicts.push(reason ?? "complete"),
      );
      await until("the page has joined", () => verdicts.length === 1);
      page.disconnect();
      await until("the page has gone", () => io.sockets.sockets.size === 0);
      io.to("lobby").emit("said", "x".repeat(100_000));
      page.connect();
      await until("the page has a verdict", () => verdicts.length === 2);
      assert.equal(verdicts[1], expected);
    }
  },
);

test("ROOMCAST_MAX_FRAME_BYTES raises the size limit for messages", { timeout: 250_000 }, async (t) => {
  const start = (seeds) => withVariables({ ROOMCAST_MAX_FRAME_BYTES: "18MiB" }, () => startServer(seeds));
  const first = await start([]);
  const second = await start([first.node.address]);
  t.after(() => Promise.all([first.io.close(), second.io.close()]));
  await until("the servers are linked", () => second.node.members().length === 2);
  assert.throws(() => second.io.emit("file", Buffer.alloc(19 << 20)), new RegExp(`${18 << 20}`));
});

test("a worker thread's variables count, beside those of the process", { timeout: 250_000 }, async (t) => {
  const seed = new Node({ listen: "127.0.0.1:0", secret: SECRET, cluster: "inherited" });
  t.after(() => seed.drain());
  const code = `
    const { Node } = require(${JSON.stringify(fileURLToPath(new URL("../../dist/index.js", import.meta.url)))});
    process.env = { ...process.env, ROOMCAST_ID: 7, MALFORMED: "\\ud800", MISSING: undefined };
    const node = new Node();
    require("node:worker_threads").parentPort.postMessage([node.id, node.options.queueBytes]);
    setInterval(() => {}, 1000);`;
  const env = {
    ROOMCAST_LISTEN: "127.0.0.1:0",
    ROOMCAST_SECRET: SECRET,
    ROOMCAST_SEEDS: seed.address,
    ROOMCAST_QUEUE_BYTES: "1MiB",
  };
  process.env.ROOMCAST_CLUSTER = "inherited";
  t.after(() => delete process.env.ROOMCAST_CLUSTER);
  const thread = new Worker(code, { eval: true, env });
  t.after(() => thread.terminate());
  assert.deepEqual(await once(thread, "message"), [["7", 1 << 20]]);
  await until("the thread has joined", () => seed.members().some(({ id }) => id === "7"));
});
