// Bad keys get a status and are counted. Bad options, and setups that cannot forward, fail at the start.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, before, describe, test } from "node:test";
import { Server as EngineServer } from "engine.io";
import { Server } from "socket.io";
import { WebSocket } from "ws";
import { createAdapter, serveByKey } from "../../dist/index.js";
import { SECRET, startServer } from "../cluster.mjs";
import { ask, closeAll, roomOf, startKeyedCluster } from "./keyed-servers.mjs";

const ROUTING = { keyOf: roomOf, onRelease() {} };

describe("bad keys", () => {
  /** The mistakes of `keyOf`, by the room that causes each. */
  const MISTAKES = {
    throws: () => decodeURIComponent("%"),
    "throws-no-error": () => {
      throw Object.create(null);
    },
    number: () => 7,
    "promised-number": async () => 7,
    rejects: async () => decodeURIComponent("%"),
    surrogate: () => "\ud800",
    long: () => "x".repeat(257),
    "long-in-bytes": () => "é".repeat(129),
  };
  let a, b;
  before(async () => {
    const keyOf = (req) => (MISTAKES[roomOf(req)] ?? roomOf)(req);
    [a, b] = await startKeyedCluster(2, { keys: { keyOf } });
  });
  after(() => closeAll([a, b]));

  test("requests, handshakes and WebSockets get status 400, which is counted and warned of once", async () => {
    for (const room of Object.keys(MISTAKES)) {
      for (const path of ["/?", "/socket.io/?EIO=4&transport=polling&"]) {
        const { status, text } = await ask(`${a.url}${path}room=${room}`);
        assert.deepEqual([status, text], [400, "invalid key: expected 1 to 256 bytes"], room);
      }
      const url = `${a.url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&room=${room}`;
      assert.match((await once(new WebSocket(url), "error"))[0].message, /400/, room);
    }
    assert.equal(await a.metric("key_refusals_total"), 3 * Object.keys(MISTAKES).length);
    assert.equal(await a.metric("keys"), 0);
    assert.deepEqual(
      b.logged.filter((line) => line.includes("keyOf")).map((line) => /URI malformed/.test(line)),
      [true],
    );
  });

  test("claim rejects, and adopt and holds throw", async () => {
    for (const key of ["", "x".repeat(257), "\ud800", 7, undefined, null, {}]) {
      await assert.rejects(a.keys.claim(key), /invalid key/);
      assert.throws(() => a.keys.adopt(key), /invalid key/);
      assert.throws(() => a.keys.holds(key), /invalid key/);
    }
  });
});

test("a call with bad arguments throws, and leaves the server free for a correct one", async (t) => {
  const { io } = await startServer();
  t.after(() => io.close());
  for (const target of [undefined, {}, io.of("/"), io.httpServer, new Server()]) {
    assert.throws(() => serveByKey(target, ROUTING), {
      name: "TypeError",
      message: /expected a Socket.IO server/,
    });
  }
  for (const [options, message] of [
    [null, /expected an object of options/],
    [roomOf, /expected an object of options/],
    [{ keyOf: roomOf }, /keyOf needs onRelease/],
    [{ ...ROUTING, keyOf: "room" }, /invalid keyOf: expected a function/],
    [{ ...ROUTING, onRelease: null }, /invalid onRelease: expected a function/],
    [{ rebalance: 1 }, /invalid rebalance: expected true or false/],
    [{ idle: 1 }, /unknown option idle/],
    ...[0, -1, NaN, "5"].map((idleMs) => [{ idleMs }, /invalid idleMs: expected a positive number/]),
  ]) {
    assert.throws(() => serveByKey(io, options), { name: "TypeError", message });
  }
  const keys = serveByKey(io, { ...ROUTING, idleMs: Infinity, rebalance: true });
  assert.throws(() => serveByKey(io, ROUTING), /only once/);
  assert.equal(await keys.claim("timer"), true);
});

test("without session forwarding, keyOf throws and claims work", async (t) => {
  const { io } = await startServer([], { roomcast: { anyServer: false } });
  t.after(() => io.close());
  assert.throws(() => serveByKey(io, ROUTING), /remove the option `anyServer: false`/);
  assert.equal(await serveByKey(io).claim("timer"), true);
});

function makeDetached(t) {
  const io = new Server({ adapter: createAdapter({ listen: "127.0.0.1:0", secret: SECRET }) });
  t.after(() => io.close());
  return io;
}

test("an engine without an HTTP server throws, before or after the call", (t) => {
  const bound = makeDetached(t).bind(new EngineServer());
  assert.throws(() => serveByKey(bound, ROUTING), /attached to an HTTP server/);
  const later = makeDetached(t);
  serveByKey(later, ROUTING);
  assert.throws(() => later.bind(new EngineServer()), /attached to an HTTP server/);
});

test("a server that is attached later routes by key", async (t) => {
  const io = makeDetached(t);
  serveByKey(io, ROUTING);
  const http = createServer((_, res) => res.end());
  io.attach(http);
  await once(http.listen(0, "127.0.0.1"), "listening");
  assert.equal((await ask(`http://127.0.0.1:${http.address().port}/?room=${"x".repeat(257)}`)).status, 400);
});
