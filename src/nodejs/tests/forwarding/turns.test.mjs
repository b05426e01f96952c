// One connection has a bounded share of the forwarded connections, and of the waits for keys. Its other requests wait for their turn.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { connect as connectHttp2, createServer as createHttp2Server } from "node:http2";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../cluster.mjs";
import { closeAll, gate, heldBy, linked, roomOf, route, startKeyed } from "../keys/keyed-servers.mjs";
import { begin } from "../support/polling.mjs";

/** @typedef {import("node:test").TestContext} TestContext */

const MAX_STREAMS = 1024;
/** How long a test watches for a request that must not come. */
const WATCH_MS = 100;
const POLL = "/socket.io/?EIO=4&transport=polling&sid=";

/** @type {(target: string, headers?: string) => string} */
const head = (target, headers = "") => `GET ${target} HTTP/1.1\r\nHost: x\r\n${headers}\r\n`;
const LAST = head("/", "Connection: close\r\n");

describe("the requests of one connection", () => {
  let owner, front, http2;
  /** What `keyOf` waits for at the path `/lookup`, one for each call. */
  const lookups = [];

  before(async () => {
    const keyOf = (req) => (req.url === "/lookup" ? lookups[lookups.push(gate()) - 1] : roomOf(req));
    owner = await startKeyed("owner", []);
    front = await startKeyed("front", [owner.node.address], { keys: { keyOf } });
    http2 = await startKeyed("http2", [owner.node.address], {
      keys: { keyOf },
      createHttp: createHttp2Server,
    });
    await linked([owner, front, http2], 3);
  });

  after(() => closeAll([owner, front, http2]));

  /** @type {(t: TestContext, requests: string) => import("node:net").Socket} */
  function pipeline(t, requests) {
    const client = connect(front.http.address().port, "127.0.0.1");
    t.after(() => client.destroy());
    client.write(requests);
    return client;
  }

  /** @type {(count: () => number, expected: number) => Promise<void>} */
  async function staysAt(count, expected) {
    await until(`${expected} have begun`, () => count() >= expected);
    await sleep(WATCH_MS);
    assert.equal(count(), expected);
  }

  test("pipelined requests wait before keyOf, and before they are forwarded", async (t) => {
    const responses = [];
    const keyed = head(`${route((_, res) => responses.push(res))}?room=${await heldBy(owner)}`);
    const received = text(pipeline(t, keyed + keyed + head("/lookup").repeat(2) + LAST));
    const begun = () => responses.length + lookups.length;
    for (const turn of [0, 1]) {
      await staysAt(begun, turn + 1);
      responses[turn].end(`response ${turn}`);
    }
    for (const turn of [0, 1]) {
      await staysAt(begun, turn + 3);
      lookups[turn].open(undefined);
    }
    const bodies = (await received).match(/response \d|front/g);
    assert.deepEqual(bodies, ["response 0", "response 1", "front", "front", "front"]);
    lookups.length = 0;
  });

  test("pipelined polls wait before they are forwarded", async (t) => {
    const ids = [await begin(owner.url), await begin(owner.url)];
    const sessions = ids.map((id) => owner.io.engine.clients[id]);
    const received = text(pipeline(t, ids.map((id) => head(POLL + id)).join("") + LAST));
    for (const [turn, session] of sessions.entries()) {
      await staysAt(() => sessions.slice(turn).filter(({ transport }) => transport.writable).length, 1);
      session.send(`message ${turn}`);
    }
    assert.deepEqual((await received).match(/message \d/g), ["message 0", "message 1"]);
  });

  test("a long pipeline is read only as it is served, each request in its own async context", async (t) => {
    const [first, storage, inherited] = [gate(), new AsyncLocalStorage(), []];
    const path = route((_, res) => {
      inherited.push(storage.getStore());
      storage.run("a user", () => res.end());
    });
    const requests = head(path, `Padding: ${"x".repeat(4000)}\r\n`).repeat(200);
    const received = text(pipeline(t, head(route((_, res) => first.open(res))) + requests + LAST));
    const res = await first;
    await sleep(WATCH_MS);
    assert.ok(res.socket.bytesRead < requests.length / 2, `it has read ${res.socket.bytesRead} bytes`);
    res.end();
    await received;
    assert.deepEqual(inherited, Array(200).fill(undefined));
  });

  if (process.env.ROOMCAST_SLOW === "1") {
    test("a long pipeline behind an endless response does not hide that its client has gone", async (t) => {
      const first = gate();
      const endless = head(`${route((_, res) => first.open(res))}?room=${await heldBy(owner)}`);
      const client = pipeline(t, endless + head("/").repeat(70));
      const res = await first;
      client.destroy();
      await once(res, "close");
    });
  }

  test("HTTP/2 streams wait beyond 1,024, and those that are served locally do not count", async (t) => {
    const session = connectHttp2(http2.url);
    t.after(() => session.destroy());
    const open = (path) => session.request({ ":path": path }).on("error", () => {});
    const responses = [];
    const path = route((_, res) => responses.push(res));
    const key = await heldBy(owner);
    [path, `${path}?room=${await heldBy(http2)}`, `${path}?room=${key}`].forEach(open);
    await until("three are served", () => responses.length === 3);
    const streams = Array.from({ length: MAX_STREAMS + 1 }, () => open("/lookup"));
    const id = await begin(owner.url);
    const poll = open(POLL + id);
    await staysAt(() => lookups.length, MAX_STREAMS - 1);
    const { transport } = owner.io.engine.clients[id];
    assert.equal(transport.writable, false);
    assert.equal(http2.logged.filter((line) => line.includes("maxConcurrentStreams")).length, 1);

    // A stream that is cancelled while it waits takes no turn. One that is served, or cancelled later, gives its turn up.
    streams.at(-1).close();
    streams[0].close();
    await staysAt(() => lookups.length, MAX_STREAMS);
    lookups[1].open(undefined);
    await until("the poll is forwarded", () => transport.writable);
    owner.io.engine.clients[id].send("message");
    await once(poll, "response");
    lookups.splice(0).forEach((lookup) => lookup.open(undefined));
    responses.forEach((res) => res.end());
  });
});
