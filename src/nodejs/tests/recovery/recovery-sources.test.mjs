// With connection state recovery, a client that moves between servers gets each message once, also if no Node.js server has emitted it.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Emitter as RedisEmitter } from "@socket.io/redis-emitter";
import { Redis } from "ioredis";
import { Emitter } from "../../dist/index.js";
import { EmitterOffsets } from "../../dist/recovery/emitter-offsets.js";
import { SECRET, listen, startClient, startConnecting, startServer, until } from "../cluster.mjs";
import { startWithRedisPort } from "../support/redis.mjs";

const { CHAT } = process.env;
const CLI = fileURLToPath(new URL("../../dist/cli.js", import.meta.url));

/** Each starts a source, and returns a function that emits the event "message" with its argument to the room "lobby". */
const SOURCES = {
  "POST /emit"({ node }) {
    const url = `http://${node.serveStatus("127.0.0.1:0")}/emit`;
    const headers = { authorization: "Bearer change-me", "content-type": "application/json" };
    return (data) =>
      fetch(url, {
        method: "POST",
        headers,
        body: JSON.stringify({ rooms: ["lobby"], event: "message", data }),
      });
  },
  "the Redis port"({ redisUrl }, t) {
    const redis = new Redis(redisUrl);
    t.after(() => redis.disconnect());
    return (data) => new RedisEmitter(redis).to("lobby").emit("message", data);
  },
  "a Node.js emitter"({ node }, t) {
    const emitter = new Emitter({
      listen: "127.0.0.1:0",
      seeds: [node.address],
      secret: SECRET,
      keepMissed: node.options.keepMissed,
    });
    t.after(() => emitter.close());
    return (data) => emitter.to("lobby").emit("message", data);
  },
  "the command line, which is a Rust emitter"({ node }) {
    const args = [
      CLI,
      "emit",
      "--room",
      "lobby",
      ...(node.options.keepMissed ? ["--keep-missed"] : []),
      "message",
    ];
    return (data) =>
      promisify(execFile)(process.execPath, [...args, JSON.stringify(data)], {
        env: environment(node),
        timeout: 60_000,
      });
  },
  async "a Rust server"({ node }, t) {
    const env = { ...environment(node), ROOMCAST_HTTP: "127.0.0.1:0", ROOMCAST_ADMIN: "127.0.0.1:0" };
    const chat = spawn(CHAT, ["--node"], { stdio: ["ignore", "pipe", "ignore"], env });
    t.after(() => chat.kill());
    const [line] = await once(createInterface(chat.stdout), "line");
    const client = startConnecting(`http://${/http=(\S+)/.exec(line)[1]}`);
    await client.emitWithAck("join", "lobby");
    await until("it is ready", async () => (await fetch(`http://${/admin=(\S+)/.exec(line)[1]}/readyz`)).ok);
    return (data) => client.emitWithAck("message", { room: "lobby", ...data });
  },
};

for (const keepMissed of [false, true]) {
  describe(`with keepMissed: ${keepMissed}`, { timeout: 250_000 }, () => {
    for (const [name, startSource] of Object.entries(SOURCES)) {
      test(
        `messages from ${name} arrive once`,
        { skip: name === "a Rust server" && !CHAT && "CHAT is not set" },
        async (t) => {
          const options = { connectionStateRecovery: {}, roomcast: { keepMissed } };
          const first = await startWithRedisPort(options);
          const second = await startServer([first.node.address], options);
          const servers = [first, second];
          await until("the servers are linked", () =>
            servers.every(({ node }) => node.members().length === 2 && !node.whyNotReady()),
          );
          const [moves, stays] = await Promise.all(servers.map((server) => startClient(server)));
          [moves, stays].forEach(({ socket }) => socket.join("lobby"));
          const got = listen(moves.client, "message");
          const witnessed = listen(stays.client, "message");
          const emit = await startSource(first, t);
          t.after(() => Promise.all(servers.map(({ io }) => io.close())));

          await emit({ text: "before" });
          await until("both clients have it", () => got.length === 1 && witnessed.length === 1);
          // Duplicates need a move within milliseconds of a message. Their cause shows at any speed.
          assert.equal(got[0].at(-1), witnessed[0].at(-1), "the offset is the same on both servers");
          moves.client.io.engine.close();
          await until("the client has gone", () => moves.socket.disconnected);
          await emit({ text: "missed" });
          await until("the second server has it", () => witnessed.length === 2);
          moves.client.io.uri = second.url;
          await once(moves.client.connect(), "connect");
          second.io.to("lobby").emit("message", { text: "after" });
          await until("the last has arrived", () => got.at(-1)[0].text === "after");
          assert.deepEqual(
            got.map(([{ text }]) => text),
            ["before", "missed", "after"],
          );
        },
      );
    }
  });
}

test(
  "a message that an emitter sends again reaches no client that has it from an earlier server",
  { timeout: 120_000 },
  async (t) => {
    const options = { connectionStateRecovery: {} };
    const first = await startServer([], options);
    const { client, socket } = await startClient(first);
    const got = listen(client, "message");
    const emitter = new Emitter({ listen: "127.0.0.1:0", seeds: [first.node.address], secret: SECRET });
    t.after(() => emitter.close());
    emitter.emit("message", "once");
    await emitter.flush();
    await until("the client has it", () => got.length === 1);
    let server = first;
    for (const isHandedOver of [false, true]) {
      const previous = server;
      const next = (server = await startServer([previous.node.address], options));
      t.after(() => next.io.close());
      await until("the servers are linked", async () => (await next.io.fetchSockets()).length === 1);
      client.io.engine.close();
      await until("the client has gone", () => previous.io.of("/").sockets.size === 0);
      if (isHandedOver) await previous.io.close();
      client.io.uri = next.url;
      await once(client.connect(), "connect");
      if (!isHandedOver) await previous.io.close();
    }
    assert.equal(client.id, socket.id);
    await until(
      "the move has settled",
      () => server.io.of("/").adapter.recovery.sessions.broughtBy(client.id).length === 0,
    );
    // The same offset as before, as after a pause that came ahead of the acknowledgement.
    emitter.node.lastOffset = 0;
    emitter.emit("message", "once");
    emitter.emit("message", "next");
    await until("the last has arrived", () => got.at(-1)[0] === "next");
    assert.deepEqual(
      got.map(([text]) => text),
      ["once", "next"],
    );
  },
);

test("beyond the limit, the least recent emitter is forgotten", () => {
  const offsets = new EmitterOffsets(2, [
    "1@a",
    "1@b",
    "2@a",
    "my6bq9rc00@server",
    "my6bq9rc00@engine-1-1",
    "1@a",
  ]);
  assert.deepEqual(offsets.toArray(), ["2@a", "my6bq9rc00@engine-1-1"]);
});

function environment({ address }) {
  return { ...process.env, ROOMCAST_SECRET: SECRET, ROOMCAST_LISTEN: "127.0.0.1:0", ROOMCAST_SEEDS: address };
}
