// Servers keep working under fake timers, and leave no handle open.

import assert from "node:assert/strict";
import { createHook } from "node:async_hooks";
import { once } from "node:events";
import { test } from "node:test";
import { Emitter, closeInSlices, watchPresenceCount } from "../../dist/index.js";
import { SECRET, startClient, startCluster, until } from "../cluster.mjs";

const OPTIONS = { timeout: 120_000 };

test("broadcasts, presence and the shutdown do not depend on fake timers", OPTIONS, async (t) => {
  const [first, second] = await startCluster(2);
  t.after(() => second.io.close());
  const { client, socket } = await startClient(second);
  const watch = await watchPresenceCount(first.io, "room");
  t.mock.timers.enable();
  first.io.emit("said", "during");
  socket.join("room");
  assert.deepEqual(await once(client, "said"), ["during"]);
  t.mock.timers.reset();
  await until("the join is counted", () => watch.count === 1);
  first.io.emit("said", "after");
  assert.deepEqual(await once(client, "said"), ["after"]);

  t.mock.timers.enable();
  const last = await startClient(first);
  const gone = once(last.client, "disconnect");
  await closeInSlices(first.io);
  await Promise.all([first.io.close(), gone]);
  t.mock.timers.reset();
});

test("a closed server or emitter releases its handle in the addon", OPTIONS, async (t) => {
  const open = new Set();
  const hook = createHook({
    init: (id, type) => type.includes("threadsafe") && open.add(id),
    destroy: (id) => open.delete(id),
  }).enable();
  t.after(() => hook.disable());
  const [server] = await startCluster(1);
  const emitter = new Emitter({ listen: "127.0.0.1:0", seeds: [server.node.address], secret: SECRET });
  assert.equal(open.size, 2);
  await emitter.close();
  await server.io.close();
  await until("the handles are closed", () => open.size === 0);
  // Both are still referenced, so the garbage collector has not closed them.
  await Promise.all([emitter.close(), server.node.drain()]);
});
