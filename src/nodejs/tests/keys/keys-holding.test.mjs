// How a process gets a key and gives it up: claims, adoption, idle time and conflicts, with their metrics.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { request } from "node:http";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket, WebSocketServer } from "ws";
import { serveByKey } from "../../dist/index.js";
import { metrics, startCluster, until } from "../cluster.mjs";
import {
  CLIENTS,
  ask,
  assertWaits,
  closeAll,
  gate,
  heldBy,
  holderVia,
  join,
  route,
  startKeyed,
  startKeyedCluster,
} from "./keyed-servers.mjs";

const IDLE_MS = 200;

const reportOf = async ({ status }) => (await fetch(`http://${status}/cluster`)).json();

describe("idle keys", { concurrency: true }, () => {
  /** What `onRelease` does for each key. */
  const savers = new Map();
  let a, b;
  /** A free key goes to `b` while `a` has many. */
  const releasesOf = (key) =>
    [...a.released, ...b.released].filter(([name]) => name === key).map(([, reason]) => reason);
  before(async () => {
    const onRelease = (key) => savers.get(key)?.();
    [a, b] = await startKeyedCluster(2, { keys: { idleMs: IDLE_MS, onRelease } });
  });
  after(() => closeAll([a, b]));

  for (const kind of Object.keys(CLIENTS)) {
    test(`a ${kind} client keeps its key, which is released after it`, async (t) => {
      const key = randomUUID();
      const direct = await join(t, a, key, kind);
      const client = await join(t, b, key, kind);
      direct.close();
      await sleep(3 * IDLE_MS);
      assert.equal(releasesOf(key).length, 0);
      client.close();
      await until("it is released", () => releasesOf(key).length > 0);
      assert.deepEqual(releasesOf(key), ["idle"]);
    });
  }

  test("a running request keeps its key", async () => {
    const [key, arrived] = [randomUUID(), gate()];
    const response = ask(`${a.url}${route((_, res) => arrived.open(res))}?room=${key}`);
    const res = await arrived;
    await sleep(3 * IDLE_MS);
    assert.deepEqual(releasesOf(key), []);
    res.end();
    await response;
    await until("it is released", () => releasesOf(key).length === 1);
  });

  test("requests and claims wait until onRelease has ended", async () => {
    const [key, saved] = [randomUUID(), gate()];
    savers.set(key, () => saved);
    a.keys.adopt(key);
    await until("the release begins", () => releasesOf(key).length === 1);
    const waiting = [holderVia(a, key), holderVia(b, key), a.keys.claim(key)];
    await assertWaits(Promise.race(waiting));
    assert.throws(() => a.keys.adopt(key), /being released/);
    saved.open();
    await Promise.all(waiting);
  });

  test("a key stays while onRelease fails, which is logged, counted and repeated", async (t) => {
    const key = randomUUID();
    savers.set(key, () => {
      throw new Error("the database is down");
    });
    a.keys.adopt(key);
    await until("it has failed twice", async () => (await a.metric("key_release_failures_total")) >= 2);
    const client = await join(t, b, key);
    assert.equal(await client.emitWithAck("where"), "a");
    assert.equal(b.logged.filter((line) => /the key stays.*the database is down/s.test(line)).length, 1);
    savers.delete(key);
    client.close();
    await until("the other server can take it", () => b.keys.claim(key));
  });

  test("a release waits for the disconnect handler of the last client", async (t) => {
    const [key, handled] = [randomUUID(), gate()];
    const client = await join(t, a, key);
    const socket = a.io.sockets.sockets.get(client.id) ?? b.io.sockets.sockets.get(client.id);
    socket.on("disconnect", async () => await handled);
    client.close();
    await sleep(4 * IDLE_MS);
    assert.deepEqual(releasesOf(key), []);
    handled.open();
    await until("it is released", () => releasesOf(key).length === 1);
  });
});

test("one process wins a claim until it closes, without keyOf or onRelease", async (t) => {
  const servers = await startCluster(3);
  t.after(() => closeAll(servers));
  const all = servers.map(({ io }) => serveByKey(io));
  const claimAll = () => Promise.all(all.map((keys) => keys.claim("timer")));
  const results = await claimAll();
  assert.equal(results.filter(Boolean).length, 1);
  assert.deepEqual(await claimAll(), results);
  const winner = results.indexOf(true);
  await servers[winner].io.close();
  await until("another process wins", async () => (await claimAll()).includes(true));
  const next = await claimAll();
  assert.deepEqual([next[winner], next.filter(Boolean).length], [false, 1]);
  assert.throws(() => all[winner].adopt("late"), /closing/);
});

test("in a conflict, a holder closes the key's clients, WebSockets and event streams, and aborts an endless request", async (t) => {
  process.env.ROOMCAST_DRAIN_TIMEOUT = "500ms";
  t.after(() => delete process.env.ROOMCAST_DRAIN_TIMEOUT);
  const [a, b] = await startKeyedCluster(2, { destroyUpgrade: false });
  const key = await heldBy(a);
  const clients = await Promise.all(Object.keys(CLIENTS).map((kind) => join(t, a, key, kind)));
  const events = route((_, res) =>
    res.writeHead(200, { "Content-Type": "text/event-stream" }).flushHeaders(),
  );
  const [stream] = await once(request(`${a.url}${events}?room=${key}`, { agent: false }).end(), "response");
  const arrived = gate();
  const endless = assert.rejects(ask(`${a.url}${route(arrived.open)}?room=${key}`), { code: "ECONNRESET" });
  await arrived;
  const webSockets = new WebSocketServer({ noServer: true });
  a.http.on("upgrade", (...upgrade) => webSockets.handleUpgrade(...upgrade, () => {}));
  const own = new WebSocket(`${a.url.replace("http", "ws")}/own?room=${key}`);
  await once(own, "open");
  const ended = Promise.all([once(stream.resume(), "error"), once(own, "close")]);
  // The cluster takes a process for ended when a newer one has its id.
  const newer = await startKeyed("a", [b.node.address, a.node.address]);
  t.after(() => closeAll([a, b, newer]));
  await until("it is released", () => a.released.length > 0);
  assert.deepEqual(a.released, [[key, "conflict"]]);
  await endless;
  await ended;
  await until("the clients are closed", () => clients.every(({ connected }) => !connected));
  assert.equal(await a.metric("key_conflicts_total"), 1);
  assert.ok(newer.logged.some((line) => line.includes("aborted a request")));
});

test("rebalancing exempts the clients with a key, and no others", async (t) => {
  const [a, b] = await startKeyedCluster(2, { roomcast: { rebalance: "web" } });
  t.after(() => closeAll([a, b]));
  // The engine moves its first client after 45 s, so this test reads what the engine is told.
  const { table, sessions } = a.node.rebalancing;
  const { mock } = t.mock.method(table, "setKey");
  const key = await heldBy(a);
  const keyed = [];
  for (const kind of Object.keys(CLIENTS)) {
    keyed.push(await join(t, a, key, kind), await join(t, b, key, kind));
    await join(t, a, "", kind);
  }
  assert.deepEqual(
    mock.calls.map(({ arguments: [number, named] }) => [sessions.get(number).id, named]),
    keyed.map(({ id }) => [a.io.sockets.sockets.get(id).conn.id, key]),
  );
});

test("an application without keys sends no key frames, and reports no keys", async (t) => {
  const servers = await startCluster(2);
  t.after(() => closeAll(servers));
  const status = await servers[0].node.serveStatus("127.0.0.1:0");
  // Key messages travel in request frames.
  const countRequests = async () =>
    Array.from(
      (await metrics(status)).matchAll(/^roomcast_frames_total.*type="request"\} (\d+)/gm),
      ([, count]) => Number(count),
    );
  await Promise.all(servers.map((server) => join(t, server, "game")));
  await sleep(300);
  assert.deepEqual(await countRequests(), [0, 0]);
  assert.doesNotMatch(JSON.stringify(await reportOf({ status })), /"key/);
  await serveByKey(servers[0].io).claim("timer");
  assert.ok((await countRequests()).every((count) => count > 0));
});
