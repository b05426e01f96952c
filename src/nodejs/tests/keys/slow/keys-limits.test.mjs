// The limits of the requests and claims that wait for a holder, or for `keyOf`.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createServer } from "node:http2";
import { test } from "node:test";
import { until } from "../../cluster.mjs";
import { ask, closeAll, gate, heldBy, holderVia, roomOf, startKeyedCluster } from "../keyed-servers.mjs";

const MAX_WAITING = 10_000;

test("beyond 10,000 waiting claims, claims and requests are refused, counted and warned of once", async (t) => {
  const saved = gate();
  const [a, b] = await startKeyedCluster(2, { keys: { idleMs: 100, onRelease: () => saved } });
  t.after(() => (saved.open(), closeAll([a, b])));
  a.keys.adopt("saving");
  await until("the release begins", () => a.released.length > 0);

  const results = [];
  const claims = Array.from({ length: MAX_WAITING + 5 }, async () =>
    results.push(await a.keys.claim("saving")),
  );
  await until("the last ones are refused", () => results.length >= 5);
  const { status, text } = await ask(`${a.url}/?room=saving`);
  assert.deepEqual([status, text], [503, "too many requests wait for the holders of their keys"]);
  assert.equal((await ask(a.url)).text, "a");
  assert.deepEqual(results, Array(5).fill(false));

  saved.open();
  await Promise.all(claims);
  assert.equal(results.filter(Boolean).length, MAX_WAITING);
  assert.equal(await a.metric("key_refusals_total"), 6);
  assert.equal(b.logged.filter((line) => line.includes("too many requests wait")).length, 1);
  assert.equal(await holderVia(a, "another"), "a");
});

test("a request gets status 503 after 20 s without a holder, and a claim false", async (t) => {
  const saved = gate();
  const [a, b] = await startKeyedCluster(2, { keys: { idleMs: 100, onRelease: () => saved } });
  t.after(() => (saved.open(), closeAll([a, b])));
  a.keys.adopt("saving");
  await until("the release begins", () => a.released.length > 0);
  const [isHeld, ...responses] = await Promise.all([
    a.keys.claim("saving"),
    ...[a, b].map(({ url }) => ask(`${url}/?room=saving`)),
  ]);
  assert.equal(isHeld, false);
  for (const { status, text } of responses) {
    assert.deepEqual([status, text], [503, "no holder of the key has answered in time"]);
  }
});

test("beyond 10,000 waiting lookups, further ones are refused until those have ended", async (t) => {
  const found = gate();
  let lookups = 0;
  const keyOf = (req) => (req.url.startsWith("/alias") ? (lookups++, found) : roomOf(req));
  const [a] = await startKeyedCluster(1, { keys: { keyOf } });
  // Over HTTP/2, so that they need few descriptors.
  const http2 = createServer().on("request", (req, res) => a.http.emit("request", req, res));
  await once(http2.listen(0, "127.0.0.1"), "listening");
  const sessions = Array.from({ length: 100 }, () => connect(`http://127.0.0.1:${http2.address().port}`));
  t.after(() => (sessions.forEach((session) => session.destroy()), http2.close(), a.io.close()));
  for (let index = 0; index < MAX_WAITING; index++) {
    sessions[index % sessions.length].request({ ":path": "/alias" }).resume();
  }
  await until("all wait", () => lookups === MAX_WAITING);

  const { status, text } = await ask(`${a.url}/alias`);
  assert.deepEqual([status, text], [503, "too many requests wait for the lookups of their keys"]);
  assert.equal(await a.metric("key_refusals_total"), 1);
  assert.equal(await holderVia(a, "plain"), "a");
  found.open(undefined);
  assert.equal((await ask(`${a.url}/alias`)).text, "a");
});

test("a request gets status 503 if a lookup takes 20 s, also the holder's", async (t) => {
  const keyOf = (req) => (req.socket.server === b.http ? roomOf(req) : gate());
  const [a, b] = await startKeyedCluster(2, { keys: { keyOf } });
  t.after(() => closeAll([a, b]));
  const key = await heldBy(a);
  const responses = await Promise.all([a, b].map(({ url }) => ask(`${url}/?room=${key}`)));
  for (const { status, text } of responses) {
    assert.deepEqual([status, text], [503, "the lookup of the key has not ended in time"]);
  }
  assert.equal(await a.metric("key_refusals_total"), 2);
});
