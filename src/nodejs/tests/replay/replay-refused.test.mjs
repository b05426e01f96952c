// Messages that a client's decoder refuses: `keepUp` gets past them, and reports the gap.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { describe, mock, test } from "node:test";
import { createContext, runInContext } from "node:vm";
import { Server } from "socket.io";
import msgpack from "socket.io-msgpack-parser";
import { WebSocket } from "ws";
import { keepUp } from "../../dist/client.js";
import { Emitter, rejoin } from "../../dist/index.js";
import { SECRET, listen, startConnecting, until } from "../cluster.mjs";
import { PARSERS } from "../fixtures/parsers.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";
import { PACKAGE } from "../support/project.mjs";

/** @typedef {import("node:test").TestContext} TestContext */

/** A replay can go back to 50 ms before a join, so a quicker reconnect could meet the same message again. */
const RECONNECTS = {
  reconnection: true,
  reconnectionDelay: 100,
  reconnectionDelayMax: 100,
  randomizationFactor: 0,
};
const BUFFERS = Array.from({ length: 11 }, () => Buffer.from("x"));
/** The argument that the decoders of `refusing` do not accept. */
const POISON = "poison";
const OPAQUE = PARSERS["rich types"].parser;

const warn = mock.method(console, "warn", () => {});

/**
 * A parser whose decoder throws for a packet that contains `POISON`.
 *
 * @param {any} parser
 */
function refusing(parser) {
  class Decoder extends parser.Decoder {
    constructor() {
      super();
      const add = this.add.bind(this);
      this.add = (part) => (Buffer.from(part).includes(POISON) ? assert.fail("refused") : add(part));
    }
  }
  return { Encoder: parser.Encoder, Decoder };
}

/**
 * Like `startConnecting`, with the browser bundle of a package.
 *
 * @param {string} name
 * @returns {(url: string, options?: object) => any}
 */
function minified(name) {
  const window = createContext({ WebSocket, ArrayBuffer, Uint8Array, setTimeout, clearTimeout, console });
  runInContext("globalThis.self = globalThis.window = globalThis", window);
  runInContext(
    readFileSync(join(PACKAGE, "node_modules", name, "client-dist/socket.io.min.js"), "utf8"),
    window,
  );
  return (url, options) =>
    window.io(url, { transports: ["websocket"], forceNew: true, reconnection: false, ...options });
}

/**
 * Records the disconnects and the incomplete verdicts of a page.
 *
 * @param {Page} page
 * @returns {Page & { ends: string[], gaps: string[] }}
 */
function watch(page) {
  Object.assign(page, { ends: [], gaps: [] });
  page.client.on("disconnect", (reason) => page.ends.push(reason));
  page.client.on(
    "rejoined",
    (room, _, isComplete, reason) => isComplete || page.gaps.push(`${room} ${reason}`),
  );
  return page;
}

/**
 * Starts servers, and connects a page to the rooms `a` and `b` on the first one. `io` is the last server.
 *
 * @param {TestContext} t
 * @param {{ count?: number, server?: object, client?: object }} [options]
 */
async function start(t, { count = 1, server: serverOptions, client } = {}) {
  const servers = await startReplayCluster(t, count, serverOptions);
  servers.forEach(({ io }) => io.on("connection", rejoinRooms));
  const page = watch(await Page.open(t, servers[0], ["a", "b"], { ...RECONNECTS, ...client }));
  return { server: servers[0], io: servers.at(-1).io, page };
}

/**
 * Runs `emit` while the page is disconnected, and waits for its next verdicts.
 *
 * @param {Page} page
 * @param {{ io: Server, url: string }} server
 * @param {() => unknown} emit
 */
async function whileAway(page, server, emit) {
  page.client.io.reconnection(false);
  await page.drop(server);
  page.ends.length = 0;
  await emit();
  page.client.io.reconnection(true);
  return page.connect(server, ["a", "b"]);
}

/**
 * Waits until the namespace and both rooms are incomplete.
 *
 * @param {Page & { gaps: string[] }} page
 */
async function allIncomplete(page) {
  await until("all rooms are incomplete", () => new Set(page.gaps).size === 3);
  assert.deepEqual([...new Set(page.gaps)].sort(), ["a lost", "b lost", "null lost"]);
}

const LEGIBLE = {
  "too many binary values": { bad: [BUFFERS] },
  "too many arguments": { bad: Array(200).fill(0) },
  "a binary value that is nested too deeply": {
    bad: [
      Array(200)
        .fill(0)
        .reduce((inner) => [inner], BUFFERS[0]),
    ],
  },
  MessagePack: { bad: [POISON], server: { parser: msgpack }, client: { parser: refusing(msgpack) } },
  "connection state recovery": { bad: [BUFFERS], server: { connectionStateRecovery: {} } },
};

for (const transport of ["websocket", "polling"]) {
  describe(transport, { concurrency: true }, () => {
    for (const [name, { bad, server: serverOptions, client }] of Object.entries(LEGIBLE)) {
      test(`only the refused messages are missing, live and in a replay: ${name}`, async (t) => {
        const { server, io, page } = await start(t, {
          count: 2,
          server: serverOptions,
          client: { ...client, transports: [transport] },
        });
        const emit = (first) => {
          io.to("a").emit("said", first);
          [io.to("a"), io.to(["a", "b"]), io].forEach((target) => target.emit("said", ...bad));
          io.to("a").emit("said", first + 1, BUFFERS[0]);
          io.to("a").emit("said", first + 2);
        };
        emit(1);
        assert.deepEqual(await page.receives(3), [1, 2, 3]);
        await allIncomplete(page);
        assert.deepEqual(page.ends, []);

        page.gaps.length = 0;
        await whileAway(page, server, () => emit(4));
        assert.deepEqual(await page.receives(6), [1, 2, 3, 4, 5, 6]);
        await allIncomplete(page);
        assert.deepEqual(page.ends, []);

        assert.deepEqual(await whileAway(page, server, () => io.to("a").emit("said", 7)), [true, true]);
        assert.deepEqual(await page.receives(7), [1, 2, 3, 4, 5, 6, 7]);
      });
    }

    for (const [name, parser] of Object.entries({
      "the default parser": undefined,
      "a custom parser": OPAQUE,
    })) {
      const options = {
        server: { parser },
        client: { parser: parser && refusing(parser), transports: [transport] },
      };

      test(`each refused socket.emit costs one reconnect and no verdict, with ${name}`, async (t) => {
        const { io, page } = await start(t, options);
        for (const number of [1, 2, 3]) {
          page.verdicts.clear();
          io.sockets.sockets.get(page.client.id).emit("said", POISON, BUFFERS);
          io.to("a").emit("said", number);
          await page.verdictsOf([null, "a", "b"]);
        }
        assert.deepEqual(
          [await page.receives(3), page.ends, page.gaps],
          [[1, 2, 3], Array(3).fill("parse error"), []],
        );
      });

      test(`a refused packet directly behind the CONNECT packet does not stop the reconnect, with ${name}`, async (t) => {
        const { server, io, page } = await start(t, options);
        io.once("connection", (socket) => socket.emit("said", POISON, BUFFERS));
        assert.deepEqual(await whileAway(page, server, () => io.to("a").emit("said", 1)), [true, true]);
        assert.deepEqual([await page.receives(1), page.ends], [[1], ["parse error"]]);
      });
    }
  });
}

const ILLEGIBLE = {
  "a custom parser": { bad: POISON, server: { parser: OPAQUE }, client: { parser: refusing(OPAQUE) } },
  "a custom parser on long-polling": {
    bad: POISON,
    server: { parser: OPAQUE },
    client: { parser: refusing(OPAQUE), transports: ["polling"] },
  },
  "client 4.4.0": {
    bad: POISON,
    server: { parser: OPAQUE },
    client: { parser: refusing(OPAQUE), create: minified("socket.io-oldest") },
  },
  "the client's size limit": { bad: "x".repeat(20_000), client: { maxPayload: 10_000 } },
  "the size limit with recovery": {
    bad: "x".repeat(20_000),
    server: { connectionStateRecovery: {} },
    client: { maxPayload: 10_000 },
  },
};

for (const [name, { bad, ...options }] of Object.entries(ILLEGIBLE)) {
  test(`a message without a legible offset ends the replay, not the client: ${name}`, async (t) => {
    const { server, io, page } = await start(t, options);
    io.to("a").emit("said", 1);
    io.to("a").emit("said", bad);
    await until("the room is incomplete", () => page.gaps.includes("a lost"));
    io.to("a").emit("said", 2);
    assert.deepEqual([await page.receives(2), page.ends.length], [[1, 2], 2]);
    await page.verdictsOf([null, "a", "b"]);
    assert.deepEqual(await whileAway(page, server, () => io.to("a").emit("said", 3)), [true, true]);
    assert.deepEqual(await page.receives(3), [1, 2, 3]);
  });
}

test("connection state recovery does not repeat a refused socket.emit forever", async (t) => {
  const { io, page } = await start(t, { server: { connectionStateRecovery: {} } });
  io.to("a").emit("said", 1);
  await page.receives(1);
  io.sockets.sockets.get(page.client.id).emit("said", BUFFERS);
  io.to("a").emit("said", 2);
  assert.deepEqual([await page.receives(2), page.gaps], [[1, 2], []]);
});

test("a reserved event name is no obstacle, because the decoder only sees the name of the wrapper", async (t) => {
  const { io, page } = await start(t);
  io.of("/").adapter.broadcast(
    { type: 2, data: ["disconnecting"] },
    { rooms: new Set(["a"]), except: new Set() },
  );
  io.to("a").emit("said", 1);
  assert.deepEqual([await page.receives(1), page.ends, page.gaps], [[1], [], []]);
});

test("a refused message from an emitter is skipped, with a warning", async (t) => {
  const { server, page } = await start(t);
  const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET, keepMissed: true });
  t.after(() => emitter.close());
  warn.mock.resetCalls();
  [1, BUFFERS, 2].forEach((value) => emitter.to("a").emit("said", value));
  assert.deepEqual([await page.receives(2), page.ends], [[1, 2], []]);
  await allIncomplete(page);
  assert.match(warn.mock.calls[0].arguments[0], /^keepUp: skipped a message .*too many attachments/);
});

for (const [name, parser] of Object.entries({ "the default parser": undefined, MessagePack: msgpack })) {
  test(`other namespaces on the connection are not affected, with ${name}`, async (t) => {
    const { server, io, page } = await start(t, {
      server: { parser },
      client: { parser: parser && refusing(parser) },
    });
    const other = io.of("/other").on("connection", (socket) => rejoin(socket, ["a", "b"]));
    const second = watch(
      await Page.open(t, server, ["a", "b"], { create: () => page.client.io.socket("/other") }),
    );
    other.to("a").emit("said", POISON, BUFFERS);
    [other, io].forEach((target) => target.to("a").emit("said", 1));
    await allIncomplete(second);
    assert.deepEqual(
      [await second.receives(1), await page.receives(1), page.gaps, page.ends],
      [[1], [1], [], []],
    );
  });
}

for (const script of ["socket.io", "socket.io-oldest"]) {
  test(`the minified client of ${script} skips invalid JSON`, async (t) => {
    const { client, socket } = await scripted(t, minified(script));
    const events = [];
    client.onAny((...event) => events.push(event.join()));
    const packets = [
      '2["~rc",{"tickets":[["a","t"]],"live":["a"],"rejoined":[["a",null]]}]',
      '2["~rc","AAAAAAAA.1","said",NaN]',
      '2["~rc","AAAAAAAA.2","said",2]',
      '2["~rc","AAAAAAAA.3","said",Infinity]',
      '2["~rc","AAAAAAAA.4","said",4]',
    ];
    packets.forEach((packet) => socket.conn.write(packet));
    await until("the last message has arrived", () => events.includes("said,4"));
    assert.deepEqual(events, [
      "rejoined,a,t,true",
      "rejoined,a,t,false,lost",
      "said,2",
      "rejoined,a,t,false,lost",
      "said,4",
    ]);
  });
}

test("the failure of an asynchronous decoder is reported", async (t) => {
  const { parser } = PARSERS["asynchronous decoder"];
  const { client, socket } = await scripted(t, (url) => startConnecting(url, { parser }), { parser });
  const verdicts = listen(client, "rejoined");
  socket.emit("~rc", { tickets: [["a", "t"]], live: ["a"] });
  await new Promise((resolve) => client.once("flush", resolve) && socket.emit("flush"));
  // The manager would leave this rejection unhandled, which fails a test.
  await assert.rejects(client.io.decoder.add(Buffer.from("not compressed")));
  await until("the room is incomplete", () => verdicts.length > 0);
  assert.deepEqual(verdicts, [["a", "t", false, "lost"]]);
});

/**
 * Connects a client with `keepUp` to a server without an adapter.
 *
 * @param {TestContext} t
 * @param {(url: string) => any} connect
 * @param {Partial<import("socket.io").ServerOptions>} [options]
 */
async function scripted(t, connect, options) {
  const http = createServer().listen(0, "127.0.0.1");
  const io = new Server(http, options);
  await once(http, "listening");
  const client = keepUp(connect(`http://127.0.0.1:${http.address().port}`));
  t.after(() => void (client.disconnect(), io.close()));
  const [socket] = await once(io, "connection");
  return { client, socket };
}
