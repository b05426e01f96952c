// `keyOf` may await, and `holds` shows what it has missed.

import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { connect } from "node:net";
import { buffer } from "node:stream/consumers";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../cluster.mjs";
import {
  CLIENTS,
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

/** What the lookup of a room does instead of finding the room itself. */
const lookups = new Map();

let holder, first;
before(async () => {
  const keyOf = (req) => lookups.get(roomOf(req))?.(req) ?? sleep(5, roomOf(req));
  [holder, first] = await startKeyedCluster(2, { keys: { keyOf } });
});
after(() => closeAll([holder, first]));

function aliasFor(lookUp) {
  const alias = randomUUID();
  lookups.set(alias, lookUp);
  return alias;
}

const dial = ({ url }) => connect(new URL(url).port, "127.0.0.1").on("error", () => {});
const upgradeHead = (room) =>
  `GET /own?room=${room} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n`;

test("clients and requests reach the holder by an alias, and those without a key stay", async (t) => {
  const key = await heldBy(holder);
  // As a query builder.
  const alias = aliasFor(() => ({ then: (resolve) => resolve(key) }));
  for (const via of [holder, first]) {
    assert.equal(await holderVia(via, alias), "a");
    assert.equal((await ask(via.url)).text, via.name);
    for (const kind of Object.keys(CLIENTS)) {
      assert.equal(await (await join(t, via, alias, kind)).emitWithAck("where"), "a", kind);
    }
  }
  assert.equal(await (await join(t, first, "")).emitWithAck("where"), "b");
});

test("an upload loses no byte during the lookups, also if its client leaves", async () => {
  const key = await heldBy(holder);
  const echo = route(async (req, res) => res.end((await buffer(req)).toString("hex")));
  for (const via of [holder, first]) {
    const body = randomBytes(1 << 20);
    const { text } = await ask(`${via.url}${echo}?room=${key}`, { method: "PUT", body });
    assert.ok(text === body.toString("hex"));
    const received = gate();
    const path = route((req) =>
      req.once("data", (chunk) => received.open(`${req.socket.readable} ${chunk}`)),
    );
    dial(via).resume().end(`POST ${path}?room=${key} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\ne4`);
    assert.equal(await received, "true e4");
  }
});

test("an upgrade loses no byte during the lookups", async (t) => {
  const key = await heldBy(holder);
  let received;
  const onUpgrade = (req, socket, head) => {
    if (!req.url.startsWith("/own")) return;
    received = String(head);
    socket.write("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    socket.on("data", (data) => (received += data)).on("end", () => socket.end());
  };
  holder.http.on("upgrade", onUpgrade);
  t.after(() => holder.http.off("upgrade", onUpgrade));
  for (const via of [holder, first]) {
    received = "";
    const socket = dial(via);
    t.after(() => socket.destroy());
    const second = Promise.withResolvers();
    const alias = aliasFor(() => (second.resolve(), sleep(30, key)));
    socket.write(`${upgradeHead(alias)}one`);
    await second.promise;
    socket.write("two");
    await until("both parts have arrived", () => received === "onetwo");
    socket.destroy();
  }
});

test("the holder refuses a request for which its lookup fails or finds another key", async () => {
  const key = await heldBy(holder);
  for (const second of [() => Promise.resolve("other"), () => Promise.reject(new Error("no database"))]) {
    const alias = aliasFor((req) => (req.socket.server === first.http ? Promise.resolve(key) : second()));
    const { status, text } = await ask(`${first.url}/?room=${alias}`);
    assert.deepEqual([status, text], [400, "the servers read this request differently"]);
  }
});

test("a client that leaves during a lookup is not served, and leaves no pipe or use behind", async (t) => {
  const [found, waiting, served] = [gate(), [], []];
  const keyOf = (req) => {
    if (req.socket.server === b.http && !req.url.includes("here")) return roomOf(req);
    return req.url.startsWith("/socket.io") ? roomOf(req) : (waiting.push(req.socket), found);
  };
  const [a, b] = await startKeyedCluster(2, { keys: { keyOf, idleMs: 20 } });
  t.after(() => closeAll([a, b]));
  const client = await join(t, a, "left");
  a.http.on("upgrade", (req) => served.push(req.url));
  const path = route((req) => served.push(req.url));
  // The lookup waits on the holder, and with `here` on the first server.
  const sockets = ["left", "left&here"].flatMap((room) =>
    [`GET ${path}?room=${room} HTTP/1.1\r\nHost: x\r\n\r\n`, upgradeHead(room)].map((head) => {
      const socket = dial(b);
      socket.write(head);
      return socket;
    }),
  );
  await until("all wait", () => waiting.length === sockets.length);
  sockets.forEach((socket) => socket.destroy());
  await until("the servers have noticed", () => waiting.every((socket) => !socket.readable));
  client.close();
  found.open("left");
  await until("the key is released", () => a.released.length > 0);
  await until("the connections are closed", () => waiting.every((socket) => socket.destroyed));
  assert.deepEqual([served, a.node.anyServer.isIdle, b.node.anyServer.isIdle], [[], true, true]);
});

test("holds takes no key, and is true in the holder until its release has ended", async (t) => {
  const saved = gate();
  const [a, b] = await startKeyedCluster(2, { keys: { idleMs: 20, onRelease: () => saved } });
  t.after(() => (saved.open(), closeAll([a, b])));
  const holders = () => [a, b].map(({ keys }) => keys.holds("game"));
  assert.deepEqual(holders(), [false, false]);
  const client = await join(t, a, "game");
  assert.deepEqual(holders(), [true, false]);
  client.close();
  await until("the release begins", () => a.released.length > 0);
  assert.deepEqual(holders(), [true, false]);
  saved.open();
  await until("the key is free", () => !a.keys.holds("game"));
});
