// With sharded Redis, a server with `alongside` stays subscribed to a room while it has a member or a recoverable session.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { createShardedAdapter } from "@socket.io/redis-adapter";
import { Server } from "socket.io";
import { alongside, createAdapter } from "../../dist/index.js";
import {
  startProxy,
  startServer,
  startUnlinked,
  untilLinked,
  untilSubscribed,
} from "./alongside-servers.mjs";
import { SECRET, startClient, startConnecting, until } from "../cluster.mjs";
import { KINDS, closing, node, redis } from "./old-adapters.mjs";

const OPTIONS = { skip: !redis && "redis-server", timeout: 250_000 };
const createSharded = KINDS["@socket.io/redis-adapter, sharded"];
const ROOMS = ["lobby", "x".repeat(20), 7, "half \ud800"];

/** A server whose clients join `ROOMS`. `channels` returns the rooms of the namespace `/chat` that it has subscribed to. */
async function start(subscriptionMode, { keepMissed = false, maxDisconnectionDuration }) {
  const [pub, sub] = [await node(), await node()];
  const own = createAdapter({ listen: "127.0.0.1:0", secret: SECRET, keepMissed });
  const http = createServer();
  const io = new Server(http, {
    adapter: alongside(own, createShardedAdapter(pub, sub, { subscriptionMode })),
    connectionStateRecovery: { maxDisconnectionDuration },
  });
  closing.push(() => io.close());
  const { adapter } = io.of("/chat").on("connection", (socket) => socket.join(ROOMS));
  await once(http.listen(0, "127.0.0.1"), "listening");
  const channels = async () => {
    // Redis has then processed all earlier commands of the subscriber.
    await sub.ping();
    const names = await pub.sendCommand(["PUBSUB", "SHARDCHANNELS", "socket.io#/chat#*#"]);
    return names
      .map((name) => name.split("#")[2])
      .filter((room) => room !== adapter.legacy.responder.uid)
      .sort();
  };
  return { io, adapter, channels, url: `http://127.0.0.1:${http.address().port}` };
}

/** Connects a client and cuts its connection. Returns its socket id. */
async function visit(server) {
  const { client, socket } = await startClient(server, "/chat");
  client.io.engine.close();
  await once(socket, "disconnect");
  return socket.id;
}

for (const mode of ["dynamic", "dynamic-private"]) {
  test(`${mode}: channels are unsubscribed when their client's session expires`, OPTIONS, async () => {
    const server = await start(mode, { maxDisconnectionDuration: 1 });
    await visit(server);
    await until("no channel is left", async () => {
      server.adapter.recovery.sessions.expire();
      return (await server.channels()).length === 0;
    });
  });

  for (const keepMissed of [false, true]) {
    test(
      `${mode}${keepMissed ? ", with keepMissed" : ""}: channels stay subscribed while a client can recover, until the namespace closes`,
      OPTIONS,
      async () => {
        const server = await start(mode, { keepMissed, maxDisconnectionDuration: 3_600_000 });
        const id = await visit(server);
        const expected = [
          ...ROOMS.map((room) => Buffer.from(String(room)).toString()),
          ...(mode === "dynamic-private" ? [id] : []),
        ];
        assert.deepEqual(await server.channels(), expected.sort());
        await server.adapter.close();
        assert.deepEqual(await server.channels(), []);
      },
    );
  }
}

/** Emits until a client receives the event, and then checks that the next one arrives exactly once. */
async function checkHears(target, client) {
  const got = [];
  client.on("heard", (what) => got.push(what));
  await until("the client hears the old server", () => (target.emit("heard", "first"), got.length > 0));
  ["once", "last"].forEach((what) => target.emit("heard", what));
  await until("the last event has arrived", () => got.includes("last"));
  assert.deepEqual(
    got.filter((what) => what !== "first"),
    ["once", "last"],
  );
}

test("a room that closes and immediately reopens keeps its channel", OPTIONS, async () => {
  const old = await startServer("old", await createSharded());
  const both = await startUnlinked("both", await createSharded());
  await untilSubscribed(old, [both]);
  for (let round = 0; round < 3; round++) {
    both.socket.leave("all");
    both.socket.join("all");
  }
  await both.adapter.legacy.responder.subClient.ping();
  await checkHears(old.io.to("all"), both.client);
});

test(
  "a namespace that reopens before Redis has confirmed the unsubscribe keeps its channels",
  OPTIONS,
  async () => {
    const proxy = await startProxy();
    const old = await startServer("old", await createSharded());
    const both = await startUnlinked(
      "both",
      await createSharded(proxy.port),
      {},
      { cleanupEmptyChildNamespaces: true },
    );
    const games = both.io.of(/^\/game-/).on("connection", (socket) => socket.join("all"));
    const connect = async () => {
      const client = startConnecting(`${both.url}/game-1`);
      closing.push(() => client.close());
      const [[socket]] = await Promise.all([once(games, "connection"), once(client, "connect")]);
      return { client, socket };
    };
    const first = await connect();
    const { legacy: last } = first.socket.nsp.adapter;
    await last.responder.subClient.ping();
    proxy.pause();
    closing.push(proxy.resume);
    first.socket.disconnect();
    await until("the namespace has unsubscribed", () => last.closing !== undefined);
    const { client } = await connect();
    proxy.resume();
    await last.closing;
    await checkHears(old.io.of("/game-1"), client);
    await checkHears(old.io.of("/game-1").to("all"), client);
  },
);

for (const isHandover of [false, true]) {
  test(
    `a session ${isHandover ? "is handed over" : "moves"} only when its new server has subscribed to its rooms`,
    OPTIONS,
    async () => {
      const old = await startServer("old", await createSharded());
      const [from, to] = await Promise.all(
        ["from", "to"].map(async (name) =>
          startUnlinked(name, await createSharded(), {}, { connectionStateRecovery: {} }),
        ),
      );
      await untilSubscribed(old, [from, to]);
      from.link(to);
      await untilLinked([from, to]);
      const steps = [];
      const { subClient } = to.adapter.legacy.responder;
      const { sSubscribe } = subClient;
      subClient.sSubscribe = (channel, ...rest) =>
        sSubscribe(channel, ...rest).then(() => channel.endsWith("#from#") && steps.push("subscribed"));
      // Bypasses the timeout, which a busy machine can reach.
      const { sharded } = to.adapter.legacy;
      const { subscribed } = sharded;
      let waiting;
      sharded.subscribed = () => (waiting = subscribed.call(sharded));
      const { whenHeld } = to.adapter;
      to.adapter.whenHeld = async () => {
        await Promise.all([whenHeld.call(to.adapter), waiting]);
        steps.push("held");
      };
      const { sessions } = to.adapter.recovery;
      const { unpack } = sessions;
      sessions.unpack = (...args) => (steps.push("taken"), unpack.apply(sessions, args));

      from.client.io.engine.close();
      await once(from.socket, "disconnect");
      if (isHandover) {
        await from.io.close();
      } else {
        from.client.io.uri = to.url;
        await Promise.all([once(from.client, "connect"), from.client.connect()]);
      }
      assert.deepEqual(steps, ["subscribed", "held", "taken"]);
    },
  );
}
