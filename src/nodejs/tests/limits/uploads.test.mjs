// A server that relays its clients' uploads survives one that is too large for the cluster, and says which limits to raise.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { createAdapter } from "../../dist/index.js";
import { startClient, startCluster, startServer, until } from "../cluster.mjs";

const OPTIONS = { timeout: 120_000 };
const FILE = Buffer.alloc(17 << 20);

function warnings(t) {
  const texts = [];
  t.mock.method(process, "emitWarning", (text) => text.includes("maxHttpBufferSize") && texts.push(text));
  return texts;
}

async function startRelay(t, roomcast, maxHttpBufferSize = 20 << 20) {
  const servers = await startCluster(2, { maxHttpBufferSize, roomcast });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  const [sender, other] = await Promise.all(servers.map((server) => startClient(server)));
  sender.socket.on("file", (file) => servers[0].io.emit("file", file));
  return { node: servers[0].node, sender: sender.client, other: other.client };
}

test("a server that runs alone names the limits that are too low, once", OPTIONS, async (t) => {
  const texts = warnings(t);
  const server = await startServer([], { maxHttpBufferSize: 1e8, roomcast: { memoryBytes: "1GiB" } });
  t.after(() => server.io.close());
  await until("it warns", () => texts.length > 0);
  await startClient(server, "/other");
  assert.equal(texts.length, 1);
  assert.match(
    texts[0],
    /raise ROOMCAST_MAX_FRAME_BYTES, ROOMCAST_CLIENT_MEMORY_BYTES, ROOMCAST_QUEUE_BYTES to at least 96MiB/,
  );
});

test("an upload above the limit reaches the local clients, and is reported as lost", OPTIONS, async (t) => {
  warnings(t);
  const { node, sender } = await startRelay(t, {});
  const [[file], [lost]] = await Promise.all([once(sender.emit("file", FILE), "file"), once(node, "lost")]);
  assert.equal(file.length, FILE.length);
  assert.deepEqual(lost, { id: node.id, messages: 1, outgoing: true });
});

test("so do several files in one event, each of which is within the limit", OPTIONS, async (t) => {
  warnings(t);
  const { node, sender } = await startRelay(t, {}, 1e7);
  const [[files]] = await Promise.all([
    once(sender.emit("file", [FILE.subarray(0, 9e6), FILE.subarray(0, 9e6)]), "file"),
    once(node, "lost"),
  ]);
  assert.equal(files.length, 2);
});

test("with the limit that the warning asks for, an upload reaches the other servers", OPTIONS, async (t) => {
  const texts = warnings(t);
  const { sender, other } = await startRelay(t, { maxFrameBytes: "21MiB" });
  sender.emit("file", FILE);
  assert.equal((await once(other, "file"))[0].length, FILE.length);
  assert.deepEqual(texts, []);
});

test("the message limit cannot be lowered", () => {
  assert.throws(
    () => createAdapter({ maxFrameBytes: 1000 }),
    /maxFrameBytes: expected a size from 16MiB to 1GiB/,
  );
});
