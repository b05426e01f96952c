// `keepUp` with the official client: the test vectors, and plain Socket.IO servers that script the replay protocol.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { createContext, runInContext } from "node:vm";
import { Server } from "socket.io";
import { Manager, io as officialClient } from "socket.io-client";
import msgpack from "socket.io-msgpack-parser";
import { WebSocket } from "ws";
import { keepUp } from "../../dist/client.js";
import { guardDecoder } from "../../dist/client/decoder.js";
import { REFUSED, ReplayState } from "../../dist/client/state.js";
import { until } from "../cluster.mjs";
import { PACKAGE, REPOSITORY, readJson, run } from "../support/project.mjs";
import { OneMessagePerTick, StallsBeforeThirdMessage } from "./ws-engines.mjs";

const ORIGIN = "AAAAAAAA";
const POSITION = `${ORIGIN}.1000`;
const OPTIONS = {
  transports: ["websocket"],
  forceNew: true,
  reconnectionDelay: 10,
  reconnectionDelayMax: 10,
};
/** Builds of the client. The `client-dist` bundles run in a browser-like context. */
const CLIENTS = [
  { name: "socket.io-client", load: () => officialClient },
  {
    name: "socket.io-client with msgpack",
    load: () => (url, options) => officialClient(url, { ...options, parser: msgpack }),
    parser: msgpack,
  },
  { name: "socket.io.min.js", load: () => makePage("socket.io/client-dist/socket.io.min.js").io },
  {
    name: "socket.io.msgpack.min.js",
    load: () => makePage("socket.io/client-dist/socket.io.msgpack.min.js").io,
    parser: msgpack,
  },
  {
    name: "socket.io.min.js 4.4.0",
    load: () => makePage("socket.io-oldest/client-dist/socket.io.min.js").io,
    isOldest: true,
  },
];

/** @typedef {import("node:test").TestContext} TestContext */

/**
 * Makes the global object of a page that has loaded a script from `node_modules`.
 *
 * @param {string} script
 * @returns {any}
 */
function makePage(script) {
  const page = createContext({ WebSocket, ArrayBuffer, Uint8Array, setTimeout, clearTimeout, console });
  runInContext("globalThis.self = globalThis.window = globalThis", page);
  runInContext(readFileSync(join(PACKAGE, "node_modules", script), "utf8"), page);
  return page;
}

/**
 * Copies a value through JSON, which also works across realms.
 *
 * @param {unknown} value
 * @returns {any}
 */
function plain(value) {
  return JSON.parse(JSON.stringify(value));
}

/**
 * Starts a server without an adapter. `sockets` lists the sockets of its main namespace in order.
 *
 * @param {TestContext} t
 * @param {Partial<import("socket.io").ServerOptions>} [options]
 */
async function serve(t, options = {}) {
  const http = createServer().listen(0, "127.0.0.1");
  const io = new Server(http, options);
  t.after(() => void io.close());
  await once(http, "listening");
  const sockets = [];
  io.on("connection", (socket) => sockets.push(socket));
  return { io, sockets, url: `http://127.0.0.1:${http.address().port}` };
}

/**
 * Records the events that the application sees, and closes the socket after the test.
 *
 * @param {TestContext} t
 * @param {any} client
 * @returns {unknown[][]}
 */
function record(t, client) {
  t.after(() => void client.disconnect());
  const events = [];
  client.onAny((...event) => events.push(plain(event)));
  return events;
}

/**
 * Waits until the client has processed everything that the server has sent.
 *
 * @param {any} client
 * @param {import("socket.io").Socket} socket
 */
async function flush(client, socket) {
  await until("the client is connected", () => client.connected);
  socket.once("flush", (done) => done());
  await new Promise((resolve) => client.emit("flush", resolve));
}

/**
 * Breaks the connection, and returns the server's next socket.
 *
 * @param {any} client
 * @param {import("socket.io").Socket[]} sockets
 */
async function reconnect(client, sockets) {
  const count = sockets.length;
  await flush(client, sockets.at(-1));
  client.io.engine.close();
  await until("the client has reconnected", () => sockets.length > count && client.connected);
  return sockets.at(-1);
}

/**
 * The control message for a first join.
 *
 * @param {(string | null)[]} rooms
 * @param {string | null} [reason]
 */
function joined(rooms, reason = null) {
  const tickets = rooms.map((room) => [room, `ticket-${room}`]);
  return { tickets, live: rooms, position: POSITION, rejoined: rooms.map((room) => [room, reason]) };
}

/**
 * The state of each room in a handshake field. The order of rooms, and their grouping, is up to the client.
 *
 * @param {{ tickets: [string | null, string][], groups: { rooms: number }[] }} field
 * @returns {Map<string | null, object>}
 */
function roomsOf({ tickets, groups }) {
  const states = groups.flatMap(({ rooms, ...state }) => Array(rooms).fill(state));
  assert.equal(states.length, tickets.length);
  const rooms = new Map(tickets.map(([room, ticket], index) => [room, { ticket, ...states[index] }]));
  assert.equal(rooms.size, tickets.length);
  return rooms;
}

/**
 * An official socket without a connection, driven by the test.
 *
 * @param {number} [maxPayload]
 */
function offline(maxPayload = 1e6) {
  const manager = new Manager("http://127.0.0.1", { autoConnect: false });
  const socket = keepUp(manager.socket("/"));
  const events = [];
  socket.onAny((...event) => events.push(event));
  let written;
  const write = (text) => (written = text);
  return {
    socket,
    /** Returns the handshake field of the CONNECT packet on a new connection. */
    connect() {
      socket.onclose("transport close");
      manager.engine = { write, on() {}, off() {}, [Symbol.for("roomcast.maxPayload")]: maxPayload };
      return this.connectAgain();
    },
    /** Returns the handshake field of another CONNECT packet on the same connection. */
    connectAgain() {
      socket.onopen();
      assert.ok(Buffer.byteLength(written) < maxPayload);
      return JSON.parse(written.slice(1)).roomcast;
    },
    /** Connects, and returns the handshake field. */
    open() {
      const field = this.connect();
      socket.onconnect(randomUUID());
      return field;
    },
    /** Returns the events that the application sees. */
    receive(...data) {
      socket.onevent({ type: 2, nsp: "/", data });
      return events.splice(0);
    },
  };
}

describe("test vectors", () => {
  for (const { name, steps } of readJson(join(REPOSITORY, "cluster-tests/vectors/replay.json"))) {
    test(name, () => {
      const page = offline();
      for (const step of steps) {
        if (step.connect) {
          const field = page.connect();
          assert.deepEqual(
            [field.v, field.was, roomsOf(field)],
            [step.connect.v, step.connect.was, roomsOf(step.connect)],
          );
        } else if (step.id) {
          page.socket.onconnect(step.id);
        } else if (step.refuse) {
          assert.deepEqual(page.receive("~rc", step.refuse, REFUSED), step.raise);
        } else if (step.interrupt) {
          page.socket.subEvents();
          guardDecoder(page.socket.io).interrupt(true);
        } else {
          assert.deepEqual(page.receive(...step.receive), step.raise);
        }
      }
    });
  }
});

for (const { name, load, parser, isOldest } of CLIENTS) {
  describe(name, { timeout: 120_000 }, () => {
    const connect = load();

    test("a reconnect resumes from the cursor, even after listeners are removed or keepUp is called repeatedly", async (t) => {
      const { url, sockets } = await serve(t, { parser });
      const client = keepUp(keepUp(connect(url, OPTIONS)));
      client.off("connect").off("rejoined").offAny().removeAllListeners();
      const events = record(t, client);
      await until("the server has the socket", () => sockets[0]);
      sockets[0].emit("~rc", joined(["a"]));
      sockets[0].emit("~rc", `${ORIGIN}.1`, "said", 1);
      const next = await reconnect(client, sockets);
      assert.deepEqual(next.handshake.auth.roomcast, {
        v: 2,
        was: [sockets[0].id],
        tickets: [["a", "ticket-a"]],
        groups: [{ rooms: 1, position: POSITION, seen: { [ORIGIN]: 1 } }],
      });
      next.emit("~rc", `${ORIGIN}.1`, "said", 1);
      next.emit("~rc", `${ORIGIN}.2`, "said", 2);
      next.emit("~rc", { rejoined: [["a", "lost"]] });
      next.emit("rejoined", "a", null, true);
      await flush(client, next);
      const verdicts = [
        ["rejoined", "a", "ticket-a", false, "lost"],
        ["rejoined", "a", null, true],
      ];
      assert.deepEqual(events, [["rejoined", "a", "ticket-a", true], ["said", 1], ["said", 2], ...verdicts]);
      assert.equal((await reconnect(client, sockets)).handshake.auth.roomcast.tickets.length, 1);
    });

    test("messages keep their attachments and acknowledgements", async (t) => {
      const { url, sockets } = await serve(t, { parser });
      const client = keepUp(connect(url, OPTIONS));
      record(t, client);
      client.on("sum", (bytes, done) => done(new Uint8Array(bytes).reduce((sum, byte) => sum + byte)));
      await until("the server has the socket", () => sockets[0]);
      assert.equal(await sockets[0].emitWithAck("~rc", `${ORIGIN}.1`, "sum", Buffer.from([1, 2, 3])), 6);
    });

    test("the handshake fits maxPayload with any number of rooms", async (t) => {
      const { url, sockets } = await serve(t, { parser, maxHttpBufferSize: 30_000 });
      const auth = { token: "ü".repeat(2000) };
      // A page in node:vm has no XMLHttpRequest.
      const transports = name.startsWith("socket.io-client") ? ["polling"] : ["websocket"];
      const client = keepUp(connect(url, { ...OPTIONS, transports, auth }));
      record(t, client);
      await until("the server has the socket", () => sockets[0]);
      sockets[0].emit("~rc", joined(Array.from({ length: 3000 }, (_, index) => `部屋-${index}`)));
      await reconnect(client, sockets);
      const { roomcast, ...rest } = (await reconnect(client, sockets)).handshake.auth;
      assert.deepEqual([rest, roomcast.more], [auth, true]);
      assert.ok(roomsOf(roomcast).size > 300);
    });

    test("a namespace opened on an existing connection gets the handshake field before the application sees connect", async (t) => {
      const { io, url } = await serve(t, { parser, wsEngine: OneMessagePerTick });
      const sockets = [];
      const received = [];
      io.of("/second").on("connection", (socket) => {
        sockets.push(socket.on("hello", () => received.push(socket.id)));
        if (socket.handshake.auth.roomcast) socket.emit("~rc", joined(["a"]));
        socket.emit("welcome");
      });
      const first = keepUp(connect(url, OPTIONS));
      record(t, first);
      await until("the first socket is connected", () => first.connected);
      const client = keepUp(first.io.socket("/second")).emit("hello");
      const events = record(t, client);
      client
        .on("connect", () => events.push(["connect"]))
        .on("disconnect", () => events.push(["disconnect"]));
      await until("the message and the events arrive", () => received.length > 0 && events.length >= 3);
      assert.deepEqual(events, [["connect"], ["rejoined", "a", "ticket-a", true], ["welcome"]]);
      assert.deepEqual([received, io.of("/second").sockets.size], [[client.id], 1]);
      assert.deepEqual((await reconnect(client, sockets)).handshake.auth.roomcast.tickets, [
        ["a", "ticket-a"],
      ]);
    });

    test("such a namespace gets the field after a reconnect if the server reads DISCONNECT and CONNECT at once", async (t) => {
      const { io, url } = await serve(t, { parser, wsEngine: StallsBeforeThirdMessage });
      const fields = [];
      io.of("/second").on("connection", (socket) => fields.push("roomcast" in socket.handshake.auth));
      const first = keepUp(connect(url, OPTIONS));
      record(t, first);
      await until("the first socket is connected", () => first.connected);
      const { engine } = first.io;
      const client = keepUp(first.io.socket("/second"));
      record(t, client);
      await until("both sockets are connected", () => client.connected && first.connected);
      assert.notEqual(first.io.engine, engine);
      assert.deepEqual(fields, [false, true]);
    });

    // Connection state recovery was added in 4.6.
    if (isOldest) return;
    test("connection state recovery resumes from its own last offset", async (t) => {
      const { io, url, sockets } = await serve(t, { parser, connectionStateRecovery: {} });
      const client = keepUp(connect(url, OPTIONS));
      const events = record(t, client);
      await until("the server has the socket", () => sockets[0]);
      const endings = [
        ["said", 0],
        ["~rc", joined(["a"], "lost")],
        ["~rc", `${ORIGIN}.2`, "said", 1],
        ["~rc", `${ORIGIN}.2`, "said", 1],
        ["~rc", { position: POSITION }],
      ];
      for (const ending of endings) {
        sockets.at(-1).emit(...ending);
        const next = await reconnect(client, sockets);
        assert.deepEqual(
          [next.recovered, next.handshake.auth.offset],
          [true, io.sockets.adapter.packets.at(-1).id],
        );
      }
      const offsets = io.sockets.adapter.packets.map(({ id }) => id);
      assert.deepEqual(events, [
        ["said", 0, offsets[0]],
        ["rejoined", "a", "ticket-a", false, "lost"],
        ["said", 1, offsets[2]],
      ]);
    });
  });
}

test("auth behaves as without keepUp", async (t) => {
  const { url, sockets } = await serve(t);
  const changes = [
    (client) => (client.auth = { ...client.auth, token: "new" }),
    (client) => delete client.auth.token,
    (client) => (client.auth.name = "ann"),
    (client) => Object.freeze(client.auth),
    (client) => (client.auth = (send) => setTimeout(send, 5, { token: "late" })),
    (client) => (client.auth = Object.create({ toJSON: () => ({ token: "converted" }) })),
    (client) => (client.auth = { pid: "mine", offset: 7 }),
    (client) => delete client.auth,
  ];
  for (const change of changes) {
    const results = [];
    for (const wrap of [(client) => client, keepUp]) {
      const client = wrap(officialClient(url, { ...OPTIONS, auth: { token: "old" } }));
      record(t, client);
      await once(client, "connect");
      change(client);
      const { roomcast: _, ...auth } = (await reconnect(client, sockets)).handshake.auth;
      results.push(plain({ auth, property: Object.getOwnPropertyDescriptor(client, "auth") }));
    }
    assert.deepEqual(results[1], results[0], String(change));
  }
});

test("an event is retried after a reconnect with the option retries", async (t) => {
  const { io, url, sockets } = await serve(t);
  io.on("connection", (socket) => {
    socket.emit("~rc", joined(["a"]));
    socket.on("ask", (done) =>
      sockets.length === 1 ? socket.conn.close() : done(socket.handshake.auth.roomcast.tickets),
    );
  });
  const client = keepUp(officialClient(url, { ...OPTIONS, retries: 3, ackTimeout: 60_000 }));
  record(t, client);
  assert.deepEqual(await client.emitWithAck("ask"), [["a", "ticket-a"]]);
});

test("events that arrive before connect keep their order with rejoined", async (t) => {
  const { io, url } = await serve(t);
  io.use((socket, next) => {
    socket.emit("~rc", `${ORIGIN}.1`, "before");
    socket.emit("~rc", joined(["a"]));
    socket.emit("after");
    next();
  });
  const client = keepUp(officialClient(url, OPTIONS));
  const events = record(t, client);
  await once(client, "connect");
  assert.deepEqual(events, [["before"], ["rejoined", "a", "ticket-a", true], ["after"]]);
});

test("a socket that connected without the handshake field reports the first gap of each room", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const { url, sockets } = await serve(t);
  const client = officialClient(url, OPTIONS);
  const events = record(t, client);
  await once(client, "connect");
  keepUp(client);
  (await reconnect(client, sockets)).emit("~rc", joined(["a"]));
  const last = await reconnect(client, sockets);
  last.emit("~rc", { live: ["a"], rejoined: [["a", null]] });
  last.emit("~rc", joined(["b"]));
  await flush(client, last);
  assert.deepEqual(
    events.map(([, room, , , reason]) => [room, reason]),
    [
      ["a", "invalid"],
      ["a", undefined],
      ["b", "invalid"],
    ],
  );
  assert.equal(warn.mock.callCount(), 1);
});

test("a namespace that is closed while it restarts stays closed", async (t) => {
  const { io, url } = await serve(t);
  const sockets = [];
  io.of("/second").on("connection", (socket) => sockets.push(socket));
  const first = officialClient(url, OPTIONS);
  record(t, first);
  await once(first, "connect");
  const client = keepUp(first.io.socket("/second"));
  first.io.once("packet", () => client.disconnect());
  await until("the socket is disconnected", () => sockets[0]?.disconnected);
  // Longer than the delay of the restart, which must not happen.
  await sleep(200);
  assert.deepEqual([sockets.length, client.connected, first.connected], [1, false, true]);
});

test("events for a connection's previous socket do not move the cursor, end a ticket or give the verdict `complete`", () => {
  const state = new ReplayState();
  const receive = (control, mayBeStale) => state.receive(["~rc", control], mayBeStale);
  state.handshake(1000);
  receive(
    {
      tickets: [
        ["a", "t"],
        ["b", "t"],
      ],
    },
    false,
  );
  const before = state.handshake(1000);
  const control = {
    tickets: [["a", null]],
    progress: [{ rooms: ["a"], seen: { [ORIGIN]: 7 } }],
    live: ["a"],
    position: POSITION,
    rejoined: [
      ["a", null],
      ["b", "lost"],
    ],
  };
  assert.deepEqual(receive(control, true), [["rejoined", "b", "t", false, "lost"]]);
  assert.deepEqual(state.handshake(1000), before);
});

test("the oldest tickets are omitted first, and only their rooms are incomplete", () => {
  const page = offline(2000);
  const old = Array.from({ length: 200 }, (_, index) => `old-${index}`);
  page.open();
  page.receive("~rc", joined(old));
  page.open();
  page.receive("~rc", joined(["recent"]));
  const field = page.open();
  assert.deepEqual([field.more, field.tickets[0][0], roomsOf(field).has("old-199")], [true, "recent", false]);
  const verdicts = page.receive("~rc", joined(["old-199", "new"], "invalid"));
  assert.deepEqual(verdicts, [
    ["rejoined", "old-199", "ticket-old-199", false, "invalid"],
    ["rejoined", "new", "ticket-new", true],
  ]);

  // The gap is remembered if the connection breaks between the new ticket and the verdict.
  page.receive("~rc", { tickets: [["old-198", "t"]], live: ["old-198"] });
  page.open();
  assert.deepEqual(page.receive("~rc", { rejoined: [["old-198", null]] }), [
    ["rejoined", "old-198", "t", false, "invalid"],
  ]);
});

test("the handshake field stays within the server's limits for groups and origins", () => {
  const page = offline();
  const rooms = Array.from({ length: 1100 }, (_, index) => `${index}`);
  page.open();
  page.receive("~rc", joined([null, ...rooms]));
  page.receive("~rc", {
    progress: rooms.map((room, index) => ({ rooms: [room], seen: { [ORIGIN]: index } })),
  });
  for (let origin = 0; origin < 5000; origin += 1)
    page.receive("~rc", `${String(origin).padStart(8, "0")}.1`, "said");
  const { groups, more } = page.connect();
  assert.deepEqual([groups.length, Object.keys(groups[0].seen).length, more], [1024, 4096, true]);
});

test("50,000 rooms with one control message each take linear time", () => {
  const page = offline(1e8);
  const rooms = Array.from({ length: 50_000 }, (_, index) => `${index}`);
  const before = process.cpuUsage();
  page.open();
  rooms.forEach((room) => page.receive("~rc", joined([room])));
  page.open();
  rooms.forEach((room) => page.receive("~rc", { progress: [{ rooms: [room], seen: { [ORIGIN]: 1 } }] }));
  const { tickets, groups } = page.connect();
  assert.deepEqual([tickets.length, groups.length], [rooms.length, 1]);
  assert.ok(process.cpuUsage(before).user < 10e6);
});

test("an origin is pruned when positions have advanced by more than ten minutes", () => {
  const page = offline();
  page.open();
  page.receive("~rc", joined(["a"]));
  page.receive("~rc", "BBBBBBBB.1", "said");
  page.receive("~rc", { position: `${ORIGIN}.2000` });
  page.receive("~rc", "CCCCCCCC.1", "said");
  page.receive("~rc", { position: `${ORIGIN}.600002001` });
  assert.deepEqual(page.connect().groups[0].seen, { CCCCCCCC: 1 });
});

for (const sendsDisconnect of [true, false]) {
  test(`a late control for the previous socket does not make a room live, ${sendsDisconnect ? "with" : "without"} a DISCONNECT packet`, () => {
    const page = offline();
    page.open();
    page.receive("~rc", joined(["a"]));
    if (sendsDisconnect) page.socket.packet({ type: 1 });
    page.socket.onclose("io client disconnect");
    page.connectAgain();
    page.receive("~rc", { live: ["a"] });
    page.socket.onconnect("next");
    page.receive("~rc", { position: `${ORIGIN}.2000` });
    assert.equal(page.connect().groups[0].position, POSITION);
  });
}

test("a message that arrives while an `auth` function delays the next socket does not move the cursor", () => {
  const page = offline();
  page.open();
  page.receive("~rc", joined(["a"]));
  page.receive("~rc", `${ORIGIN}.5`, "said");
  page.socket.onclose("io server disconnect");
  page.socket.auth = () => {};
  page.socket.onopen();
  page.receive("~rc", `${ORIGIN}.9`, "said");
  assert.deepEqual(page.socket.receiveBuffer, [["said"]]);
  page.socket.auth = {};
  assert.deepEqual(page.connect().groups[0].seen, { [ORIGIN]: 5 });
});

test("a second callback from an `auth` function does not affect a connected socket", () => {
  const page = offline();
  page.open();
  page.socket.packet({ type: 0, data: {} });
  assert.deepEqual(page.receive("~rc", joined(["a"])), [["rejoined", "a", "ticket-a", true]]);
});

test("a listener that throws does not hide the verdicts for other rooms", () => {
  const page = offline();
  const rooms = [];
  page.open();
  page.socket.on("rejoined", (room) => assert.fail(`listener ${rooms.push(room)}`));
  assert.throws(() => page.receive("~rc", joined(["a", "b"], "lost")), /listener 1/);
  assert.deepEqual(rooms, ["a", "b"]);
});

test("malformed control messages are ignored", () => {
  const page = offline();
  page.open();
  const malformed = {
    tickets: [1, ["a"]],
    renewed: 1,
    progress: [null, { rooms: 1, seen: 1 }],
    live: {},
    position: 1,
    rejoined: "a",
  };
  for (const control of [undefined, null, 1, "text", malformed]) {
    assert.deepEqual(page.receive("~rc", control), []);
  }
  assert.deepEqual(page.connect().tickets, []);
});

test("a plain `rejoined` before the server's first control is incomplete, and so is the room's next verdict", () => {
  const page = offline();
  page.open();
  assert.deepEqual(page.receive("rejoined", "a", "t", true), [["rejoined", "a", "t", false, "invalid"]]);
  for (const event of [
    ["rejoined", { own: true }],
    ["said", 1, { "~": `${ORIGIN}.1` }],
  ]) {
    assert.deepEqual(page.receive(...event), [event]);
  }
  assert.deepEqual(page.open().tickets, []);
  assert.deepEqual(page.receive("~rc", joined(["a"])), [["rejoined", "a", "ticket-a", false, "invalid"]]);
});

test("the client loads with require, as an ES module without imports, and from a script tag", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "roomcast-bundle-"));
  t.after(() => rmSync(folder, { recursive: true }));
  run(process.execPath, ["bundle.mjs", folder], PACKAGE);
  const names = Object.keys(createRequire(import.meta.url)("roomcast/client")).sort();
  assert.deepEqual(names, ["keepUp", "listPresence"]);

  // The context has no Node.js globals, and linking an import fails.
  const program = `
    const module = new vm.SourceTextModule(fs.readFileSync("client.mjs", "utf8"), { context: vm.createContext() });
    module.link(assert.fail).then(() => module.evaluate()).then(() => console.log([module.namespace, module.namespace.default].map(Object.keys).join()));
  `;
  assert.equal(
    run(process.execPath, ["--experimental-vm-modules", "-e", program], folder).trim(),
    ["default", ...names, ...names].join(),
  );

  const page = makePage("socket.io/client-dist/socket.io.min.js");
  const globals = Object.keys(page);
  runInContext(readFileSync(join(folder, "client.global.js"), "utf8"), page);
  assert.deepEqual(
    [Object.keys(page).filter((name) => !globals.includes(name)), Object.keys(page.roomcast)],
    [["roomcast"], names],
  );
  const { io, url } = await serve(t);
  io.on("connection", (socket) => socket.emit("~rc", joined([`v${socket.handshake.auth.roomcast.v}`])));
  const events = record(t, keepUp(page.roomcast.keepUp(page.io(url, OPTIONS))));
  await until("an event arrives", () => events.length > 0);
  assert.deepEqual(events, [["rejoined", "v2", "ticket-v2", true]]);
});

test("keepUp accepts a client without a decoder, like that of the chat page", () => {
  const socket = officialClient("http://127.0.0.1:1", { autoConnect: false, forceNew: true });
  delete socket.io.decoder;
  assert.equal(keepUp(socket), socket);
});
