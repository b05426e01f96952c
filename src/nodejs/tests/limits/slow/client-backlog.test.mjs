// The total backlog of clients that stop reading stays within its limit, on Node.js and Rust servers.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { get } from "node:http";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket } from "ws";
import { keepUp } from "../../../dist/client.js";
import { rejoin } from "../../../dist/index.js";
import { CHAT, startChat } from "../../support/chat.mjs";
import { listen, metrics, startConnecting, startServer, until } from "../../cluster.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../../support/page.mjs";
import { begin, poll, upgrade } from "../../support/polling.mjs";

const LIMIT_BYTES = 4 << 20;
const DATA = Buffer.alloc(256 << 10, 7);
/** The kernel buffers a few megabytes per connection. */
const MOST_MESSAGES = 200;
const UPGRADE_TIMEOUT_MS = 10_000;
const JOIN = '421["join","lobby"]';

/** Both servers handle the chat example's `join` and `message` events. */
const SERVERS = {
  "Node.js": async (t) => {
    const { io, node, url } = await startServer([], {
      roomcast: { clientMemoryBytes: LIMIT_BYTES, keepMissed: true },
    });
    t.after(() => io.close());
    io.on("connection", (socket) => {
      socket.on("join", (room, ack) => rejoin(socket, room).then(ack));
      socket.on("message", ({ room, text, data }, ack) =>
        ack(io.to(room).emit("message", { text, data: Buffer.from(data) })),
      );
    });
    return { url, status: node.serveStatus("127.0.0.1:0") };
  },
  Rust: (t) => startChat(t, { ROOMCAST_CLIENT_MEMORY_BYTES: String(LIMIT_BYTES) }),
};

/** Clients that join the lobby and stop reading. Each returns a function that resumes reading and waits until the session is closed. */
const PAUSED = {
  "a WebSocket": async (url) => {
    const socket = new WebSocket(`${url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket`);
    await once(socket, "message");
    return pauseWebSocket(socket);
  },
  "an upgraded WebSocket": async (url) => pauseWebSocket(await upgrade(url, await begin(url))),
  "long-polling": async (url) => {
    const id = await begin(url);
    for (const [request, answer] of [
      ["40", "40"],
      [JOIN, "431"],
    ]) {
      await poll(url, id, request);
      await until(`the answer to ${request}`, async () =>
        (await (await poll(url, id)).text()).split("\x1e").some((packet) => packet.startsWith(answer)),
      );
    }
    return () => until("the session is unknown", async () => (await poll(url, id)).status === 400);
  },
};

async function pauseWebSocket(socket) {
  const got = [];
  socket.on("message", (packet) => got.push(String(packet).slice(0, 3))).on("error", () => {});
  for (const [request, answer] of [
    ["40", "40{"],
    [JOIN, "431"],
  ]) {
    socket.send(request);
    await until(`the answer to ${request}`, () => got.includes(answer));
  }
  socket.pause();
  return () => {
    socket.resume();
    return until("the connection has ended", () => socket.readyState === WebSocket.CLOSED);
  };
}

async function metric({ status }, name) {
  return Number(new RegExp(`^roomcast_${name} (\\S+)`, "m").exec(await metrics(status))[1]);
}

/** A lobby member that keeps reading. `say` resolves when the client has received its own message. */
async function startReader(t, { url }, transport, prepare = (socket) => socket) {
  const client = prepare(startConnecting(url, { transports: [transport], autoConnect: false })).connect();
  t.after(() => client.disconnect());
  const got = listen(client, "message");
  await client.emitWithAck("join", "lobby");
  const say = async () => {
    const text = String(got.length);
    await client.emitWithAck("message", { room: "lobby", text, data: DATA });
    await until(`the reader has message ${text}`, () => got.length > Number(text));
  };
  return { client, got, say };
}

for (const [language, start] of Object.entries(SERVERS)) {
  describe(
    `a server in ${language}`,
    { skip: language === "Rust" && !CHAT && "CHAT is not set", timeout: 250_000 },
    () => {
      for (const [transport, pause] of Object.entries(PAUSED)) {
        test(`disconnects a client that stops reading ${transport}, and no other`, async (t) => {
          const server = await start(t);
          const [reader, isClosed] = [await startReader(t, server, "websocket"), await pause(server.url)];
          while ((await metric(server, "slow_clients_total")) === 0) {
            assert.ok(reader.got.length < MOST_MESSAGES, "the paused client is still connected");
            await reader.say();
          }
          await isClosed();
          await reader.say();
          await until(
            "the memory is free",
            async () => (await metric(server, "client_backlog_bytes")) < DATA.length,
          );
          assert.deepEqual([await metric(server, "slow_clients_total"), reader.client.connected], [1, true]);
          assert.ok(reader.got.length * DATA.length >= LIMIT_BYTES, "it was disconnected below the limit");
        });
      }

      test("disconnects a client that goes silent during its upgrade", async (t) => {
        const server = await start(t);
        const reader = await startReader(t, server, "websocket");
        const { engine } = (await startReader(t, server, "polling")).client.io;
        // The client's last poll stays pending until the upgrade ends it. A Node.js server has stopped measuring it by then.
        await until("the client polls", () => engine.transport._polling);
        engine.transport.pause(() => {});
        t.after(() => engine.transport.onClose());
        await sleep(100);
        const socket = new WebSocket(
          `${server.url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&sid=${engine.id}`,
        ).on("error", () => {});
        t.after(() => socket.terminate());
        await once(socket, "open");
        const began = performance.now();
        socket.send("2probe");
        await once(socket, "message");
        await until("the poll has ended", () => engine.transport.readyState === "paused");
        while (reader.got.length * DATA.length < 1.25 * LIMIT_BYTES) await reader.say();
        if (performance.now() - began > UPGRADE_TIMEOUT_MS / 2)
          return t.skip("the upgrade may have timed out first");
        await until("the WebSocket is closed", () => socket.readyState === WebSocket.CLOSED);
        await until("the client is counted", async () => (await metric(server, "slow_clients_total")) === 1);
        assert.ok(reader.client.connected);
      });

      test("keeps a polling client whose total traffic exceeds the limit, and counts a broadcast once", async (t) => {
        const server = await start(t);
        const [reader, polling] = [
          await startReader(t, server, "websocket"),
          await startReader(t, server, "polling"),
        ];
        // If the polling client lagged, the copy in its response would count, too.
        const say = async () => {
          await reader.say();
          await until("the polling client has it", () => polling.got.length === reader.got.length);
        };
        while (reader.got.length * DATA.length < 1.25 * LIMIT_BYTES) await say();
        for (let count = 0; count < 8; count++) await PAUSED["long-polling"](server.url);
        for (let count = 0; count < 8; count++) await say();
        await until(
          "the backlog is measured",
          async () => (await metric(server, "client_backlog_bytes")) >= 6 * DATA.length,
        );
        assert.equal(await metric(server, "slow_clients_total"), 0);
      });
    },
  );
}

test(
  "in Rust, replay to a client pauses below the limit and then catches up",
  { skip: !CHAT && "CHAT is not set", timeout: 250_000 },
  async (t) => {
    const server = await SERVERS.Rust(t);
    const [reader, page] = [
      await startReader(t, server, "websocket"),
      await startReader(t, server, "websocket", keepUp),
    ];
    const { ws } = page.client.io.engine.transport;
    ws.pause();
    while (reader.got.length * DATA.length < 5 * LIMIT_BYTES) await reader.say();
    assert.ok((await metric(server, "client_backlog_bytes")) <= LIMIT_BYTES / 2);
    ws.resume();
    await until("the page has caught up", () => page.got.length >= reader.got.length);
    assert.deepEqual(
      page.got.map(([{ text }]) => text),
      reader.got.map(([{ text }]) => text),
    );
    assert.equal(await metric(server, "slow_clients_total"), 0);
  },
);

test("in Node.js, the copy in a poll response counts toward the backlog", { timeout: 250_000 }, async (t) => {
  const { io, node, url } = await startServer([], { roomcast: { clientMemoryBytes: 6 * LIMIT_BYTES } });
  t.after(() => io.close());
  const [server, ids] = [{ status: node.serveStatus("127.0.0.1:0") }, [await begin(url), await begin(url)]];
  for (const id of ids) {
    await poll(url, id, "40");
    await (await poll(url, id)).text();
  }
  // More than the kernel buffers for a connection, but within the limit as long as both clients share the payloads.
  for (let count = 0; count < 40; count++) io.emit("said", DATA);
  for (const id of ids) {
    const request = get(`${url}/socket.io/?EIO=4&transport=polling&sid=${id}`, (response) =>
      response.pause().on("error", () => {}),
    ).on("error", () => {});
    t.after(() => request.destroy());
  }
  await until("a client is disconnected", async () => (await metric(server, "slow_clients_total")) > 0);
});

/** Starts a server, and 8 WebSockets that have stopped reading. */
async function startPaused(t, options) {
  const { io, node, url } = await startServer([], {
    ...options,
    roomcast: { clientMemoryBytes: 6 * LIMIT_BYTES },
  });
  io.on("connection", (socket) => socket.on("join", (_room, ack) => ack()));
  for (let count = 0; count < 8; count++) await PAUSED["a WebSocket"](url);
  t.after(() => {
    Object.values(io.engine.clients).forEach(({ transport }) => transport.socket.terminate());
    return io.close();
  });
  return { io, status: node.serveStatus("127.0.0.1:0") };
}

test("in Node.js, the queued text of a binary event counts once", { timeout: 250_000 }, async (t) => {
  const server = await startPaused(t, {});
  // More than the kernel buffers, so that the following messages stay in the queues.
  server.io.emit("said", Buffer.alloc(15 << 20));
  await until("the transports are blocked", () =>
    Object.values(server.io.engine.clients).every(({ writeBuffer }) => writeBuffer.length === 0),
  );
  for (let count = 0; count < 40; count++) server.io.emit("said", "a".repeat(DATA.length), Buffer.alloc(1));
  await until(
    "the backlog is measured",
    async () => (await metric(server, "client_backlog_bytes")) >= 40 * DATA.length,
  );
  assert.ok((await metric(server, "client_backlog_bytes")) < 41 * DATA.length);
  assert.equal(await metric(server, "slow_clients_total"), 0);
});

test("in Node.js, text counts with its bytes in memory and in its frame", { timeout: 250_000 }, async (t) => {
  const { io, node, url } = await startServer([], { pingInterval: 250_000 });
  t.after(() => io.close());
  const server = { status: node.serveStatus("127.0.0.1:0") };
  const client = startConnecting(url, { transports: ["polling"] });
  // `disconnect` would wait for the paused transport.
  t.after(() => client.io.engine.transport.onClose());
  await once(client, "connect");
  const paused = new Promise((resolve) => client.io.engine.transport.pause(resolve));
  io.emit("ends the last poll");
  await paused;
  const length = 100_000;
  let expected = 0;
  for (const [text, bytesPerCharacter] of [
    ["a".repeat(length), 2],
    ["é".repeat(length), 3],
    ["語".repeat(length), 5],
    ["😀".padEnd(length), 3],
  ]) {
    io.emit("said", text);
    const measured = async () => Math.round((await metric(server, "client_backlog_bytes")) / length);
    await until("the backlog is measured", async () => (await measured()) > expected);
    expected += bytesPerCharacter;
    assert.equal(await measured(), expected);
  }
});

test(
  "in Node.js, the copies of perMessageDeflate count toward the backlog",
  { timeout: 250_000 },
  async (t) => {
    const server = await startPaused(t, { perMessageDeflate: true });
    // Incompressible, more than the kernel buffers, and within the limit as long as the clients share it.
    for (let count = 0; count < 40; count++) server.io.emit("said", randomBytes(DATA.length));
    await until("a client is disconnected", async () => (await metric(server, "slow_clients_total")) > 0);
  },
);

test("in Node.js, a burst that waits for perMessageDeflate counts once", { timeout: 250_000 }, async (t) => {
  // On a slow machine, a ping would time out behind the burst.
  const { io, url } = await startServer([], {
    perMessageDeflate: true,
    pingTimeout: 250_000,
    roomcast: { clientMemoryBytes: LIMIT_BYTES },
  });
  t.after(() => io.close());
  const clients = Array.from({ length: 30 }, () => startConnecting(url));
  const got = clients.map((client) => listen(client, "said"));
  await Promise.all(clients.map((client) => once(client, "connect")));
  // A copy for each client would exceed the limit. Compressed, the kernel takes all of it.
  for (let count = 0; count < 100; count++) io.emit("said", "a".repeat(10_000));
  await until("all have arrived", () =>
    clients.every((client, index) => client.disconnected || got[index].length === 100),
  );
  assert.equal(clients.filter((client) => client.disconnected).length, 0);
});

test(
  "in Node.js, the backlog has its limit if compression is what falls behind",
  { timeout: 250_000 },
  async (t) => {
    const { io, url } = await startServer([], {
      perMessageDeflate: true,
      roomcast: { clientMemoryBytes: LIMIT_BYTES },
    });
    t.after(() => io.close());
    const client = startConnecting(url);
    await once(client, "connect");
    // Compression never finishes.
    const [{ transport }] = Object.values(io.engine.clients);
    transport.socket._extensions["permessage-deflate"].compress = () => {};
    for (let count = 0; count < 40; count++) io.emit("said", Buffer.from(DATA));
    await once(client, "disconnect");
  },
);

test("in Node.js, a long replay waits for its client to read", { timeout: 250_000 }, async (t) => {
  const [server] = await startReplayCluster(t, 1, { roomcast: { clientMemoryBytes: LIMIT_BYTES } });
  server.status = server.node.serveStatus("127.0.0.1:0");
  server.io.on("connection", rejoinRooms);
  for (const transport of ["websocket", "polling"]) {
    const page = await Page.open(t, server, [transport], { transports: [transport] });
    await page.drop(server);
    const numbers = Array.from({ length: 60 }, (_, number) => number);
    numbers.forEach((number) => server.io.to(transport).emit("said", number, DATA));
    assert.deepEqual([await page.connect(server, [transport]), page.texts], [[true], numbers]);
    assert.equal(await metric(server, "slow_clients_total"), 0);
  }
});
