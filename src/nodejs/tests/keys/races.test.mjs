// Requests, handlers and clients that overlap with the release of their key.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { connect } from "node:net";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startConnecting, until } from "../cluster.mjs";
import { NEEDS_SIGNALS, startDeploy } from "./deploy.mjs";
import {
  ask,
  closeAll,
  gate,
  heldBy,
  holderVia,
  join,
  roomOf,
  route,
  startKeyedCluster,
} from "./keyed-servers.mjs";

/** In a shutdown, a keyed request has three drain timeouts. `LONG_MS` is between one and three. */
const SHORT = { drainTimeout: "2s" };
const LONG_MS = 2700;
/** How long a test watches for a release that must not come. */
const WATCH_MS = 500;

const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

test("a request that a stalled server sends late is not served after onRelease", NEEDS_SIGNALS, async (t) => {
  // The engine offers the request to the holder while the event loop stands still.
  const stall = () => (block(300), old.signal("SIGTERM"), block(1500));
  const keyOf = (req) => (req.url.startsWith("/stalled") && process.nextTick(stall), roomOf(req));
  const shutdown = `beforeClose: () => step("closing")`;
  const { next, old, open } = await startDeploy(t, { drainTimeout: "200ms", shutdown, keys: { keyOf } });
  assert.deepEqual([await holderVia(old, "game"), await holderVia(next, "game")], ["old", "old"]);
  await ask(`${next.url}/stalled?room=game`);
  await old.prints("closing");
  open("closing");
  await old.ended;
  assert.deepEqual(old.lines().slice(old.lines().indexOf("release game shutdown")), [
    "release game shutdown",
    "closing",
  ]);
});

test("a server whose event loop is blocked is passed over for free keys", NEEDS_SIGNALS, async (t) => {
  const { next, old } = await startDeploy(t);
  await ask(`${old.url}/block`);
  await sleep(1500);
  for (let game = 0; game < 12; game++) {
    assert.equal(await holderVia(next, `game ${game}`), "next");
  }
});

describe("in a shutdown", { concurrency: true, ...NEEDS_SIGNALS }, () => {
  test("a holder lets a request finish that outlasts the drain timeout", async (t) => {
    const { next, old, releases, endsWell, open } = await startDeploy(t, SHORT);
    assert.equal(await holderVia(old, "game"), "old");
    const running = Promise.allSettled([old, next].map(({ url }) => ask(`${url}/slow?room=game`)));
    await old.prints("request", 2);
    old.signal("SIGTERM");
    await sleep(LONG_MS);
    assert.deepEqual(releases(), []);
    open("request");
    assert.deepEqual(
      (await running).map(({ value }) => value?.text),
      ["old", "old"],
    );
    await endsWell();
  });

  test("a forwarding server lets such a request finish", async (t) => {
    const { next, old, endsWell } = await startDeploy(t, SHORT);
    const arrived = gate();
    const running = ask(`${old.url}${route((_, res) => arrived.open(res))}?room=${await heldBy(next)}`);
    const res = await arrived;
    old.signal("SIGTERM");
    const [{ text }] = await Promise.all([running, sleep(LONG_MS).then(() => res.end("finished"))]);
    assert.equal(text, "finished");
    await endsWell();
  });

  /** Asserts that the key `game` is released only after the step with this name. */
  async function assertReleaseAwaits(step, { old, releases, endsWell, open }) {
    assert.equal(await holderVia(old, "unused"), "old");
    old.signal("SIGTERM");
    await old.prints("release unused shutdown");
    await sleep(WATCH_MS);
    assert.deepEqual(releases(), ["release unused shutdown"]);
    open(step);
    await old.prints("release game shutdown");
    await endsWell();
  }

  for (const via of ["old", "next"]) {
    test(`onRelease waits for the handler of a request to ${via} whose client has left`, async (t) => {
      const deploy = await startDeploy(t);
      assert.equal(await holderVia(deploy.old, "game"), "old");
      const client = request(`${deploy[via].url}/slow?room=game`, { agent: false })
        .on("error", () => {})
        .end();
      await deploy.old.prints("request");
      client.destroy();
      await assertReleaseAwaits("request", deploy);
    });
  }

  test("onRelease waits for an async middleware", async (t) => {
    const deploy = await startDeploy(t);
    const client = startConnecting(deploy.old.url, { query: { room: "game" }, auth: { isSlow: true } });
    t.after(() => client.close());
    await deploy.old.prints("middleware");
    await assertReleaseAwaits("middleware", deploy);
  });

  test("an event stream that begins during the release does not hold it up", async (t) => {
    const { old, program, endsWell, open } = await startDeploy(t, { drainTimeout: "4s" });
    const closed = once(await join(t, old, "game"), "disconnect");
    const ended = ask(`${old.url}/slow/events?room=game`).catch(() => {});
    await old.prints("request");
    old.signal("SIGTERM");
    await closed;
    open("request");
    await Promise.all([ended, endsWell()]);
    assert.doesNotMatch(program.stderr, /aborted a request/);
  });

  test("a new client does not close its room during beforeDisconnect", async (t) => {
    const { next, old, releases, endsWell, open } = await startDeploy(t, {
      shutdown: `beforeDisconnect: () => step("leaving")`,
    });
    const player = await join(t, old, "game");
    old.signal("SIGTERM");
    await old.prints("leaving");
    for (const { url } of [old, next]) {
      const client = startConnecting(url, { query: { room: "game" } });
      t.after(() => client.close());
    }
    await sleep(WATCH_MS);
    assert.deepEqual([player.connected, releases()], [true, []]);
    open("leaving");
    await endsWell();
  });
});

test("aborted pipelined requests do not keep their key", async (t) => {
  const [a, b] = await startKeyedCluster(2, { keys: { idleMs: 200 } });
  t.after(() => closeAll([a, b]));
  for (const via of [a, b]) {
    // The client keeps the key in its process until the requests have arrived.
    const key = `via-${via.name}`;
    const client = await join(t, a, key);
    const responses = [];
    const path = route((_, res) => responses.push(res));
    const accepted = once(via.http, "connection");
    const connection = connect(new URL(via.url).port, "127.0.0.1");
    connection.write(`GET ${path}?room=${key} HTTP/1.1\r\nHost: x\r\n\r\n`.repeat(2));
    const [socket] = await accepted;
    await until("the first has arrived", () => responses.length === 1);
    client.close();
    connection.destroy();
    await until("the server sees the end", () => socket.closed);
    responses.forEach((res) => res.end());
    await until("the key is released", () => a.released.some(([name]) => name === key));
  }
});
