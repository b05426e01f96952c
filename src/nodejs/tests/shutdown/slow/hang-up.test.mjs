// A closing server ends its connections so that clients in other languages reconnect. The Java client ignores a WebSocket close frame, and
// python-socketio's client takes Engine.IO's close packet as final.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Server } from "socket.io";
import { Server as Oldest } from "socket.io-oldest";
import { WebSocket, WebSocketServer } from "ws";
import { closeInSlices, rejoin } from "../../../dist/index.js";
import { startClient, startServer, until } from "../../cluster.mjs";
import { startFramework } from "../../fixtures/framework-server.mjs";
import { begin, poll, upgrade } from "../../support/polling.mjs";

/** The close code for a connection that has ended without a close frame. */
const NO_FRAME = 1006;
const TEXTS = Array.from({ length: 40 }, () => randomBytes(100_000).toString("hex"));
const PACKETS = TEXTS.map((text) => `42["said","${text}"]`);

async function start(t, options) {
  const server = await startServer([], { pingInterval: 600_000, upgradeTimeout: 600_000, ...options });
  t.after(() => server.io.close());
  return server;
}

/** Resolves with the close code and the further messages of a WebSocket. */
async function rest(webSocket) {
  const messages = [];
  webSocket.on("message", (data) => messages.push(String(data)));
  const [code] = await once(webSocket, "close");
  return { code, messages };
}

async function connected({ url }, webSocket) {
  if (!webSocket) {
    webSocket = new WebSocket(`${url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket`);
    await once(webSocket, "message");
  }
  webSocket.send("40");
  await once(webSocket, "message");
  return webSocket;
}

async function assertGetsAllWithoutFrame({ io }, webSocket) {
  const ended = rest(webSocket);
  webSocket.pause();
  TEXTS.forEach((text) => io.local.emit("said", text));
  await closeInSlices(io);
  // A client may still send while it reads the last messages.
  webSocket.send('42["late"]');
  webSocket.resume();
  const { code, messages } = await ended;
  assert.deepEqual([code, messages.length], [NO_FRAME, PACKETS.length]);
  assert.ok(messages.every((message, index) => message === PACKETS[index]));
}

describe("a WebSocket", { timeout: 250_000 }, () => {
  for (const [version, Class] of Object.entries({ newest: Server, oldest: Oldest })) {
    for (const perMessageDeflate of [false, true]) {
      test(`ends after its messages without a close frame: ${version} Socket.IO, compression ${perMessageDeflate}`, async (t) => {
        const server = await start(t, { Server: Class, perMessageDeflate });
        await assertGetsAllWithoutFrame(server, await connected(server));
      });
    }

    test(`gets no close frame from io.close() of the ${version} Socket.IO`, async (t) => {
      const server = await start(t, { Server: Class });
      const ended = rest(await connected(server));
      await server.io.close();
      assert.equal((await ended).code, NO_FRAME);
    });
  }

  for (const kind of ["server", "framework"]) {
    test(`ends in the same way when another ${kind} forwards it`, async (t) => {
      const owner = await start(t);
      const via = await (kind === "server" ? startServer : startFramework)([owner.node.address]);
      t.after(() => (via.close ? via.close() : via.io.close()));
      await until("they are linked", () => via.node.members().length === 2 && !via.node.whyNotReady());
      await assertGetsAllWithoutFrame(
        owner,
        await connected(via, await upgrade(via.url, await begin(owner.url))),
      );
    });
  }

  for (const [version, Class] of Object.entries({ newest: Server, oldest: Oldest })) {
    test(`gets what the ${version} Socket.IO still holds for it at io.close()`, async (t) => {
      const server = await start(t, { Server: Class });
      const webSocket = await connected(server);
      const ended = rest(webSocket);
      webSocket.pause();
      TEXTS.forEach((text) => server.io.local.emit("said", text));
      await closeInSlices(server.io);
      const closed = server.io.close();
      await until("the session has closed", () => server.io.engine.clientsCount === 0);
      webSocket.resume();
      assert.equal((await ended).messages.length, TEXTS.length);
      await closed;
    });
  }

  test("gets no close frame if its upgrade finishes after the close", async (t) => {
    const { io, url } = await start(t);
    const webSocket = new WebSocket(
      `${url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&sid=${await begin(url)}`,
    );
    await once(webSocket, "open");
    webSocket.send("2probe");
    await once(webSocket, "message");
    await closeInSlices(io);
    webSocket.send("5");
    assert.equal((await rest(webSocket)).code, NO_FRAME);
  });

  test("gets a message that is no packet if its library hides the connection", async (t) => {
    class Hiding extends WebSocketServer {
      handleUpgrade(request, socket, head, accept) {
        super.handleUpgrade(request, socket, head, (webSocket) =>
          accept(Object.assign(webSocket, { ping: undefined })),
        );
      }
    }
    const server = await start(t, { wsEngine: Hiding });
    const webSocket = await connected(server);
    const ended = rest(webSocket);
    webSocket.on("message", (data) => String(data).startsWith("4") || webSocket.close());
    server.io.local.emit("said");
    await closeInSlices(server.io);
    assert.deepEqual((await ended).messages, ['42["said"]', "the server is closing"]);
  });
});

describe("a WebSocket that cannot confirm anything is closed with its session", { timeout: 250_000 }, () => {
  async function assertClosesWithSession(session, webSocket, cause) {
    const closed = once(session, "close");
    await cause();
    await closed;
    await nextTurn();
    assert.notEqual(webSocket.readyState, WebSocket.OPEN);
  }

  test("after uWebSockets.js has dropped a message", async (t) => {
    const server = await start(t, { roomcast: { keepMissed: true } });
    let webSocket;
    server.io.engine.once("connection", ({ transport }) => {
      webSocket = transport.socket;
      const send = (data) => (data.includes("dropped") ? 2 : (webSocket.send(data), 1));
      transport.socket = { getBufferedAmount: () => 0, close: () => webSocket.close(), send };
      transport.send = (packets) =>
        packets.forEach((packet) =>
          transport.parser.encodePacket(packet, true, (data) => transport.socket.send(data)),
        );
    });
    const { socket } = await startClient(server, "/", { auth: { roomcast: { v: 2 } } });
    await rejoin(socket, "talk");
    await assertClosesWithSession(socket.conn, webSocket, () => server.io.to("talk").emit("said", "dropped"));
  });

  test("after an eviction, if its library can only close it in order", async (t) => {
    const server = await start(t, { roomcast: { clientMemoryBytes: 4 << 20 } });
    const client = await connected(server);
    const [session] = Object.values(server.io.engine.clients);
    const webSocket = Object.assign(session.transport.socket, { ping: undefined, terminate: undefined });
    client.pause();
    try {
      await assertClosesWithSession(session, webSocket, () =>
        [...TEXTS, ...TEXTS].forEach((text) => server.io.local.emit("said", text)),
      );
    } finally {
      client.terminate();
    }
  });
});

describe("long-polling", { timeout: 250_000 }, () => {
  async function open(t) {
    const server = await start(t);
    const id = await begin(server.url);
    await poll(server.url, id, "40");
    const next = async () => (await poll(server.url, id)).text();
    await next();
    return { io: server.io, next, session: server.io.engine.clients[id] };
  }

  for (const [name, close] of Object.entries({ closeInSlices, "io.close()": (io) => io.close() })) {
    test(`${name} sends a waiting poll no close packet`, async (t) => {
      const { io, next, session } = await open(t);
      const waiting = next();
      await until("the poll waits", () => session.transport.writable);
      await close(io);
      assert.equal(await waiting, "the server is closing");
    });
  }

  test("a client between two polls gets its messages first", async (t) => {
    const { io, next } = await open(t);
    io.local.emit("said");
    await closeInSlices(io);
    assert.deepEqual([await next(), await next()], ['42["said"]', "the server is closing"]);
  });
});

for (const transport of ["polling", "websocket"]) {
  test(`the JavaScript client reports "transport close" on ${transport}`, { timeout: 250_000 }, async (t) => {
    const server = await start(t);
    const { client } = await startClient(server, "/", { transports: [transport] });
    const disconnected = once(client, "disconnect");
    await closeInSlices(server.io);
    assert.equal((await disconnected)[0], "transport close");
  });
}
