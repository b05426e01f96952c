// All servers that accept on the port are routed, such as Fastify's second one for `localhost`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { ask, closeAll, heldBy, holderVia, join, roomOf, startKeyedCluster } from "./keyed-servers.mjs";

const OPTIONS = { skip: process.platform !== "linux" && "needs a second loopback address" };

/** As in Fastify, it passes its upgrades to the first server. */
async function listenBeside(t, { http }, port = http.address().port) {
  const sibling = createServer((_, res) => res.end("sibling"));
  sibling.on("upgrade", http.emit.bind(http, "upgrade"));
  await once(sibling.listen(port, "127.0.0.2"), "listening");
  t.after(() => sibling.close());
  return { url: `http://127.0.0.2:${sibling.address().port}` };
}

test(
  "a second server on the port routes each request once, and one on another port does not",
  OPTIONS,
  async (t) => {
    const keyOf = t.mock.fn(roomOf);
    const [a, b] = await startKeyedCluster(2, { keys: { keyOf } });
    t.after(() => closeAll([a, b]));
    const [sibling, key] = [await listenBeside(t, b), await heldBy(a)];
    assert.equal(await holderVia(sibling, key), "a");
    assert.equal(await (await join(t, sibling, key)).emitWithAck("where"), "a");
    assert.equal((await ask(sibling.url)).text, "sibling");

    const free = randomUUID();
    assert.equal(await holderVia(sibling, free), "sibling");
    assert.equal(b.keys.holds(free), true);
    keyOf.mock.resetCalls();
    assert.equal(await (await join(t, sibling, free)).emitWithAck("where"), "b");
    assert.equal(keyOf.mock.callCount(), 1);

    assert.equal(await holderVia(await listenBeside(t, b, 0), key), "sibling");
  },
);

test("a server that takes the port after the first has closed is not routed", OPTIONS, async (t) => {
  const [a] = await startKeyedCluster(1);
  const { port } = a.http.address();
  await a.io.close();
  assert.equal(await holderVia(await listenBeside(t, a, port), "game"), "sibling");
});
