import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer as createHttpServer } from "node:http";
import { connect, createServer } from "node:net";
import { after, before, describe, mock, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import msgpack from "socket.io-msgpack-parser";
import { Emitter } from "../dist/index.js";
import { SECRET, listen, startClient, startCluster, startServer, until } from "./cluster.mjs";
import { begin, poll } from "./support/polling.mjs";

/** A client in a room, which has got one message. */
async function startInRoom(server, room, path = "/", options = {}) {
  const started = await startClient(server, path, options);
  const got = listen(started.client, "n");
  started.socket.join(room);
  started.socket.data.name = "Ann";
  // A client that never got a message has no offset.
  server.io.of(path).to(room).emit("n", 0);
  await until("the first message is there", () => got.length === 1);
  return { ...started, got };
}

async function leave({ client, socket }) {
  const gone = once(socket, "disconnect");
  client.io.engine.close();
  await gone;
}

async function comeBack(client, server) {
  client.io.uri = server.url;
  const connections = [once(server.io.of(client.nsp), "connection"), once(client, "connect")];
  client.connect();
  const [[socket]] = await Promise.all(connections);
  return socket;
}

const numbers = (got) => got.map(([number]) => number);

const parsers = { "the default parser": {}, "socket.io-msgpack-parser": { parser: msgpack } };

for (const [name, options] of Object.entries(parsers)) {
  describe(`connection state recovery with ${name}`, { timeout: 250_000 }, () => {
    let servers;

    before(async () => {
      servers = await startCluster(3, { ...options, connectionStateRecovery: { maxDisconnectionDuration: 60_000 } });
    });

    after(() => Promise.all(servers?.map(({ io }) => io.close()) ?? []));

    const start = (server, room) => startInRoom(server, room, "/", options);

    test("a client that has come back is not new to what was sent to it alone", async (t) => {
      const [home] = servers;
      const { client, socket } = await startInRoom(home, "own", "/", { ...options, reconnection: true, reconnectionDelay: 10 });
      t.after(() => client.disconnect());
      const { adapter } = home.io.of("/");
      const awayUs = adapter["native"].now();
      client.io.engine.close();
      await once(client, "connect");
      assert.equal(client.recovered, true);
      const excepted = (rooms) => {
        const opts = { rooms: new Set(rooms), except: new Set() };
        adapter["exceptNewer"](opts, awayUs);
        return opts.except.has(socket.id);
      };
      assert.deepEqual([[socket.id], ["own"], []].map(excepted), [false, false, false]);
    });

    test("nothing is missed when a proxy repeats a request whose answer was lost", async (t) => {
      const [home, other] = servers;
      let losesNext = false;
      // All requests of the session go through the other server.
      const proxy = createHttpServer(async (req, res) => {
        const body = req.method === "POST" ? Buffer.concat(await req.toArray()) : undefined;
        const ask = ({ url }) => fetch(new URL(req.url, url), { method: req.method, body, headers: { "content-type": "text/plain" } });
        let answer = await ask(req.url.includes("sid=") ? other : home);
        if (losesNext && req.method === "GET") {
          losesNext = false;
          await sleep(20);
          answer = await ask(home);
        }
        res.writeHead(answer.status, { "content-type": answer.headers.get("content-type") });
        res.end(Buffer.from(await answer.arrayBuffer()));
      });
      proxy.listen(0, "127.0.0.1");
      await once(proxy, "listening");
      const way = { ...home, url: `http://127.0.0.1:${proxy.address().port}` };
      const { client, got } = await startInRoom(way, "repeated", "/", {
        ...options, transports: ["polling"], reconnection: true, reconnectionDelay: 10,
      });
      t.after(() => {
        client.disconnect();
        proxy.close();
      });
      const back = once(client, "connect");
      losesNext = true;
      [1, 2].forEach((number) => home.io.to("repeated").emit("n", number));
      await back;
      home.io.to("repeated").emit("n", 3);
      await until("everything is there", () => got.length === 4);
      assert.deepEqual([client.recovered, numbers(got)], [true, [0, 1, 2, 3]]);
    });

    test("a client comes back to another server", async () => {
      const emitter = new Emitter({ ...options, seeds: [servers[1].node.address], secret: SECRET });
      const { client, socket, got } = await start(servers[0], "room");
      const id = client.id;
      const gone = once(socket, "disconnect");
      client.io.engine.close();
      await gone;
      servers[0].io.to("room").emit("n", 1);
      servers[1].io.to("room").emit("n", 2);
      servers[1].io.to("elsewhere").emit("n", "not for it");
      servers[1].io.except("room").emit("n", "not for it");
      servers[1].io.emit("n", 3);
      emitter.to("room").emit("n", 5);
      await emitter.close();
      const restored = await comeBack(client, servers[2]);
      servers[1].io.to("room").emit("n", 4);
      await until("the last message is there", () => got.length >= 6);
      assert.deepEqual([client.recovered, client.id, restored.data.name], [true, id, "Ann"]);
      assert.deepEqual(numbers(got).sort(), [0, 1, 2, 3, 4, 5]);
      assert.ok(restored.rooms.has("room"));
      client.disconnect();
    });

    test("a client comes back after a volatile text", async () => {
      const left = await start(servers[0], "typing");
      // A volatile message needs a known route, which the arrival of this one proves.
      servers[1].io.to("typing").emit("n", 1);
      await until("the sender knows the client", () => left.got.length === 2);
      const seen = once(left.client, "typing");
      servers[1].io.volatile.emit("typing", "Ann");
      await seen;
      await leave(left);
      await comeBack(left.client, servers[2]);
      assert.ok(left.client.recovered);
      left.client.disconnect();
    });

    test("a server that closes hands over more than fits into a message", async () => {
      const closes = await startServer([servers[0].node.address], { ...options, connectionStateRecovery: { maxDisconnectionDuration: 60_000 } });
      await closes.node.ready();
      const { adapter } = closes.io.of("/");
      const names = Array.from({ length: 20 }, (_, number) => `large-${number}`);
      names.forEach((pid) => adapter.persistSession({ sid: pid, pid, rooms: [], data: "x".repeat(1 << 20) }));
      const { offset } = adapter.recovery.log.keep({ rooms: [], except: [], payload: { body: Buffer.from("[]"), attachments: [] } }, Date.now());
      await closes.io.close();
      for (const pid of names) {
        assert.equal((await servers[0].io.of("/").adapter.restoreSession(pid, offset))?.sid, pid);
      }
    });

    test("a session is given once, and only for an offset that is known", async () => {
      const { client, socket } = await start(servers[0], "once");
      const { pid } = socket;
      const gone = once(socket, "disconnect");
      client.io.engine.close();
      await gone;
      const { adapter } = servers[1].io.of("/");
      assert.equal(await adapter.restoreSession("unknown", "1@a"), null);
      const both = await Promise.all([0, 1, 2].map((at) =>
        servers[at].io.of("/").adapter.restoreSession(pid, client._lastOffset)));
      assert.equal(both.filter(Boolean).length, 1);
      assert.equal(await adapter.restoreSession(pid, client._lastOffset), null);
    });

    test("a server that closes hands its clients over, and nothing is missed or comes twice", async () => {
      const { client, got } = await start(servers[0], "closing");
      let last = 0;
      const emit = setInterval(() => servers[1].io.to("closing").emit("n", ++last), 2);
      const gone = once(client, "disconnect");
      await servers[0].io.close();
      await gone;
      await comeBack(client, servers[2]);
      const seen = last;
      await until("messages come again", () => got.length > seen + 10);
      clearInterval(emit);
      await until("all are there", () => new Set(numbers(got)).size === last + 1);
      assert.equal(client.recovered, true);
      // The order holds but for a moment after the return.
      const sorted = numbers(got).sort((a, b) => a - b);
      assert.deepEqual(sorted, Array.from({ length: last + 1 }, (_, number) => number));
      client.disconnect();
    });
  });
}

describe("a client that is back before its server knows that it was gone", { timeout: 250_000 }, () => {
  let servers;

  before(async () => {
    servers = await startCluster(3, { connectionStateRecovery: { maxDisconnectionDuration: 60_000, skipMiddlewares: false } });
  });

  after(() => Promise.all(servers?.map(({ io }) => io.close()) ?? []));

  /** Stands between clients and a server, as a network does. */
  async function startNetwork(server) {
    const pairs = [];
    const network = createServer((client) => {
      const other = connect(new URL(server.url).port, "127.0.0.1");
      client.pipe(other).pipe(client);
      [client, other].forEach((socket) => socket.on("error", () => {}));
      pairs.push([client, other]);
    });
    network.listen(0, "127.0.0.1");
    await once(network, "listening");
    return {
      url: `http://127.0.0.1:${network.address().port}`,
      /** Clients lose their connections. The server does not hear of it. */
      cut: () => pairs.forEach(([client, other]) => {
        other.unpipe(client);
        client.unpipe(other);
        client.destroy();
      }),
      close: () => {
        network.close();
        pairs.forEach(([, other]) => other.destroy());
      },
    };
  }

  for (const [where, index] of [["the same server", 0], ["another server", 1]]) {
    test(`goes on where it was: ${where}`, async () => {
      const network = await startNetwork(servers[0]);
      const { client, socket, got } = await startInRoom({ ...servers[0], url: network.url }, where);
      const { id } = client;
      let last = 0;
      const emit = setInterval(() => servers[2].io.to(where).emit("n", ++last), 2);
      await until("messages come", () => got.length > 10);
      const reasons = [];
      socket.on("disconnect", (reason) => reasons.push(reason));
      const gone = once(client, "disconnect");
      network.cut();
      await gone;
      const cutAt = last;
      await until("it misses some", () => last > cutAt + 10);
      assert.deepEqual(reasons, []);
      const returned = await comeBack(client, servers[index]);
      const seen = last;
      await until("messages come again", () => got.length > seen + 10);
      clearInterval(emit);
      await until("all are there", () => new Set(numbers(got)).size === last + 1);
      assert.deepEqual([client.recovered, client.id, returned.data.name, reasons], [true, id, "Ann", ["transport close"]]);
      assert.deepEqual(numbers(got).sort((a, b) => a - b), Array.from({ length: last + 1 }, (_, number) => number));
      assert.deepEqual((await servers[2].io.in(where).fetchSockets()).map(({ id }) => id), [id]);
      client.disconnect();
      network.close();
    });
  }

  test("starts anew when it left on purpose", async () => {
    const { client, socket } = await startInRoom(servers[0], "left");
    const gone = once(socket, "disconnect");
    client.disconnect();
    await gone;
    await comeBack(client, servers[1]);
    assert.equal(client.recovered, false);
    client.disconnect();
  });

  test("is handed over, although the timeout for requests is shorter than that takes", async (t) => {
    const closes = await startServer([servers[0].node.address], { connectionStateRecovery: {}, roomcast: { requestsTimeout: 50 } });
    await closes.node.ready();
    for (const { io } of servers) {
      const { recovery } = io.of("/").adapter;
      const serve = recovery.serve.bind(recovery);
      t.mock.method(recovery, "serve", async (...question) => {
        await sleep(100);
        return serve(...question);
      });
    }
    const { client, got } = await startInRoom(closes, "slow");
    client.io.engine.close();
    await closes.io.close();
    await comeBack(client, servers[0]);
    assert.deepEqual([client.recovered, numbers(got)], [true, [0]]);
    client.disconnect();
  });

  test("leaves nothing behind when it used long-polling, and no request waits", async () => {
    const [{ io, url }, other] = servers;
    const id = await begin(url);
    const connected = once(io, "connection");
    await poll(url, id, "40");
    await (await poll(url, id)).text();
    const [{ pid, conn }] = await connected;
    const { transport } = conn;
    await other.io.of("/").adapter.restoreSession(pid, "1@a");
    // Otherwise engine.io keeps the process running for 30 s.
    assert.equal(transport.readyState, "closed");
  });

  test("moves on from server to server, and gets everything once", async () => {
    const { client, socket, got } = await startInRoom(servers[0], "moving");
    let at = socket;
    const way = [1, 2, 0, 2, 1, 0, 0, 1];
    for (const [index, to] of way.entries()) {
      await leave({ client, socket: at });
      servers[to].io.to("moving").emit("n", index + 1);
      at = await comeBack(client, servers[to]);
      assert.equal(client.recovered, true);
    }
    servers[2].io.to("moving").emit("n", way.length + 1);
    await until("the last message is there", () => got.some(([number]) => number === way.length + 1));
    assert.deepEqual(numbers(got).sort(), Array.from({ length: way.length + 2 }, (_, number) => number));
    client.disconnect();
  });

  test("comes back again when its return fails", async () => {
    const path = "/slow";
    const { client, socket } = await startInRoom(servers[0], "room", path);
    await leave({ client, socket });
    const ended = new Promise((resolve) => {
      servers[1].io.of(path).use((socket, next) => {
        socket.conn.once("close", () => {
          next();
          setImmediate(resolve);
        });
        client.io.engine.close();
      });
    });
    client.io.uri = servers[1].url;
    client.connect();
    await ended;
    await comeBack(client, servers[2]);
    assert.equal(client.recovered, true);
    client.disconnect();
  });
});

describe("what is kept for connection state recovery", { timeout: 250_000 }, () => {
  let servers;

  before(async () => {
    servers = await startCluster(3, {
      connectionStateRecovery: { maxDisconnectionDuration: 60_000 },
      roomcast: { recoveryBytes: 300_000 },
    });
  });

  after(() => Promise.all(servers?.map(({ io }) => io.close()) ?? []));

  test("a client comes back long after its last message, and again without one", async (t) => {
    // The namespace has timers of its own.
    mock.timers.enable({ apis: ["setInterval", "Date"], now: Date.now() });
    t.after(() => mock.timers.reset());
    const path = "/quiet";
    servers.forEach(({ io }) => io.of(path));
    const { client, socket, got } = await startInRoom(servers[0], "room", path);
    const { id } = client;
    // It does not get what it says itself.
    socket.to("room").emit("n", "not for it");
    mock.timers.tick(600_000);
    await leave({ client, socket });
    let returned = await comeBack(client, servers[0]);
    for (const server of [servers[1], servers[2], servers[2]]) {
      mock.timers.tick(600_000);
      await leave({ client, socket: returned });
      returned = await comeBack(client, server);
      assert.deepEqual([client.recovered, client.id, returned.data.name], [true, id, "Ann"]);
    }
    mock.timers.tick(600_000);
    await leave({ client, socket: returned });
    servers[0].io.of(path).to("room").emit("n", 1);
    await comeBack(client, servers[1]);
    await until("it has what it missed", () => got.length === 2);
    assert.deepEqual([client.recovered, numbers(got)], [true, [0, 1]]);
    client.disconnect();
  });

  test("a busy room does not use up the memory that a quiet one needs", async () => {
    const quiet = await startInRoom(servers[0], "quiet");
    const busy = await startInRoom(servers[0], "busy");
    await Promise.all([leave(quiet), leave(busy)]);
    servers[1].io.to("quiet").emit("n", 1);
    for (let number = 1; number <= 1000; number++) {
      servers[1].io.to("busy").emit("n", number, "x".repeat(1000));
    }
    servers[1].io.to("quiet").emit("n", 2);
    // The request follows the burst. A recovery that waits too long for it gives a new session.
    await servers[1].io.timeout(60_000).fetchSockets();
    await comeBack(quiet.client, servers[2]);
    await until("it has what it missed", () => quiet.got.length === 3);
    assert.deepEqual([quiet.client.recovered, numbers(quiet.got)], [true, [0, 1, 2]]);
    // What this client missed is not complete.
    await comeBack(busy.client, servers[2]);
    assert.deepEqual([busy.client.recovered, busy.got.length], [false, 1]);
    [quiet, busy].forEach(({ client }) => client.disconnect());
  });
});
