// Plays random programs with `batchWrites` on and off, and compares the packets of each client and what its listeners on the server saw.
// `BATCH_SEED=7` plays one seed. Volatile messages depend on timing, so they are in `batches.test.mjs`.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import msgpack from "socket.io-msgpack-parser";
import { REPLAY_AUTH, countPaths, deliverRemote, nextTick, readTogether, streamOf } from "../batches.mjs";
import { startClient, startCluster, until } from "../../cluster.mjs";
import { startDefaultClient, webSocketTo } from "../../differential/default-client.mjs";
import { seedsToPlay } from "../../differential/seeds.mjs";
import {
  SMALL_THRESHOLDS,
  THRESHOLDS,
  digest,
  isSizedText,
  payloadsAround,
} from "../../differential/sizes.mjs";
import { FRAMEWORKS, needsFrameworks } from "../../frameworks/application.mjs";

const SEEDS = seedsToPlay(process.env.BATCH_SEED);
const STEPS = 250;
const CLIENTS = 8;
/** So many of them start with long-polling. */
const POLLING = 2;
/** So many further clients have the default transports, and their WebSockets on another server. */
const FORWARDED = 2;
const ROOMS = ["a", "a", "a", "b", "c"];
/** Just below the limits of a short frame header, a joined message and a batched message. */
const LENGTHS = [0, 0, 0, 0, 70, 70, 70, 960, 960, 10_180];
const [DISCONNECT, EVENT] = [1, 2];

/** The slow run plays half of the seeds again with one of these. Their number shares no factor with the periods of the other options. */
const TOOLS = [
  { perMessageDeflate: true },
  { admin: "production" },
  { perMessageDeflate: { threshold: 900 }, admin: "production" },
  { admin: "development" },
  { perMessageDeflate: { threshold: 100, serverNoContextTakeover: true } },
];

for (const seed of SEEDS) {
  test(`seed ${seed}`, { timeout: 200_000 }, (t) => compare(t, seed, {}));
  if (process.env.ROOMCAST_SLOW === "1" && seed % 20 < 10) {
    const tools = TOOLS[seed % TOOLS.length];
    test(`seed ${seed} with ${JSON.stringify(tools)}`, { timeout: 200_000, ...needsFrameworks }, (t) =>
      compare(t, seed, tools),
    );
  }
}

async function compare(t, seed, tools) {
  const [on, off] = await Promise.all([play(t, seed, true, tools), play(t, seed, false, tools)]);
  on.logs.forEach((log, index) => assert.deepEqual(log, off.logs[index]));
  assert.ok(on.paths.batched > 0 && on.paths.single > 0, "both paths are taken");
  assert.deepEqual(off.paths, { batched: 0, single: on.paths.batched + on.paths.single });
}

async function play(t, seed, batchWrites, { perMessageDeflate, admin }) {
  let draws = 0;
  const below = (limit) => createHash("sha256").update(`${seed} ${draws++}`).digest().readUInt32LE() % limit;
  const pick = (values) => values[below(values.length)];
  const parser = seed % 3 === 0 ? { parser: msgpack } : {};
  const recovery = seed % 4 >= 2 ? { connectionStateRecovery: {} } : {};
  const [server, relay] = await startCluster(2, {
    upgradeTimeout: 200_000,
    perMessageDeflate,
    ...parser,
    ...recovery,
    roomcast: { batchWrites, keepMissed: seed % 2 === 0 },
  });
  const { io } = server;
  if (admin) {
    createRequire(join(FRAMEWORKS, "package.json"))("@socket.io/admin-ui").instrument(io, {
      auth: false,
      mode: admin,
    });
    // Its timer outlives the server.
    t.after(() => (io.of("/admin").emit = () => true));
  }
  const peers = [];
  t.after(() => {
    peers.forEach(({ client }) => client.io.engine.close());
    return Promise.all([io.close(), relay.io.close()]);
  });
  while (peers.length < CLIENTS) {
    const transports = peers.length < POLLING ? ["polling", "websocket"] : ["websocket"];
    const route = peers.length === POLLING - 1 ? webSocketTo(relay) : {};
    peers.push(
      await connect(server, {
        ...parser,
        ...route,
        transports,
        upgrade: false,
        ...(peers.length === CLIENTS - 1 && { perMessageDeflate: false }),
        auth: pick([{}, REPLAY_AUTH]),
      }),
    );
  }
  while (peers.length < CLIENTS + FORWARDED) {
    peers.push(await connect(server, { ...parser, auth: peers.length % 2 ? REPLAY_AUTH : {} }, relay));
  }
  const paths = countPaths(server);
  const polling = peers.slice(0, POLLING);
  const webSockets = peers.slice(POLLING);
  const direct = peers.slice(POLLING, CLIENTS);
  const stalled = [];
  const anySocket = (peer = pick(peers)) => peer.sockets[below(5) === 0 ? 1 : 0];
  let number = 0;
  const event = (length = pick(LENGTHS)) => {
    const binary = below(6) === 0 ? [Buffer.alloc(pick([0, 125, 126]), number)] : [];
    return ["said", number++, pick(["x", "é", "😀"]).padEnd(length + below(60), "y"), ...binary];
  };
  const selection = (socket = anySocket(), { nsp } = socket, room = pick(ROOMS)) =>
    pick([
      nsp,
      nsp.to(room),
      nsp.to(room).compress(false),
      socket.to(room),
      socket.broadcast,
      nsp.to([room, "b", socket.id]),
      nsp.to(room).except("c"),
      nsp.local.to(room),
    ]);
  const burst = (target) => Array.from({ length: 45 }, () => target.emit(...event(850)));
  const remoteBurst = () => {
    const usual = { nsp: io.sockets, rooms: pick([["a"], ["a"], []]) };
    const deviation = () =>
      pick([
        { nsp: anySocket().nsp },
        { rooms: ["b"] },
        { rooms: ["a", "c"] },
        { except: [anySocket().id] },
        { event: event() },
      ]);
    readTogether(
      Array.from({ length: pick([5, 60]) }, () => ({
        ...usual,
        event: event(850),
        ...(below(12) === 0 && deviation()),
      })),
    );
  };
  const common = [
    ...Array(6).fill(() => selection().emit(...event())),
    ...Array(2).fill(() => deliverRemote(anySocket().nsp, [pick(ROOMS)], event())),
    () => anySocket().emit(...event()),
    () => anySocket().join(pick(ROOMS)),
    () => anySocket().leave(pick(ROOMS)),
    () => {
      // The size of the room may stay the same.
      anySocket().leave("a");
      anySocket().join("a");
    },
    nextTick,
    nextTick,
  ];
  const rare = [
    ...Array(4).fill(() => nextTurn()),
    () => below(3) === 0 && burst(selection()),
    remoteBurst,
    () =>
      selection()
        .local.timeout(1)
        .emit(...event(), () => {}),
    () => polling.pop()?.client.io.engine._probe("websocket"),
    () => {
      stalled.push(streamOf(anySocket(pick(direct))));
      stalled.at(-1).cork();
    },
    () => stalled.shift()?.uncork(),
    () => below(3) === 0 && anySocket(pick(webSockets)).disconnect(below(2) === 0),
    (peer = pick(peers)) => {
      const [socket, other, args] = [anySocket(peer), anySocket(), event()];
      const reactions = [
        pick([
          () => other.leave("a"),
          () => other.join("a"),
          () => other.emit(...args),
          () => io.to("a").emit(...args),
        ]),
      ];
      socket.onAnyOutgoing((_, said) => {
        peer.log.outgoing.push(typeof said === "number" ? said : null);
        reactions.pop()?.();
      });
    },
    ({ sockets: [{ conn }], log } = pick(peers)) => {
      const observe = ({ data }) => {
        if (String(data).includes("said") && ++log.created % 5 === 0) conn.off("packetCreate", observe);
      };
      conn.on("packetCreate", observe);
    },
  ];

  burst(io.to("a"));
  // Messages that are read together skip the visit only if every member takes batches.
  polling.forEach(({ sockets }) => sockets[0].leave("a"));
  remoteBurst();
  remoteBurst();
  polling.forEach(({ sockets }) => below(2) === 0 && sockets[0].join("a"));
  for (const [index, threshold] of THRESHOLDS.entries()) {
    const isSmall = SMALL_THRESHOLDS.includes(threshold);
    // Three seeds in a row share the large ones, which go to one direct and one forwarded client.
    if (!isSmall && index % 3 !== seed % 3) continue;
    const rooms = isSmall ? [] : [direct[0], peers[CLIENTS]].map(({ sockets }) => sockets[0].id);
    for (const payload of payloadsAround(threshold)) {
      io.to(rooms).emit(...event(0));
      io.to(rooms).emit("sized", payload);
      if (isSmall) deliverRemote(io.sockets, rooms, ["sized", payload]);
    }
  }
  // The steps begin with idle connections.
  io.emit("idle");
  await Promise.all(peers.map((peer) => until("the sized messages have arrived", () => peer.isIdle)));
  for (let step = 0; step < STEPS; step++) {
    const result = pick(below(5) === 0 ? rare : common)();
    if (result instanceof Promise) await result;
  }
  stalled.forEach((stream) => stream.uncork());
  const sockets = peers.flatMap((peer) => peer.sockets).filter(({ connected }) => connected);
  sockets.forEach((socket) => socket.offAnyOutgoing().emit("end"));
  await until("all packets have arrived", () =>
    peers.every(({ ended, client }) => ended.size === 2 || client.io.engine.readyState === "closed"),
  );
  return { logs: peers.map(({ log }) => log), paths };
}

/** A client with a socket in each of two namespaces. With `relay`, it is a default client that this server forwards. */
async function connect(server, options, relay) {
  const { client, socket } = await (relay
    ? startDefaultClient(server, relay, "/", options)
    : startClient(server, "/", options));
  const [[second]] = await Promise.all([
    once(server.io.of("/second"), "connection"),
    once(client.io.socket("/second", options), "connect"),
  ]);
  const peer = {
    client,
    sockets: [socket, second],
    isIdle: false,
    ended: new Set(),
    log: { packets: [], outgoing: [], created: 0 },
  };
  peer.sockets.forEach((socket) => socket.join(["a", "b"]));
  client.io.on("packet", ({ type, nsp, id, data }) => {
    peer.isIdle ||= type === EVENT && data.includes("idle");
    if (type === DISCONNECT || data[0] === "end") {
      peer.ended.add(nsp);
    }
    // The engine sends replay controls in its own time. A client that is disconnected from all namespaces stops reading.
    const isControl = type === EVENT && data[0] === "~rc" && typeof data[1] !== "string";
    if (!isControl && peer.ended.size < 2) {
      peer.log.packets.push(JSON.stringify([type, nsp, id, data?.map(comparable)]));
    }
  });
  return peer;
}

/** Offsets contain the random name of their server, and a time. */
function comparable(value) {
  if (isSizedText(value)) return digest(value);
  if (typeof value === "string")
    return /^(said|sized|idle|end|~rc|(x|é|😀)y*)$/u.test(value)
      ? `${value.slice(0, 4)} ${value.length}`
      : "offset";
  return typeof value === "object" && value !== null ? digest(value) : value;
}
