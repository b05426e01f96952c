// Servers that belong to both roomcast and an old cluster, running next to old servers with each official adapter.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { createAdapter as classic } from "@socket.io/redis-adapter";
import { Emitter } from "@socket.io/redis-emitter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { Node, alongside, createAdapter } from "../../dist/index.js";
import { SECRET, startConnecting, until } from "../cluster.mjs";
import { KINDS, closing, node, redis } from "./old-adapters.mjs";
import { Page, rejoinRooms } from "../support/page.mjs";

/** A server with one client. Both record the events that they receive. */
async function start(name, adapter, options) {
  const http = createServer();
  const io = new Server(http, { adapter, ...options });
  const heard = [];
  io.on("connection", (socket) => {
    if (!socket.recovered) {
      socket.join(["all", name]);
      socket.data.on = name;
    }
  });
  io.of(/^\/game-/).on("connection", (socket) => socket.join("all"));
  io.on("question", (what, ack) => {
    heard.push(what);
    ack?.(name);
  });
  http.listen(0, "127.0.0.1");
  await once(http, "listening");
  const url = `http://127.0.0.1:${http.address().port}`;
  const client = startConnecting(url);
  const game = startConnecting(`${url}/game-1`);
  const got = [];
  client.onAny((event, ...args) => {
    const ack = args.at(-1);
    got.push(event);
    if (typeof ack === "function") {
      ack(name);
    }
  });
  game.onAny((event) => got.push(`game ${event}`));
  await Promise.all([once(client, "connect"), once(game, "connect")]);
  closing.push(() => Promise.all([client.close(), game.close(), io.close()]));
  return { name, io, url, client, got, heard };
}

/** Waits until the lists have the expected lengths, then compares and empties them. An extra event fails this call or the next one. */
async function become(what, lists, expected) {
  await until(what, () => lists.every((list, index) => list.length >= expected[index].length));
  assert.deepEqual(
    lists.map((list) => list.splice(0).sort()),
    expected.map((list) => [...list].sort()),
    what,
  );
}

for (const [kind, createOld] of Object.entries(KINDS)) {
  for (const options of [{}, { connectionStateRecovery: {} }]) {
    const title = `${kind}${options.connectionStateRecovery ? ", with connection state recovery" : ""}: old and new servers act as one cluster`;
    test(title, { skip: !redis && "redis-server", timeout: 250_000 }, async () => {
      const old = [await start("old-1", await createOld()), await start("old-2", await createOld())];
      // The new servers have no seeds: they discover each other through the old cluster.
      const joined = async (name) =>
        start(
          name,
          alongside(createAdapter({ listen: "127.0.0.1:0", secret: SECRET }), await createOld()),
          options,
        );
      const first = await joined("new-1");
      const servers = [...old, first, await joined("new-2")];
      const names = servers.map(({ name }) => name);
      const counts = () =>
        Promise.all(
          servers
            .flatMap(({ io }) => [io.of("/"), io.of("/game-1")])
            .map(({ adapter }) => adapter.serverCount()),
        );
      await until("all know each other", async () => (await counts()).every((count) => count === 4));
      await until("the new servers are linked", () =>
        servers.slice(2).every(({ io }) => io.of("/").adapter.native.servers() === 2),
      );
      const clientsGet = (what, expected) =>
        become(
          what,
          servers.map(({ got }) => got),
          names.map(expected),
        );

      for (const { io, name } of servers) {
        io.emit("everybody", Buffer.from("x"));
        io.to("all").except(["old-2", "new-2"]).emit("some");
        io.to(["old-1", "new-1"]).emit("several rooms");
        io.local.emit("local");
        io.of("/game-1").emit("event");
        await clientsGet(`what ${name} emits`, (other) => [
          ...["everybody", "game event"],
          ...(other === name ? ["local"] : []),
          ...(other.endsWith("1") ? ["several rooms", "some"] : []),
        ]);
        assert.deepEqual((await io.timeout(10_000).emitWithAck("asked")).sort(), [...names].sort());
        const sockets = await io.in("all").fetchSockets();
        assert.deepEqual(sockets.map(({ data }) => data.on).sort(), [...names].sort());
        sockets.forEach((socket) => socket.emit("one"));
        const answers = await Promise.all(
          sockets.map((socket) => socket.timeout(10_000).emitWithAck("asked alone")),
        );
        assert.deepEqual(answers.sort(), [...names].sort());
        await clientsGet(`what ${name} emits to each socket`, () => ["asked", "asked alone", "one"]);

        io.serverSideEmit("question", "without an answer");
        assert.deepEqual(
          (await io.serverSideEmitWithAck("question", "with one")).sort(),
          names.filter((other) => other !== name).sort(),
        );
        const heard = ["without an answer", "with one"];
        await become(
          `what ${name} asks`,
          servers.map(({ heard }) => heard),
          names.map((other) => (other === name ? [] : heard)),
        );

        const isIn = (count) => async () => (await io.in("more").fetchSockets()).length === count;
        io.in("all").socketsJoin("more");
        await until("all have joined", isIn(4));
        io.in(["old-1", "new-1"]).socketsLeave("more");
        await until("two have left", isIn(2));
        io.socketsLeave("more");
        await until("all have left", isIn(0));
      }
      if (kind.startsWith("@socket.io/redis-adapter") && !kind.endsWith("sharded")) {
        new Emitter(await node()).to("all").emit("emitter");
        await clientsGet("what an emitter emits", () => ["emitter"]);
      }
      if (options.connectionStateRecovery) {
        // A client reconnects, first to the same server and then to another one.
        for (const { url } of [first, servers[3]]) {
          first.io.in("new-1").socketsJoin("alone");
          await until("it has joined", async () => (await old[0].io.in("alone").fetchSockets()).length === 1);
          first.client.io.engine.close();
          await until("it has gone", async () => (await old[0].io.in("new-1").fetchSockets()).length === 0);
          [old[0], first].forEach(({ io, name }) => io.to("alone").emit(name));
          old[0].io.of("/game-1").emit("end");
          await until("the messages are there", () => first.got.includes("game end"));
          first.client.io.uri = url;
          await Promise.all([once(first.client, "connect"), first.client.connect()]);
          assert.equal(first.client.recovered, true);
          await clientsGet("what was missed", (name) => [
            "game end",
            ...(name === "new-1" ? ["old-1", "new-1"] : []),
          ]);
        }
      }
      for (const [from, to] of [
        [old[0], servers[3]],
        [first, old[1]],
      ]) {
        from.io.in(to.name).disconnectSockets(true);
        await until(`${from.name} disconnects a client of ${to.name}`, () => !to.client.connected);
      }
      await clientsGet("nothing more", () => []);
      assert.deepEqual(
        servers.map(({ client }) => client.connected),
        [true, false, true, false],
      );
    });
  }
}

for (const kind of ["@socket.io/redis-adapter", "@socket.io/redis-adapter, sharded"]) {
  test(
    `${kind}: replay is incomplete if the gap contains a message from an old server`,
    { skip: !redis && "redis-server", timeout: 250_000 },
    async (t) => {
      const old = await start("old", await KINDS[kind]());
      const adapter = alongside(
        createAdapter({ listen: "127.0.0.1:0", secret: SECRET, keepMissed: true }),
        await KINDS[kind](),
      );
      const both = await start("both", adapter, { cleanupEmptyChildNamespaces: true });
      [both.io, both.io.of(/^\/tenant-/)].forEach((namespace) => namespace.on("connection", rejoinRooms));
      /** Emits on the old server, and waits until a marker sent after the message has reached the new server. */
      const emitOld = async (path, room) => {
        old.io.of(path).to(room).emit("said", "old");
        await until("the new server has heard it", () => (old.io.emit("end"), both.got.includes("end")));
        both.got.length = 0;
      };

      const page = await Page.open(t, both, ["lobby", "quiet"]);
      // Until the client has a position, its gap includes the subscription.
      await until("the rooms are live", () => page.live.has("quiet") && page.live.has("lobby"));
      await page.drop(both);
      await emitOld("/", "lobby");
      both.io.to("quiet").emit("said", "new");
      assert.deepEqual(await page.connect(both, ["lobby", "quiet"]), ["unkept", true]);
      assert.deepEqual(page.texts, ["new"]);

      const tenant = await Page.open(t, both, ["lobby"], { path: "/tenant-1" });
      await tenant.drop(both);
      await emitOld("/tenant-1", "lobby");
      assert.deepEqual(await tenant.connect(both, ["lobby"]), ["unkept"]);
      assert.equal(tenant.verdicts.get(null), "unkept");
    },
  );
}

test(
  "old servers get a broadcast before the writes to local clients",
  { skip: !redis && "redis-server", timeout: 250_000 },
  async () => {
    const old = await start("old", classic(await node(), await node()));
    const both = await start(
      "both",
      alongside(
        createAdapter({ listen: "127.0.0.1:0", secret: SECRET }),
        classic(await node(), await node()),
      ),
    );
    await until("they know each other", async () => (await both.io.of("/").adapter.serverCount()) === 2);
    const [socket] = both.io.of("/").sockets.values();
    socket.onAnyOutgoing((event) => event.startsWith("after") || both.io.emit(`after ${event}`));
    both.io.emit("plain");
    await until("the old server's client has both", () => old.got.length === 2);
    assert.deepEqual(old.got.splice(0), ["plain", "after plain"]);
    assert.deepEqual((await both.io.timeout(60_000).emitWithAck("asking")).sort(), ["both", "old"]);
    await until("the old server's client has both", () => old.got.length === 2);
    assert.deepEqual(old.got, ["asking", "after asking"]);
  },
);

test(
  "new servers report that they have not discovered each other",
  { skip: !redis && "redis-server", timeout: 250_000 },
  async () => {
    const warnings = [];
    process.on("warning", ({ message }) => warnings.push(message));
    for (const secret of [SECRET, "6e".repeat(32)]) {
      await start(
        secret,
        alongside(createAdapter({ listen: "127.0.0.1:0", secret }), classic(await node(), await node())),
      );
    }
    await until("there is a warning", () =>
      warnings.some((text) => text.includes("runs on 2 servers, but roomcast links this one to 0 others")),
    );
  },
);

test(
  "a new server without `alongside` is detected while old servers remain",
  { skip: !redis && "redis-server", timeout: 250_000 },
  async () => {
    const warnings = [];
    process.on("warning", ({ message }) => warnings.push(message));
    await start("old", classic(await node(), await node()));
    const both = await start(
      "both",
      alongside(
        createAdapter({ listen: "127.0.0.1:0", secret: SECRET }),
        classic(await node(), await node()),
      ),
    );
    await start(
      "new",
      createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [both.io.of("/").adapter.node.address] }),
    );
    await until("there is a warning", () =>
      warnings.some((text) => text.startsWith("servers on roomcast without `alongside`: 1.")),
    );
  },
);

test("invalid arguments to `alongside` throw an error that identifies the argument", () => {
  const shared = new Node({ listen: "127.0.0.1:0", secret: SECRET });
  closing.push(() => shared.drain());
  const own = () => createAdapter(shared);
  const client = createClient();
  const wrong = [
    [/two adapters/, () => alongside(own(), client)],
    [/two adapters/, () => alongside(createAdapter, classic(client, client))],
    [/first adapter/, () => alongside(classic(client, client), own())],
    [/second adapter .*official/, () => alongside(own(), classic)],
    [/second adapter .*undefined.*subClient/, () => alongside(own(), classic(client))],
  ];
  wrong.forEach(([message, make]) => assert.throws(() => new Server({ adapter: make() }), message));
});
