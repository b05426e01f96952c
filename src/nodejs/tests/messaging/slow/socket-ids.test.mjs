// A socket id selects the same client in every operation, from every source, on every kind of server.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Emitter as RedisEmitter } from "@socket.io/redis-emitter";
import { Redis } from "ioredis";
import { Emitter } from "../../../dist/index.js";
import { CHAT, startChat } from "../../support/chat.mjs";
import { SECRET, startClient, startCluster, startConnecting, startServer, until } from "../../cluster.mjs";
import { startWithRedisPort } from "../../support/redis.mjs";

const VECTORS = JSON.parse(
  readFileSync(new URL("../../../../../cluster-tests/vectors/command.json", import.meta.url), "utf8"),
);
const SELECTIONS = VECTORS.selections.map(({ rooms, except, selected }) => [rooms, except, selected]);
const COMMANDS = ["emit", "join", "leave", "disconnect"];

const through =
  (io) =>
  async ({ op, rooms, except, name }) => {
    const selection = io.to(rooms).except(except);
    const operations = {
      emit: () => selection.emit(name),
      join: () => selection.socketsJoin(name),
      leave: () => selection.socketsLeave(name),
      disconnect: () => selection.disconnectSockets(),
      fetch: async () => (await selection.timeout(60_000).fetchSockets()).map(({ id }) => id),
      ask: () => selection.timeout(60_000).emitWithAck(name),
    };
    return operations[op]();
  };

const post =
  (status) =>
  async ({ op, rooms, except, name }) => {
    const action = {
      emit: { event: name },
      join: { join: [name] },
      leave: { leave: [name] },
      disconnect: { disconnect: true },
    }[op];
    const headers = { authorization: "Bearer change-me", "content-type": "application/json" };
    const body = JSON.stringify({ ...(rooms.length > 0 && { rooms }), except, ...action });
    const response = await fetch(`http://${status}/emit`, { method: "POST", headers, body });
    assert.ok(response.ok, await response.text());
  };

async function connect(url, rooms) {
  const client = startConnecting(url, { auth: { rooms } });
  client.got = [];
  client.onAny((name, ...args) => (name === "ask" ? args.at(-1)(client.id) : client.got.push(name)));
  await once(client, "connect");
  return client;
}

/** Runs all operations with one selection, and returns whom each has reached. */
async function reached(send, ops, url, [rooms, except]) {
  const clients = {
    a: await connect(url, ["pair", "left"]),
    b: await connect(url, ["pair", "left"]),
    c: await connect(url, ["left"]),
  };
  const who = (test) =>
    Object.keys(clients)
      .filter((name) => test(clients[name]))
      .join("");
  const resolve = (names) => names.map((name) => clients[name]?.id ?? name);
  const run = (op, name) =>
    send({
      op,
      name,
      rooms: resolve(rooms),
      except: [...resolve(except), ...(rooms.length > 0 ? [] : ["control"])],
    });
  const result = {};
  // The last messages of one selection may still be under way when the clients of the next one connect.
  const end = `end ${clients.a.id}`;
  const all = resolve(["a", "b", "c"]);
  for (const op of ops.filter((op) => !COMMANDS.includes(op))) {
    const ids = (await run(op, "ask")).map((id) => id.slice(0, 16));
    result[op] = who(({ id }) => ids.includes(id.slice(0, 16)));
  }
  await run("emit", "said");
  await run("join", "joined");
  await run("leave", "left");
  for (const name of ["joined", "left"]) await send({ op: "emit", name, rooms: [name], except: [] });
  await run("disconnect", "");
  await send({ op: "emit", name: end, rooms: [], except: ["control"] });
  await until(
    "all is done",
    () => who((client) => client.disconnected || client.got.includes(end)) === "abc",
  );
  result.emit = who(({ got }) => got.filter((name) => name === "said").length === 1);
  result.join = who(({ got }) => got.includes("joined"));
  result.leave = who(({ got }) => !got.includes("left"));
  result.disconnect = who(({ disconnected }) => disconnected);
  await send({ op: "disconnect", name: "", rooms: all, except: [] });
  await until("all have gone", () => who(({ connected }) => connected) === "");
  return result;
}

test("socket ids", { skip: !CHAT && "CHAT is not set", timeout: 400_000 }, async (t) => {
  const source = await startWithRedisPort();
  const seeds = [source.node.address];
  const target = await startServer(seeds);
  target.io.on("connection", (socket) => socket.join(socket.handshake.auth.rooms));
  const redis = new Redis(source.redisUrl);
  const emitter = new Emitter({ listen: "127.0.0.1:0", seeds, secret: SECRET });
  t.after(() => Promise.all([redis.disconnect(), emitter.close(), source.io.close(), target.io.close()]));
  const startRust = () =>
    startChat(
      t,
      { ROOMCAST_SEEDS: seeds[0], ROOMCAST_EMIT_TOKEN: "change-me" },
      CHAT.replace(/chat(?=[.\w]*$)/, "selects"),
    );
  const rust = [await startRust(), await startRust()];
  const control = await connect(rust[0].url, ["control"]);
  await until("a Rust server warns of large uploads", () =>
    rust[0].log.some((line) => /max_payload.*ROOMCAST_MAX_FRAME_BYTES/.test(line)),
  );

  const sources = {
    "a Node.js server": [through(source.io), "fetch", "ask"],
    "the Node.js server that has clients": [through(target.io), "fetch", "ask"],
    "a Rust server": [(order) => control.emitWithAck("adapter", order), "fetch", "ask"],
    "the native API": [(order) => control.emitWithAck("native", order), "fetch"],
    "an emitter": [through(emitter)],
    "a Redis emitter": [through(new RedisEmitter(redis))],
    "POST /emit": [post(rust[0].status)],
  };
  const targets = {
    "Node.js": target.url,
    "the first Rust server": rust[0].url,
    "another Rust server": rust[1].url,
  };
  for (const [from, [send, ...queries]] of Object.entries(sources)) {
    for (const [to, url] of Object.entries(targets)) {
      await t.test(`from ${from} to ${to}`, async () => {
        const ops = [...COMMANDS, ...queries];
        for (const selection of SELECTIONS) {
          const expected = Object.fromEntries(ops.map((op) => [op, selection[2]]));
          assert.deepEqual([selection, await reached(send, ops, url, selection)], [selection, expected]);
        }
      });
    }
  }
});

test("a custom id does not select a client whose id begins with it", { timeout: 120_000 }, async (t) => {
  const servers = await startCluster(2);
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  servers[0].io.use((socket, next) => next(void (socket.id = "acme-corp-user-12345")));
  await startClient(servers[0]);
  for (const { io } of servers) {
    assert.deepEqual(await io.in("acme-corp-user-1").fetchSockets(), []);
  }
});
