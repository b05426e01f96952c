// Replay guarantees: verdicts are accurate in both directions, room memberships are respected, and the application is unaffected.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Server as Oldest } from "socket.io-oldest";
import msgpack from "socket.io-msgpack-parser";
import { WebSocket } from "ws";
import { Emitter, rejoin } from "../../../dist/index.js";
import { SECRET, listen, metrics, startConnecting, startServer, until } from "../../cluster.mjs";
import { Page, fieldWith, recordReplay, rejoinRooms, startReplayCluster } from "../../support/page.mjs";
import { OneMessagePerTick } from "../ws-engines.mjs";
import { PACKAGE } from "../../support/project.mjs";

const LIMIT = { timeout: 250_000 };
const PARSERS = { "the default parser": {}, "socket.io-msgpack-parser": { parser: msgpack } };

/** Starts servers that rejoin each client to the rooms in its `auth.rooms`. */
async function start(t, count, options) {
  const servers = await startReplayCluster(t, count, options);
  servers.forEach(({ io }) => io.on("connection", rejoinRooms));
  return servers;
}

/** Adds another such server, and waits until it is linked to all of `others`. */
async function add(t, others) {
  const server = await startServer([others[0].node.address], { roomcast: { keepMissed: true } });
  t.after(() => server.io.close());
  server.io.on("connection", rejoinRooms);
  const isLive = ({ node }, id) =>
    node.members().some((member) => member.id === id && member.state === "live");
  await until(
    "the server is linked",
    () =>
      !server.node.whyNotReady() &&
      others.every((other) => isLive(server, other.node.id) && isLive(other, server.node.id)),
  );
  return server;
}

/** Blocks the event loop, while the engine keeps running. */
function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** A client's server-side socket. */
function socketOf({ io }, { client }) {
  return io.of(client.nsp).sockets.get(client.id);
}

/** Waits until a client has received everything that a server has emitted so far. */
async function settle({ io }, { client }) {
  const arrived = once(client, "settled");
  io.to(client.id).emit("settled");
  await arrived;
}

describe("a client with the verdict `complete` has every message", LIMIT, () => {
  test("after servers are replaced one by one", async (t) => {
    const [a, b, c] = await start(t, 3);
    const page = await Page.open(t, c, ["user"]);
    await page.drop(c);
    [a, b, c].forEach(({ io }, index) => io.to("user").emit("said", index));
    await a.io.close();
    const d = await add(t, [b, c]);
    await b.io.close();
    await add(t, [c, d]);
    assert.deepEqual(await page.connect(c, ["user"]), [true]);
    assert.deepEqual(page.texts.toSorted(), [0, 1, 2]);
  });

  test("in a room that is named after a socket, with connection state recovery", async (t) => {
    const [a, b] = await start(t, 2, { connectionStateRecovery: {} });
    const host = await Page.open(t, a, []);
    const room = host.client.id;
    const guest = await Page.open(t, b, [room]);
    socketOf(a, host).emit("said", "for the host");
    a.io.to(room).emit("said", "live");
    assert.deepEqual(await guest.receives(1), ["live"]);
    await guest.drop(b);
    a.io.to(room).emit("said", "in the gap");
    assert.deepEqual(await guest.connect(b, [room]), [true]);
    assert.deepEqual(guest.texts, ["live", "in the gap"]);
    assert.deepEqual(await host.receives(3), ["for the host", "live", "in the gap"]);
  });

  test("in a room that is named after a socket whose recovery waits in a middleware", async (t) => {
    const [a, b] = await start(t, 2, { connectionStateRecovery: { skipMiddlewares: false } });
    const host = await Page.open(t, a, []);
    const room = host.client.id;
    const guest = await Page.open(t, b, [room]);
    a.io.to(room).emit("said", "before");
    await host.receives(1);
    await host.drop(a);
    a.io.use((socket, next) => {
      a.io.to(room).emit("said", `recovered: ${socket.recovered}`);
      next();
    });
    await host.connect(a);
    assert.deepEqual(await guest.receives(2), ["before", "recovered: true"]);
    assert.deepEqual(await host.receives(2), guest.texts);
  });

  test("when its WebSocket drops a message, as uWebSockets.js does above `maxBackpressure`", async (t) => {
    const [server] = await start(t, 1);
    server.io.engine.once("connection", ({ transport }) => {
      const { socket } = transport;
      // Emulates engine.io's uWebSockets.js transport on top of a `ws` socket.
      transport.socket = {
        getBufferedAmount: () => 0,
        close: () => socket.close(),
        send: (data) => (data.includes("dropped") ? 2 : (socket.send(data), 1)),
      };
      transport.send = (packets) =>
        packets.forEach((packet) =>
          transport.parser.encodePacket(packet, true, (data) => transport.socket.send(data)),
        );
    });
    const page = await Page.open(t, server, ["talk"], { transports: ["websocket"] });
    const closed = once(page.client, "disconnect");
    ["before", "dropped", "after"].forEach((text) => server.io.to("talk").emit("said", text));
    await closed;
    assert.deepEqual(page.texts, ["before"]);
    assert.deepEqual(await page.connect(server, ["talk"]), [true]);
    assert.deepEqual(page.texts, ["before", "dropped", "after"]);
  });

  test("when an `onAnyOutgoing` listener throws or broadcasts", async (t) => {
    const [server] = await start(t, 1);
    const [first, second] = [await Page.open(t, server, ["talk"]), await Page.open(t, server, ["talk"])];
    socketOf(server, first).onAnyOutgoing((event, text) => {
      if (text === "throws") throw new Error("from the listener");
      if (text === "outer") server.io.to("talk").emit("said", "inner");
    });
    assert.throws(() => server.io.to("talk").emit("said", "throws"), /from the listener/);
    server.io.to("talk").emit("said", "outer");
    await settle(server, first);
    await settle(server, second);
    assert.deepEqual(first.texts, ["throws", "outer", "inner"]);
    assert.deepEqual(second.texts, first.texts);
  });

  test("although its connection ends in the turn of its first join", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, []);
    const [socket, gone] = [socketOf(server, page), once(page.client, "disconnect")];
    socket.join("news");
    socket.emit("said", "joined");
    socket.conn.close();
    await gone;
    server.io.to("news").emit("said", "missed");
    page.client.auth = { rooms: ["news"] };
    assert.deepEqual(await page.connect(server, ["news"]), [true]);
    assert.deepEqual(page.texts, ["joined", "missed"]);
  });

  test("although another room of the message has evicted it", async (t) => {
    const [server] = await start(t, 1, { roomcast: { recoveryBytes: 100_000 } });
    const page = await Page.open(t, server, ["quiet", "busy"]);
    await page.drop(server);
    server.io.to(["busy", "quiet"]).emit("said", "to both");
    for (let count = 0; count < 500; count++) server.io.to("busy").emit("noise", "x".repeat(1000));
    page.client.auth = { rooms: ["busy"] };
    assert.deepEqual(await page.connect(server, ["busy"]), ["evicted"]);
    await rejoin(socketOf(server, page), "busy");
    assert.equal(await rejoin(socketOf(server, page), "quiet"), true);
    assert.deepEqual(await page.receives(1), ["to both"]);
  });

  test("although another room of the message has evicted it, and a new server is unaware of the eviction", async (t) => {
    const [server] = await start(t, 1, { roomcast: { recoveryBytes: 100_000 } });
    const page = await Page.open(t, server, ["quiet", "busy"]);
    await page.drop(server);
    server.io.to(["busy", "quiet"]).emit("said", "to both");
    for (let count = 0; count < 500; count++) server.io.to("busy").emit("noise", "x".repeat(1000));
    page.client.auth = { rooms: ["busy"] };
    page.live.clear();
    assert.deepEqual(await page.connect(server, ["busy"]), ["evicted"]);
    await until("the room is live", () => page.live.has("busy"));
    await page.drop(server);
    page.client.auth = { rooms: ["busy", "quiet"] };
    const [, verdict] = await page.connect(await add(t, [server]), ["busy", "quiet"]);
    assert.deepEqual([verdict, page.texts], [true, ["to both"]]);
  });

  test("that its own server emits to one and to two rooms between their calls of `rejoin`", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["a", "b"]);
    await page.drop(server);
    page.client.auth = { rooms: [] };
    await page.connect(server);
    // The engine opens each gate while the event loop is busy.
    void rejoin(socketOf(server, page), "a");
    block(100);
    server.io.to("a").emit("said", "to one");
    server.io.to(["a", "b"]).emit("said", "to both");
    server.node.outgoing.flush();
    void rejoin(socketOf(server, page), "b");
    block(100);
    assert.deepEqual(
      [await page.verdictsOf(["a", "b"]), page.texts.sort()],
      [
        [true, true],
        ["to both", "to one"],
      ],
    );
  });

  test("to two rooms, although it leaves one of them while the message waits for the event loop", async (t) => {
    const [server, other] = await start(t, 2);
    const page = await Page.open(t, server, ["a", "b"]);
    await page.drop(server);
    page.client.auth = { rooms: ["a"] };
    await page.connect(server, ["a"]);
    other.io.to(["a", "b"]).emit("said", "to both");
    other.node.outgoing.flush();
    block(100);
    void rejoin(socketOf(server, page), "b");
    block(100);
    socketOf(server, page).leave("a");
    assert.deepEqual([await page.verdictsOf(["b"]), page.texts], [[true], ["to both"]]);
  });

  test("from an emitter that sent it only to other servers", async (t) => {
    const [server, other] = await start(t, 2);
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    const third = await add(t, [server, other]);
    const [page, ...witnesses] = await Promise.all(
      [server, other, third].map((at) => Page.open(t, at, ["news"])),
    );
    emitter.to("news").emit("said", 1);
    await page.receives(1);
    await page.drop(server);
    emitter.to("news").emit("said", 2);
    await Promise.all(witnesses.map((witness) => witness.receives(2)));
    assert.deepEqual([await page.connect(server, ["news"]), page.texts], [[true], [1, 2]]);
  });

  test("from the command line with --keep-missed", async (t) => {
    const [server] = await start(t, 1);
    const [page, witness] = [await Page.open(t, server, ["news"]), await Page.open(t, server, ["news"])];
    await page.drop(server);
    const args = [
      join(PACKAGE, "dist/cli.js"),
      "emit",
      "--keep-missed",
      "--seed",
      server.node.address,
      "--room",
      "news",
      "said",
      "1",
    ];
    await promisify(execFile)(process.execPath, args, { env: { ...process.env, ROOMCAST_SECRET: SECRET } });
    await witness.receives(1);
    assert.deepEqual([await page.connect(server, ["news"]), page.texts], [[true], [1]]);
  });

  test("from an emitter that is older than its server, while the server with the earlier messages stalls", async (t) => {
    const program = `
      import { rejoinRooms } from "../../support/page.mjs";
import { OneMessagePerTick } from "../ws-engines.mjs";
      import { startServer } from "../../cluster.mjs";
      const { io, node, url } = await startServer([], { roomcast: { keepMissed: true } });
      io.on("connection", rejoinRooms);
      console.log(JSON.stringify({ url, address: node.address }));`;
    const child = spawn(process.execPath, ["--input-type=module", "--eval", program], {
      cwd: new URL(".", import.meta.url),
      stdio: ["ignore", "pipe", "inherit"],
    });
    t.after(() => child.kill("SIGKILL"));
    const old = JSON.parse((await once(child.stdout, "data"))[0]);
    const [page, witness] = [await Page.open(t, old, ["news"]), await Page.open(t, old, ["news"])];
    await Promise.all([once(page.client, "disconnect"), page.client.io.engine.close()]);
    const emitter = new Emitter({ seeds: [old.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    emitter.to("news").emit("said", "early");
    await witness.receives(1);
    witness.client.disconnect();
    const fresh = await startServer([old.address], { roomcast: { keepMissed: true } });
    t.after(() => fresh.io.close());
    fresh.io.on("connection", rejoinRooms);
    await until("the emitter knows the new server", () =>
      emitter.node.members().some(({ id, state }) => id === fresh.node.id && state === "live"),
    );
    emitter.to("news").emit("said", "late");
    await until("the new server has an entry in its log", async () =>
      /^roomcast_missed_bytes [1-9]/m.test(await metrics(fresh.node.serveStatus("127.0.0.1:0"))),
    );
    child.kill("SIGSTOP");
    // The server stops waiting for the backfill responses, and then delivers its own message.
    fresh.io.to("news").emit("said", "own");
    page.client.io.uri = fresh.url;
    page.client.connect();
    await until("the page has it", () => page.texts.includes("own"));
    await page.drop(fresh);
    child.kill("SIGCONT");
    const [verdict] = await page.connect(fresh, ["news"]);
    assert.deepEqual([verdict, page.texts], [true, ["own", "early", "late"]]);
    await Promise.all([emitter.close(), fresh.io.close()]);
  });

  for (const [count, apart] of [
    [1, 1],
    [1, 2],
    [40, 1],
  ]) {
    test(`from an emitter that sent ${count} while ${apart} of the servers were partitioned`, async (t) => {
      const [[alone], [server]] = [await start(t, apart), await start(t, 1)];
      const page = await Page.open(t, server, ["news"]);
      const emitter = new Emitter({ seeds: [alone.node.address], secret: SECRET, keepMissed: true });
      t.after(() => emitter.close());
      const sent = Array.from({ length: count }, (_, number) => number);
      // A client without `keepUp`, because a server that has issued tickets on its own makes the verdict `lost`.
      const witness = startConnecting(alone.url, { auth: { rooms: ["news"] } });
      t.after(() => witness.disconnect());
      const witnessed = listen(witness, "said");
      await until("the witness has joined", () => alone.io.of("/").adapter.rooms.has("news"));
      sent.forEach((number) => emitter.to("news").emit("said", number));
      await until("the server has the messages", () => witnessed.length === count);
      server.node.lookAt("test", [alone.node.address]);
      if (count > 1) {
        const timer = setInterval(() => emitter.to("news").emit("said", sent.push(sent.length) - 1), 5);
        t.after(() => clearInterval(timer));
        await page.receives(count + 1);
        clearInterval(timer);
      }
      await page.receives(sent.length);
      // The order is not guaranteed: the emitter can reach the server before the other one does.
      assert.deepEqual([page.texts.sort((a, b) => a - b), page.verdicts.get("news")], [sent, true]);
    });
  }

  test("although a middleware replaces `auth`", async (t) => {
    const [server] = await start(t, 1);
    server.io.use((socket, next) => {
      socket.handshake.auth = { rooms: socket.handshake.auth.rooms };
      next();
    });
    const page = await Page.open(t, server, ["news"]);
    await page.drop(server);
    server.io.to("news").emit("said", "in the gap");
    assert.deepEqual([await page.connect(server, ["news"]), page.texts], [[true], ["in the gap"]]);
  });

  test("in a dynamic namespace that closes with its last client", async (t) => {
    const servers = await startReplayCluster(t, 2, { cleanupEmptyChildNamespaces: true });
    servers.forEach(({ io }) => io.of(/^\/tenant-\d+$/).on("connection", rejoinRooms));
    const [a, b] = servers;
    const emitter = new Emitter({
      listen: "127.0.0.1:0",
      seeds: [a.node.address],
      secret: SECRET,
      keepMissed: true,
    });
    const page = await Page.open(t, a, ["news"], { path: "/tenant-1" });
    emitter.of("/tenant-1").to("news").emit("said", "before");
    await page.receives(1);
    await page.drop(a);
    emitter.of("/tenant-1").to("news").emit("said", "in the gap");
    await emitter.close();
    assert.deepEqual(await page.connect(b, ["news"]), [true]);
    assert.deepEqual(page.texts, ["before", "in the gap"]);
  });

  test("although its dynamic namespace is removed while it is in a middleware", async (t) => {
    const [server, other] = await start(t, 2, { cleanupEmptyChildNamespaces: true });
    let admit = (next) => next();
    server.io
      .of(/^\/team-\d$/)
      .use((_, next) => admit(next))
      .on("connection", rejoinRooms);
    const options = { path: "/team-1" };
    const [page, neighbour] = [
      await Page.open(t, server, ["room"], options),
      await Page.open(t, server, ["room"], options),
    ];
    await page.drop(server);
    other.io.of("/team-1").to("room").emit("said", "in the gap");
    await neighbour.receives(1);
    const waiting = new Promise((resolve) => (admit = resolve));
    page.client.connect();
    const next = await waiting;
    await neighbour.drop(server);
    admit = (next) => next();
    next();
    assert.equal((await once(page.client, "disconnect"))[0], "transport close");
    assert.deepEqual([await page.connect(server, ["room"]), page.texts], [[true], ["in the gap"]]);
  });

  test("although it reads a message long after it was sent", async (t) => {
    const [server] = await start(t, 1, { roomcast: { recoveryBytes: 20_000 } });
    const page = await Page.open(t, server, ["room"]);
    // As in a suspended tab: the message waits unread while the server gives up on the connection.
    const { ws } = page.client.io.engine.transport;
    ws.pause();
    const socket = socketOf(server, page);
    server.io.to("room").emit("said", "unread");
    await Promise.all([once(socket, "disconnect"), socket.conn.close()]);
    for (let count = 0; count < 100; count++) server.io.to("room").emit("said", "x".repeat(1000));
    await sleep(50);
    const gone = once(page.client, "disconnect");
    ws.resume();
    await gone;
    assert.deepEqual(page.texts, ["unread"]);
    assert.deepEqual(await page.connect(server, ["room"]), ["evicted"]);
    await until("`rejoin` has resolved", () => socketOf(server, page).data.verdict);
    assert.equal(socketOf(server, page).data.verdict, "evicted");
  });

  test("in a namespace that it opens on an existing connection", async (t) => {
    const [server] = await start(t, 1, { wsEngine: OneMessagePerTick });
    const chat = server.io.of("/chat").on("connection", rejoinRooms);
    const first = await Page.open(t, server, []);
    const create = () => {
      const client = first.client.io.socket("/chat", { auth: { rooms: ["lobby"] } });
      return client.connect();
    };
    const page = new Page(t, server, [], { create });
    await page.verdictsOf([null, "lobby"]);
    await page.drop(server);
    chat.to("lobby").emit("said", "in the gap");
    assert.deepEqual(await page.connect(server, ["lobby"]), [true]);
    assert.deepEqual(page.texts, ["in the gap"]);
  });

  for (const [name, options] of Object.entries({
    "the newest Socket.IO": {},
    "the oldest Socket.IO": { Server: Oldest },
  })) {
    test(`that is emitted during a middleware of ${name}`, async (t) => {
      const [a, b] = await startReplayCluster(t, 2, options);
      const verdicts = [];
      a.io.use(async (socket, next) => {
        verdicts.push(await rejoin(socket, "early"));
        const round = verdicts.length;
        [a, b].forEach(({ io }, from) => io.to("early").emit("said", `${from} in middleware ${round}`));
        // This event follows the broadcast of `b`, so `a` has that broadcast while the middleware still runs.
        await new Promise((resolve) => {
          a.io.once("emitted", resolve);
          b.io.serverSideEmit("emitted");
        });
        next(round === 2 ? new Error("rejected") : undefined);
      });
      const page = await Page.open(t, a, ["early"]);
      await page.drop(a);
      await once(page.client.connect(), "connect_error");
      assert.deepEqual(await page.connect(a, ["early"]), [true]);
      assert.deepEqual(
        page.texts.toSorted(),
        [0, 1].flatMap((from) => [1, 2, 3].map((round) => `${from} in middleware ${round}`)),
      );
      assert.deepEqual(verdicts, [true, true, true]);
    });
  }
});

describe("a client gets the verdict `lost`", LIMIT, () => {
  test("if its server and another one served clients before they linked", async (t) => {
    const servers = [...(await start(t, 1)), ...(await start(t, 1))];
    const pages = await Promise.all(servers.map((server) => Page.open(t, server, ["lobby"])));
    servers.forEach(({ io }, index) => io.to("lobby").emit("said", index));
    await Promise.all(pages.map((page) => page.receives(1)));
    servers[0].node.lookAt("test", [servers[1].node.address]);
    await until("both pages are told", () => pages.every((page) => page.verdicts.get("lobby") === "lost"));
  });

  test("if an emitter had no server for a message within 15 s", async (t) => {
    const [[first], [second]] = [await start(t, 1), await start(t, 1)];
    const emitter = new Emitter({ seeds: [first.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    const page = await Page.open(t, second, ["news"]);
    await until("the emitter is linked", () => emitter.node.isLinked);
    await first.io.close();
    await until("the emitter is alone", () => emitter.node.members().length === 1);
    emitter.to("news").emit("said", "to nobody");
    await assert.rejects(emitter.flush(), /lost/);
    emitter.node.lookAt("test", [second.node.address]);
    await until("the page is told", () => page.verdicts.get("news") === "lost");
  });
});

test(
  "a slow client that got the verdict `evicted` gets it again when it loses later messages",
  LIMIT,
  async (t) => {
    const [server] = await start(t, 1, { roomcast: { recoveryBytes: 24 << 20 } });
    const page = await Page.open(t, server, ["ticker"]);
    await page.drop(server);
    const padding = "x".repeat(20_000);
    let sent = 0;
    async function overfillLog() {
      for (const end = sent + 1500; sent < end;) {
        server.io.to("ticker").emit("said", sent++, padding);
        if (sent % 50 === 0) await sleep(1);
      }
    }
    await overfillLog();
    // The application reloads from its database after each verdict, so it has every message that was sent before the last verdict.
    let loaded;
    page.client.on("rejoined", (room) => {
      if (room !== "ticker") return;
      if (loaded === undefined) page.client.io.engine.transport.ws.pause();
      loaded = sent;
    });
    // The verdict for the namespace may not be read before the client pauses.
    page.verdicts.clear();
    page.client.connect();
    assert.deepEqual(await page.verdictsOf(["ticker"]), ["evicted"]);
    await overfillLog();
    page.client.io.engine.transport.ws.resume();
    await until("the page has the last message", () => page.texts.at(-1) === sent - 1);
    const got = new Set(page.texts);
    assert.deepEqual(
      [...Array(sent).keys()].filter((number) => number >= loaded && !got.has(number)),
      [],
    );
  },
);

test("a `rejoin` after the gap was abandoned gets the verdict `expired`", LIMIT, async (t) => {
  const [server] = await start(t, 1);
  const page = await Page.open(t, server, ["board"]);
  await page.drop(server);
  server.io.to("board").emit("said", "in the gap");
  page.client.auth = {};
  await page.connect(server);
  page.live.clear();
  socketOf(server, page).join("board");
  await until("the gap is given up", () => page.live.has("board"));
  assert.equal(await rejoin(socketOf(server, page), "board"), false);
  assert.deepEqual([await page.verdictsOf(["board"]), page.texts], [["expired"], []]);
});

describe("a client that has lost nothing gets the verdict `complete`", LIMIT, () => {
  test("after a rolling update without any message", async (t) => {
    let servers = await start(t, 2);
    const page = await Page.open(t, servers[0], ["talk"]);
    for (let turn = 0; turn < 2; turn++) {
      const fresh = await add(t, servers);
      await Promise.all([once(page.client, "disconnect"), servers[0].io.close()]);
      servers = [servers[1], fresh];
      assert.deepEqual(await page.connect(servers[0], ["talk"]), [true]);
      assert.equal(page.verdicts.get(null), true);
    }
  });

  test("while an emitter publishes during rapid replacements of the only server", async (t) => {
    let [server] = await start(t, 1);
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    const page = await Page.open(t, server, ["news"]);
    let count = 0;
    const timer = setInterval(() => emitter.to("news").emit("said", count++), 10);
    t.after(() => clearInterval(timer));
    await page.receives(1);
    for (let round = 0; round < 3; round++) {
      const next = await add(t, [server]);
      await page.drop(server);
      await server.io.close();
      assert.deepEqual(await page.connect((server = next), ["news"]), [true]);
      await page.receives(count + 30);
    }
    clearInterval(timer);
    assert.deepEqual(
      [await page.receives(count), page.verdicts.get("news")],
      [Array.from({ length: count }, (_, number) => number), true],
    );
  });

  test("however long it was disconnected by its own clock", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["room"]);
    await page.drop(server);
    const { now } = Date;
    t.mock.method(Date, "now", () => now() + 3_600_000);
    assert.deepEqual(await page.connect(server, ["room"]), [true]);
  });
});

describe("a client reads only what its memberships allow", LIMIT, () => {
  const removals = {
    "a leave of a room that it has not rejoined": async (server, page) => {
      await page.drop(server);
      page.client.auth = { rooms: ["user"] };
      await page.connect(server, ["user"]);
      server.io.in("user").socketsLeave("board");
    },
    "`leaveAll`": async (server, page) => {
      socketOf(server, page).leaveAll();
      socketOf(server, page).join(page.client.id);
    },
  };
  for (const [name, remove] of Object.entries(removals)) {
    test(`${name} revokes read access to it`, async (t) => {
      const [server] = await start(t, 1);
      const page = await Page.open(t, server, ["user", "board"]);
      await remove(server, page);
      server.io.to("board").emit("said", "about the removed user");
      await rejoin(socketOf(server, page), "board");
      server.io.to("board").emit("said", "welcome back");
      assert.deepEqual(await page.receives(1), ["welcome back"]);
    });
  }

  test("a message that excluded it is not replayed after it leaves the excluded room", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["game", "guesser"]);
    await until("the rooms are live", () => page.live.has("game") && page.live.has("guesser"));
    server.io.to("game").except("guesser").emit("said", "the word is giraffe");
    const left = once(page.client, "rejoined");
    socketOf(server, page).leave("guesser");
    await left;
    await page.drop(server);
    page.client.auth = { rooms: ["game"] };
    assert.deepEqual([await page.connect(server, ["game"]), page.texts], [[true], []]);
  });

  test("an emitter's message that excluded it is not replayed either, although no position covers it", async (t) => {
    const [server] = await start(t, 1);
    const emitter = new Emitter({ seeds: [server.node.address], secret: SECRET, keepMissed: true });
    t.after(() => emitter.close());
    const page = await Page.open(t, server, ["game", "guesser"]);
    emitter.to("game").except("guesser").emit("said", "the word is giraffe");
    emitter.to(page.client.id).emit("settled");
    await once(page.client, "settled");
    socketOf(server, page).join("other");
    await until("the page has a new position", () => page.live.has("other"));
    const left = once(page.client, "rejoined");
    socketOf(server, page).leave("guesser");
    await left;
    await page.drop(server);
    page.client.auth = { rooms: ["game"] };
    assert.deepEqual([await page.connect(server, ["game"]), page.texts], [[true], []]);
  });

  test("a room that the last connection did not rejoin withholds a message, and the verdict says so", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["game", "guesser"]);
    await page.drop(server);
    page.client.auth = { rooms: ["game"] };
    await page.connect(server, ["game"]);
    await page.drop(server);
    server.io.to("game").except("guesser").emit("said", "the word is giraffe");
    server.io.to("game").emit("said", "guess");
    assert.deepEqual([await page.connect(server, ["game"]), page.texts], [["expired"], ["guess"]]);
  });

  test("a room that it has not rejoined does not exclude it from the connection handler's emits", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["shop", "guests"]);
    await page.drop(server);
    page.client.auth = { rooms: ["shop"] };
    server.io.on("connection", () => server.io.to("shop").except("guests").emit("said", "welcome"));
    assert.deepEqual([await page.connect(server, ["shop"]), page.texts], [[true], ["welcome"]]);
  });

  test("`except` uses the rooms that the server assigns, not the client's tickets", async (t) => {
    const [server] = await start(t, 1);
    const rooms = ["game", "guesser"];
    const tickets = new Map();
    const page = new Page(t, server, rooms);
    page.client.on("rejoined", (room, ticket) => tickets.set(room, ticket));
    await page.connect(server, rooms);
    await page.drop(server);
    server.io.to("game").except("guesser").emit("said", "the word is giraffe");
    server.io.to("game").emit("said", "guess");
    const roomcast = fieldWith([["game", tickets.get("game")]]);
    const changed = startConnecting(server.url, { auth: { rooms, roomcast } });
    t.after(() => changed.disconnect());
    const { got, verdicts } = recordReplay(changed);
    await until("both rooms have a verdict", () => rooms.every((room) => verdicts.has(room)));
    assert.deepEqual(got, [["guess"]]);
  });
});

describe("replay is transparent to the application", LIMIT, () => {
  const mark = { "~": "AAAAAAAA.9999999999999" };

  for (const [name, options] of Object.entries(PARSERS)) {
    test(`each client gets its own form of a message, with ${name}`, async (t) => {
      const [a, b] = await start(t, 2, options);
      const page = await Page.open(t, a, ["room"], options);
      const plain = new Page(t, a, ["room"], { ...options, prepare: (client) => client });
      const events = [];
      plain.client.onAny((event) => events.push(event));
      await once(plain.client.connect(), "connect");
      const pages = [page, plain];
      const outgoing = pages.map(() => []);
      pages.forEach((each, index) =>
        socketOf(a, each).onAnyOutgoing((_, ...args) => outgoing[index].push(args)),
      );
      pages.forEach(({ client }) =>
        client.on("said", (...args) => typeof args.at(-1) === "function" && args.at(-1)("ok")),
      );

      /** Emits to both clients, and checks what they and their outgoing listeners receive. */
      const check = async (args, emit) => {
        const result = emit();
        await Promise.all([result, ...pages.map((each) => each.receives(1))]);
        const received = pages.map(({ got }) =>
          got.splice(0).map((data) => data.filter((value) => typeof value !== "function")),
        );
        const normal = (data) =>
          data.map((value) => (value?.byteLength === undefined ? value : Buffer.from(value)));
        assert.deepEqual([received[0].map(normal), received[1].map(normal)], [[args], [args]]);
        assert.deepEqual(
          outgoing.map((list) => list.splice(0).map(normal)),
          [[args], [args]],
        );
      };
      for (const { io } of [a, b]) {
        for (const args of [
          [],
          ["text"],
          [Buffer.from("bytes"), 1],
          [mark],
          Array.from({ length: 20 }, (_, index) => index),
        ]) {
          await check(args, () => io.to("room").emit("said", ...args));
        }
        await check([1], () => io.volatile.emit("said", 1));
        await check([mark], () => io.volatile.emit("said", mark));
        await check([mark], async () =>
          assert.deepEqual(await io.timeout(20_000).emitWithAck("said", mark), ["ok", "ok"]),
        );
      }
      await check([mark], () => a.io.local.emit("said", mark));
      await check([mark], () => pages.forEach((each) => socketOf(a, each).emit("said", mark)));
      assert.deepEqual([...new Set(events)], ["said"]);

      await page.drop(a);
      a.io.to("room").emit("said", "in the gap", Buffer.from("bytes"));
      const replayed = [];
      b.io.use(
        (socket, next) => (
          socket.onAnyOutgoing((event, text, ...more) => replayed.push([event, text, more.length])),
          next()
        ),
      );
      assert.deepEqual(await page.connect(b, ["room"]), [true]);
      assert.deepEqual(
        page.got.map(([text, bytes]) => [text, String(Buffer.from(bytes))]),
        [["in the gap", "bytes"]],
      );
      // If a room was not live yet, its replay also has earlier messages, which the client drops.
      assert.deepEqual(
        replayed.filter(([event, text]) => event !== "said" || text === "in the gap"),
        [["said", "in the gap", 1]],
      );
    });
  }

  test("connection state recovery gives each client its own form, and keeps its offset", async (t) => {
    const [a, b] = await start(t, 2, { connectionStateRecovery: {} });
    const require = createRequire(import.meta.url);
    Object.assign(globalThis, { self: globalThis, WebSocket });
    const minified = require(
      join(dirname(require.resolve("socket.io/package.json")), "client-dist/socket.io.min.js"),
    );
    const create = (url, options) =>
      minified(url, { transports: ["websocket"], forceNew: true, reconnection: false, ...options });
    const pages = [
      await Page.open(t, a, ["room"]),
      await Page.open(t, a, ["room"], { create }),
      await Page.open(t, a, ["room"], { transports: ["polling"] }),
    ];
    const plain = new Page(t, a, ["room"], { prepare: (client) => client });
    await once(plain.client.connect(), "connect");
    const all = [...pages, plain];
    const expected = ["first"];
    a.io.to("room").emit("said", "first");
    for (const [from, to] of [
      [a, b],
      [b, b],
      [b, a],
    ]) {
      await Promise.all(all.map((each) => each.receives(expected.length)));
      await Promise.all(all.map((each) => each.drop(from)));
      const missed = [`text ${expected.length}`, mark];
      from.io.to("room").emit("said", missed[0]);
      from.io.local.to("room").emit("said", missed[1]);
      expected.push(...missed);
      plain.client.io.uri = to.url;
      await once(plain.client.connect(), "connect");
      for (const page of pages) {
        assert.deepEqual(await page.connect(to, ["room"]), [true]);
      }
      assert.deepEqual(
        all.map(({ client }) => client.recovered),
        [true, true, true, true],
      );
    }
    for (const each of all) {
      await settle(a, each);
      assert.deepEqual(each.texts, expected);
      assert.deepEqual(
        [...new Set(each.got.map((args) => args.length))],
        [2],
        "only recovery adds an argument",
      );
    }
  });

  test("a reconnecting client is a member immediately", async (t) => {
    const [a, b] = await startReplayCluster(t, 2);
    const memberships = [];
    for (const { io } of [a, b]) {
      io.on("connection", (socket) => {
        void rejoin(socket, "lobby");
        memberships.push(socket.rooms.has("lobby"));
      });
    }
    const page = await Page.open(t, a, ["lobby"]);
    await page.drop(a);
    await page.connect(b, ["lobby"]);
    assert.deepEqual(memberships, [true, true]);
  });

  test("a client keeps its `auth`, can remove all listeners, and can have its own `rejoined` event", async (t) => {
    const [server] = await start(t, 1);
    const page = await Page.open(t, server, ["room"]);
    const { client } = page;
    await page.drop(server);
    client.off();
    client.auth.token = "new";
    assert.deepEqual(client.auth, { rooms: ["room"], token: "new" });
    server.io.to("room").emit("said", "in the gap");
    const [got, rejoined] = [listen(client, "said"), listen(client, "rejoined")];
    client.connect();
    await until("it has its verdicts", () => rejoined.length === 2);
    assert.deepEqual(got, [["in the gap"]]);
    assert.equal(socketOf(server, page).handshake.auth.token, "new");
    socketOf(server, page).emit("rejoined", "room", null);
    await settle(server, page);
    assert.deepEqual(rejoined.at(-1), ["room", null]);
    await page.drop(server);
    server.io.to("room").emit("said", "in the next gap");
    client.connect();
    await until("it has the message", () => got.length === 2);
  });

  test("a client reconnects even if its tickets exceed the packet limit", async (t) => {
    const [server] = await startReplayCluster(t, 1, { maxHttpBufferSize: 10_000 });
    const rooms = Array.from({ length: 200 }, () => randomUUID());
    server.io.on("connection", (socket) => void rejoin(socket, rooms));
    const page = new Page(t, server, []);
    await page.connect(server, rooms);
    await page.drop(server);
    rooms.forEach((room) => server.io.to(room).emit("said", room));
    const verdicts = await page.connect(server, rooms);
    assert.deepEqual(
      verdicts,
      rooms.map((room) => page.texts.includes(room) || "invalid"),
    );
    assert.ok(verdicts.includes(true));
  });
});
