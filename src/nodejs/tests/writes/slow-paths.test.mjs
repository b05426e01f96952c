// A busy room that is not batched says why, in the log and in the status.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Server as Oldest } from "socket.io-oldest";
import { countPaths } from "./batches.mjs";
import { listen, startClient, startServer, until } from "../cluster.mjs";
import { webSocketTo } from "../differential/default-client.mjs";
import { startFramework } from "../fixtures/framework-server.mjs";

const MEMBERS = 5;
const BURST = 50;
const POLLING = { transports: ["polling"] };
const slowTest = process.env.ROOMCAST_SLOW === "1" ? test : () => {};

async function startRoom(t, options = {}, clientOptions = {}, seeds = []) {
  const server = await startServer(seeds, options);
  const members = [];
  t.after(() => {
    members.forEach(({ client }) => client.disconnect());
    return server.io.close();
  });
  await until(
    "the servers are linked",
    () => server.node.members().length > seeds.length && !server.node.whyNotReady(),
  );
  while (members.length < MEMBERS) members.push(await startClient(server, "/", clientOptions));
  const status = server.node.serveStatus("127.0.0.1:0");
  const notes = async (path = "status") =>
    (await (await fetch(`http://${status}/${path}`)).json()).notes.filter((note) =>
      note.includes("not batched"),
    );
  return {
    ...server,
    notes,
    sockets: members.map(({ socket }) => socket),
    blamed: t.mock.method(server.node.writes.slowPaths, "blame").mock,
    burst: async (length = 1, count = BURST) => {
      const got = members.map(({ client }) => listen(client, "said"));
      for (let number = 0; number < count; number++) server.io.emit("said", "x".repeat(length));
      await until("the burst has arrived", () => got.every((texts) => texts.length === count));
    },
    explains: async (pattern) => {
      await until("the status has a note", async () => (await notes()).length > 0);
      (await notes()).forEach((note) => assert.match(note, pattern));
    },
  };
}

test("a listener is logged once with its name, and reported again while it lasts", async (t) => {
  const log = [];
  const write = (line) => log.push(String(line));
  const room = await startRoom(t, { roomcast: { logger: { error: write, warn: write, info: write } } });
  room.sockets.forEach(({ conn }) => conn.on("packetCreate", function meter() {}));
  let now = performance.now();
  t.mock.method(performance, "now", () => now);
  await room.burst(1, 200);
  await room.explains(/the function "meter" listens to "packetCreate" on socket.conn: remove it/);
  assert.equal(room.blamed.callCount(), 1);
  now += 11_000;
  await room.burst();
  assert.equal(room.blamed.callCount(), 2);
  const logged = () => log.filter((line) => line.includes("meter")).length;
  await until("it is logged", logged);
  await until("the cluster report has it", async () => (await room.notes("cluster")).length === 1);
  assert.equal(logged(), 1);
});

function wrap(object, name) {
  const original = object[name];
  object[name] = function traced(...args) {
    return original.apply(this, args);
  };
}

const each =
  (action) =>
  ({ sockets }) =>
    sockets.forEach(action);
const wrapWrites = each(({ conn }) => wrap(conn, "write"));

for (const [reason, { options, client, prepare, length }] of [
  [/"traced" wraps socket.conn.write/, { prepare: wrapWrites }],
  [/wraps socket.conn.transport.send/, { prepare: each(({ conn }) => wrap(conn.transport, "send")) }],
  [/"traced" wraps adapter.apply/, { prepare: ({ io }) => wrap(io.sockets.adapter, "apply") }],
  [
    /"isArray" listens to "flush" on io.engine/,
    { prepare: ({ io }) => io.engine.on("flush", Array.isArray) },
  ],
  [/perMessageDeflate/, { options: { perMessageDeflate: true }, length: 2000 }],
  [/Socket.IO 4.6/, { options: { Server: Oldest } }],
  [/base64/, { client: { query: { b64: 1 } } }],
  [
    /stay on long-polling/,
    { client: POLLING, prepare: each(({ handshake }) => (handshake.issued -= 31_000)) },
  ],
]) {
  slowTest(`the status has the reason ${reason}`, async (t) => {
    const room = await startRoom(t, options, client);
    prepare?.(room);
    await room.burst(length);
    await room.explains(reason);
  });
}

for (const [name, { options, client, prepare, length, count }] of Object.entries({
  "new clients that poll": {
    client: POLLING,
    prepare: each(({ handshake }) => (handshake.issued = Date.now())),
  },
  "two clients that stay on long-polling": {
    client: POLLING,
    prepare: each(({ handshake }, index) => (handshake.issued = Date.now() - (index < 2 ? 31_000 : 0))),
  },
  "a quiet room": { prepare: wrapWrites, count: 8 },
  "batchWrites: false": { options: { roomcast: { batchWrites: false } }, prepare: wrapWrites },
  "one observed client": { prepare: ({ sockets }) => wrap(sockets[0].conn, "write"), count: 200 },
  "large messages": { length: 11_000 },
})) {
  slowTest(`nothing is reported for ${name}`, async (t) => {
    const room = await startRoom(t, options, client);
    prepare?.(room);
    await room.burst(length, count);
    assert.equal(room.blamed.callCount(), 0);
  });
}

slowTest("WebSockets that a framework relays count by their last hop", async (t) => {
  const via = await startFramework([]);
  const client = { transports: ["polling", "websocket"], ...webSocketTo(via) };
  const room = await startRoom(t, { upgradeTimeout: 200_000 }, client, [via.node.address]);
  t.after(via.close);
  await until("all have upgraded", () => room.sockets.every(({ conn }) => conn.upgraded));
  const paths = countPaths(room);
  await room.burst();
  assert.deepEqual(paths, { batched: 0, single: BURST * MEMBERS });
  await room.explains(/a framework accepts the WebSockets/);
});
