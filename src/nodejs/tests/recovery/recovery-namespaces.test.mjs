// Connection state recovery in a dynamic namespace that only the closing server has open.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Emitter, closeInSlices } from "../../dist/index.js";
import { SECRET, listen, startCluster, startConnecting, until } from "../cluster.mjs";

const PARENTS = {
  "a pattern": /^\/game-/,
  "a function": (name, _auth, next) => next(null, name.startsWith("/game-")),
};
const warnings = [];
process.on("warning", ({ message }) => warnings.push(message));

async function start(t, count, { parent = PARENTS["a function"], ...options } = {}) {
  const servers = await startCluster(count, { connectionStateRecovery: {}, ...options });
  t.after(() => Promise.all(servers.map(({ io, isClosed }) => isClosed || io.close())));
  for (const server of servers) {
    server.io.of(parent, (socket) => {
      if (!socket.recovered) {
        socket.join("table");
        socket.data.name = "Ann";
        socket.emit("n", 0);
      }
    });
    server.opened = [];
    server.io.on("new_namespace", ({ name }) => server.opened.push(name));
  }
  return servers;
}

async function connect(t, { url }, name) {
  const client = startConnecting(url + name, { transports: ["polling", "websocket"] });
  t.after(() => client.disconnect());
  const got = listen(client, "n");
  await until("the first message", () => got.length === 1);
  return { client, numbers: () => got.map(([number]) => number) };
}

async function reconnect(client, { io, url }) {
  await until("the disconnect", () => !client.connected);
  client.io.uri = url;
  await once(client.connect(), "connect");
  return io.of(client.nsp).sockets.get(client.id);
}

async function shutDown(server) {
  server.isClosed = true;
  await closeInSlices(server.io);
  await server.io.close();
}

/** Emits without opening the namespace on a server. */
async function emit({ node }, name, number) {
  const emitter = new Emitter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [node.address] });
  emitter.of(name).to("table").emit("n", number);
  emitter.of(name).to("another table").emit("n", -1);
  emitter.of(name).emit("n", number + 1);
  await emitter.close();
}

const countAdapters = (servers) => servers.reduce((sum, { node }) => sum + node.receivers.size, 0);

describe("a namespace that only the closing server has open", { concurrency: 3 }, () => {
  test("its standby ends when its sessions have expired", async (t) => {
    const [home, other] = await start(t, 2, { connectionStateRecovery: { maxDisconnectionDuration: 9000 } });
    await connect(t, home, "/game-1");
    await shutDown(home);
    assert.equal(countAdapters([other]), 2);
    await until("the end of the standby", () => countAdapters([other]) === 1);
  });

  for (const [kind, parent] of Object.entries(PARENTS)) {
    for (const cleanupEmptyChildNamespaces of [false, true]) {
      test(`its sessions outlast two shutdowns, with ${kind} and cleanup ${cleanupEmptyChildNamespaces}`, async (t) => {
        const [home, ...others] = await start(t, 3, { parent, cleanupEmptyChildNamespaces });
        const { client, numbers } = await connect(t, home, "/game-1");
        await shutDown(home);
        await emit(others[0], "/game-1", 1);
        const [first, last] = countAdapters([others[0]]) === 2 ? others : [others[1], others[0]];
        await shutDown(first);
        await emit(last, "/game-1", 3);
        assert.deepEqual([first.opened, last.opened], [[], []]);

        const socket = await reconnect(client, last);
        assert.deepEqual([socket.recovered, socket.data], [true, { name: "Ann" }]);
        socket.nsp.to("table").emit("n", 5);
        await until("the last message", () => numbers().includes(5));
        assert.deepEqual(numbers(), [0, 1, 2, 3, 4, 5]);
      });
    }
  }

  test("the first server that opens it gets the remaining sessions", async (t) => {
    const [home, ...others] = await start(t, 3);
    const [early, late] = [await connect(t, home, "/game-1"), await connect(t, home, "/game-1")];
    home.isClosed = true;
    await home.io.close();
    const withoutStandby = others.find((server) => countAdapters([server]) === 1);
    const { nsp } = await reconnect(early.client, withoutStandby);
    nsp.to("table").emit("n", 1);
    await until(
      "the end of the standby",
      async () => countAdapters(others) === 3 && (await nsp.adapter.serverCount()) === 1,
    );
    nsp.emit("n", 2);
    await reconnect(late.client, withoutStandby);
    nsp.emit("n", 3);
    for (const { client, numbers } of [early, late]) {
      await until("the last message", () => numbers().includes(3));
      assert.deepEqual([client.recovered, numbers()], [true, [0, 1, 2, 3]]);
    }
  });

  test("it gets no standby if it ends with its last client while its server stays", async (t) => {
    const [home, other] = await start(t, 2, { cleanupEmptyChildNamespaces: true });
    const { client } = await connect(t, home, "/game-1");
    client.io.engine.close();
    await until("the end of the namespace", () => countAdapters([home]) === 1);
    assert.equal(countAdapters([other]), 1);
  });

  test("many namespaces share one search for a server, and its standbys' id", async (t) => {
    const [home, other] = await start(t, 2);
    const names = Array.from({ length: 20 }, (_, index) => `/game-${index}`);
    const clients = await Promise.all(names.map((name) => connect(t, home, name)));
    const { standbys } = other.io.of("/").adapter.recovery.shared;
    const serve = t.mock.method(standbys, "serve");
    home.isClosed = true;
    await home.io.close();
    assert.equal(serve.mock.callCount(), names.length + 1);
    assert.equal(new Set(serve.mock.calls.map(({ result }) => result)).size, 2);
    await Promise.all(clients.map(({ client }) => reconnect(client, other)));
    assert.ok(clients.every(({ client }) => client.recovered));
  });

  test("a server that leaves the cluster before the handover warns", async (t) => {
    const [home] = await start(t, 2);
    await connect(t, home, "/game-late");
    await home.node.drain();
    await shutDown(home);
    await until("the warning", () =>
      warnings.some((text) => /"\/game-late".* raise ROOMCAST_DRAIN_TIMEOUT/.test(text)),
    );
  });

  test("the last servers of a cluster do not warn", async (t) => {
    const servers = await start(t, 2);
    await Promise.all(servers.map((server, index) => connect(t, server, `/game-last-${index}`)));
    await Promise.all(servers.map(shutDown));
    await nextTurn();
    assert.deepEqual(
      warnings.filter((text) => text.includes("/game-last")),
      [],
    );
  });

  test("standbys leave half of maxNamespaces free, and the closing server warns", async (t) => {
    const [home, other] = await start(t, 2, { roomcast: { maxNamespaces: 4 } });
    const clients = [await connect(t, home, "/game-a"), await connect(t, home, "/game-b")];
    await shutDown(home);
    assert.equal(countAdapters([other]), 2);
    const lost = warnings.flatMap(
      (text) => /loses sessions of "(.*)".* no other server has accepted/.exec(text)?.[1] ?? [],
    );
    for (const { client } of clients) {
      await reconnect(client, other);
    }
    assert.equal(lost.length, 1);
    assert.deepEqual(
      clients.flatMap(({ client }) => (client.recovered ? [] : client.nsp)),
      lost,
    );
  });
});
