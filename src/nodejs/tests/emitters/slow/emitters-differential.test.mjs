// Differential test: generated values go through Redis with an official adapter, and through roomcast's port for Redis emitters.
// Clients and servers must receive the same values on both paths.
//
// `ROOMCAST_SEED=7 node --test tests/emitters/slow/emitters-differential.test.mjs` tries other values.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, test } from "node:test";
import { createAdapter as redisAdapter } from "@socket.io/redis-adapter";
import { Emitter } from "@socket.io/redis-emitter";
import { createAdapter as streamsAdapter } from "@socket.io/redis-streams-adapter";
import notepack2 from "notepack.io";
import { createClient } from "redis";
import { Server } from "socket.io";
import * as msgpack from "socket.io-msgpack-parser";
import { startClient, startServer, until } from "../../cluster.mjs";
import { startDefaultClient } from "../../differential/default-client.mjs";
import { THRESHOLDS, digest, payloadsAround } from "../../differential/sizes.mjs";
import { startRedis, startWithRedisPort } from "../../support/redis.mjs";

const SEED = Number(process.env.ROOMCAST_SEED || 1);
const EVENTS = 400;
const PATIENT = { upgradeTimeout: 250_000 };

const redis = await startRedis();
after(() => redis?.kill());

/** Returns a function that generates the name and the arguments of an event. */
function generator(seed, isJson, hasMsgpackParser) {
  let state = seed;
  // mulberry32
  const random = () => {
    state = (state + 0x6d2b79f5) | 0;
    let bits = Math.imul(state ^ (state >>> 15), state | 1);
    bits ^= bits + Math.imul(bits ^ (bits >>> 7), bits | 61);
    return ((bits ^ (bits >>> 14)) >>> 0) / 2 ** 32;
  };
  const below = (end) => Math.floor(random() * end);
  const pick = (items) => items[below(items.length)];
  const bytes = (length) => Buffer.from(Array.from({ length }, () => below(256)));
  // The sizes at which MessagePack changes its format.
  const length = () => pick([0, 1, 2, 3, 8, 15, 16, 31, 32, 255, 256]);
  const pieces = [
    "a",
    "~",
    "7",
    " ",
    '"',
    "\\",
    "\n",
    "\0",
    "\x7f",
    "é",
    "\u2028",
    "\ufeff",
    "漢",
    "😀",
    "\\ud83d",
    "_placeholder",
  ];
  const text = () => Array.from({ length: length() }, () => pick(pieces)).join("");
  // A client accepts at most ten binary values per event.
  let binaries;
  const binary = (make) => (isJson || binaries-- <= 0 ? text() : make(new Uint8Array(bytes(length() || 1))));
  const scalars = [
    text,
    () => pick([null, undefined, true, false]),
    () =>
      pick([
        0,
        -0,
        NaN,
        Infinity,
        -Infinity,
        0.1 + 0.2,
        1e21,
        1e-7,
        Number.MIN_VALUE,
        Number.MAX_SAFE_INTEGER,
        Number.MIN_SAFE_INTEGER,
      ]),
    () => pick([1, -1]) * 2 ** below(64) + below(3) - 1,
    () => below(1000) / 7.3,
    () => bytes(8).readDoubleBE(),
    () => new Date(pick([1, -1]) * pick([0, 1000 * below(2 ** 32), below(2 ** 44), below(8.64e15), 8.64e15])),
    () => binary(pick([(view) => Buffer.from(view), (view) => view, (view) => view.buffer])),
    () => ({ toJSON: () => "converted" }),
    () => ({ "~": "AAAAAAAA.1" }),
  ];
  const value = (depth) => {
    const items = () =>
      Array.from({ length: depth > 2 ? pick([0, 3, 16]) : below(4) }, () => value(depth - 1));
    const containers = [
      items,
      () => Object.fromEntries(items().map((item) => [pick([text, () => below(9)])(), item])),
    ];
    const made = pick(depth > 0 && random() < 0.6 ? containers : scalars)();
    // socket.io-msgpack-parser truncates integers to 64 bits, and roomcast does not.
    return hasMsgpackParser && typeof made === "number" && Math.abs(made) > 2 ** 62 ? 1 / made : made;
  };
  const nested = (depth) =>
    depth === 0 ? text() : pick([(inner) => [inner], (inner) => ({ inner })])(nested(depth - 1));
  return () => {
    binaries = 10;
    const args = random() < 0.05 ? [nested(below(500))] : Array.from({ length: below(4) }, () => value(3));
    return [pick(["said", "said", "said", "", "é😀", 7, -1, 1.5]), ...args];
  };
}

/** A client in Node.js has two types for binary data, where a browser has one. */
function withBuffers(value) {
  if (value instanceof ArrayBuffer) return Buffer.from(value);
  if (Array.isArray(value)) return value.map(withBuffers);
  return value?.constructor === Object
    ? Object.fromEntries(Object.entries(value).map(([key, item]) => [key, withBuffers(item)]))
    : value;
}

/** Starts a server with an official adapter. */
async function startOfficial(t, options, isStream) {
  const url = `redis://127.0.0.1:${redis.port}`;
  const [pub, sub] = [await createClient({ url }).connect(), await createClient({ url }).connect()];
  const http = createServer().listen(0, "127.0.0.1");
  const io = new Server(http, {
    ...options,
    ...PATIENT,
    adapter: isStream ? streamsAdapter(pub) : redisAdapter(pub, sub),
  });
  t.after(async () => {
    await io.close();
    await Promise.all([pub.close(), sub.close()]);
  });
  await once(http, "listening");
  return { io, url: `http://127.0.0.1:${http.address().port}`, redisUrl: url };
}

/** Adds the same stream entries as `@socket.io/redis-streams-emitter` does for data without binary values. */
function streamsEmitter(client) {
  const add = (type, data) =>
    client.xAdd("socket.io", "*", { uid: "emitter", nsp: "/", type, data: JSON.stringify(data) });
  return {
    emit: (...data) =>
      add("3", { packet: { type: 2, data, nsp: "/" }, opts: { rooms: [], except: [], flags: {} } }),
  };
}

const EMITTERS = {
  "@socket.io/redis-emitter": (client) => new Emitter(client),
  "@socket.io/redis-emitter with the codec of version 4": (client) =>
    new Emitter(client, { parser: notepack2 }),
  "a stream": streamsEmitter,
};

for (const [name, createEmitter] of Object.entries(EMITTERS)) {
  for (const options of [{}, { parser: msgpack }]) {
    const title = `events of ${name} arrive as through Redis, with ${options.parser ? "MessagePack" : "the default parser"}`;
    test(title, { skip: !redis && "redis-server", timeout: 250_000 }, async (t) => {
      const isStream = createEmitter === streamsEmitter;
      const own = await startWithRedisPort({ ...options, ...PATIENT });
      t.after(() => own.io.close());
      const relay = await startServer([own.node.address], options);
      t.after(() => relay.io.close());
      await until("the servers know each other", () =>
        [own, relay].every(({ node }) => node.members().filter(({ state }) => state === "live").length === 2),
      );
      const results = [];
      for (const server of [await startOfficial(t, options, isStream), own]) {
        const clients = [
          await startClient(server, "/", options),
          await startDefaultClient(server, server === own ? relay : server, "/", options),
        ].map(({ client }) => client);
        t.after(() => clients.forEach((client) => client.disconnect()));
        const publisher = await createClient({ url: server.redisUrl, socket: { reconnectStrategy: false } })
          .on("error", () => {})
          .connect();
        const emitter = createEmitter(publisher);
        const atClients = clients.map(() => []);
        const atServer = [];
        let hasSubscribed = false;
        clients.forEach((client, index) =>
          client.onAny((...event) => {
            if (event[0] === "probe") hasSubscribed = true;
            else atClients[index].push(event[0] === "sized" ? event.slice(1).map(digest) : event);
          }),
        );
        await until(
          "the adapter has subscribed",
          async () => hasSubscribed || void (await emitter.emit("probe")),
        );
        const events = Array.from({ length: EVENTS }, generator(SEED, isStream, !!options.parser));
        new Set(events.map(([name]) => name)).forEach((name) =>
          server.io.on(name, (...args) => atServer.push([name, ...args])),
        );
        const forServers = isStream ? [] : events;
        events.forEach((event) => emitter.emit(...event));
        forServers.forEach((event) => emitter.serverSideEmit(...event));
        let sent = EVENTS;
        const isConnected = () => clients.every(({ connected }) => connected);
        const hasAll = () =>
          atClients.every(({ length }) => length === sent) && atServer.length === forServers.length;
        for (const threshold of THRESHOLDS) {
          const payloads = payloadsAround(threshold).filter(
            (payload) => !isStream || typeof payload === "string",
          );
          payloads.forEach((payload) => emitter.emit("sized", payload));
          sent += payloads.length;
          // All at once would come close to the limit of Redis for a subscriber's backlog.
          await until("all have arrived", () => !isConnected() || hasAll());
          assert.ok(isConnected());
        }
        await publisher.close();
        // In a server event, roomcast restores a `Buffer`, whereas the official adapter delivers its JSON form.
        results.push([...withBuffers(atClients.flat()), ...JSON.parse(JSON.stringify(atServer))]);
      }
      results[0].forEach((expected, index) =>
        assert.deepEqual(results[1][index], expected, `event ${index} of seed ${SEED}`),
      );
    });
  }
}
