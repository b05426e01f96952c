// Plays random programs on three servers with the Redis adapter and on three with roomcast, and compares everything that they observe.
// `REDIS_SEED=7` plays one seed. The programs avoid the intended differences, which `docs/from-redis.md` lists and the last test shows.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { inspect } from "node:util";
import msgpack from "socket.io-msgpack-parser";
import { startRedisCluster, startRoomcastCluster } from "../differential/clusters.mjs";
import { Play } from "../differential/play.mjs";
import { DEFAULT_CLIENTS, programOf, programOfSizes } from "../differential/program.mjs";
import { seedsToPlay } from "../differential/seeds.mjs";
import {
  ENVELOPE_BYTES,
  THRESHOLDS,
  UPLOAD_BYTES,
  bufferOf,
  digest,
  textOf,
} from "../differential/sizes.mjs";
import { startRedis } from "../support/redis.mjs";

const SEEDS = seedsToPlay(process.env.REDIS_SEED);
/** Seven seeds in a row have the same settings, so the quick run starts only one pair of clusters. */
const SETTINGS = [{}, { parser: msgpack }, { keepMissed: true }];
const settingsOf = (seed) => Math.floor(seed / 7) % SETTINGS.length;

const redis = await startRedis();
const skip = !redis && "redis-server";
const pairs = [];
after(async () => {
  await Promise.all(pairs.flat().map((cluster) => cluster.close()));
  redis?.kill();
});

for (const seed of SEEDS) {
  test(`seed ${seed}`, { skip }, async (t) => {
    const settings = settingsOf(seed);
    const plays = await startPlays(t, settings, seed % 2 ? "/" : "/other");
    await compare(plays, programOf(seed, "parser" in SETTINGS[settings]));
  });
}

for (const settings of new Set(SEEDS.map(settingsOf))) {
  const [option = "no option"] = Object.keys(SETTINGS[settings]);
  test(`messages on both sides of each size threshold, with ${option}`, { skip }, async (t) => {
    await compare(await startPlays(t, settings, "/"), programOfSizes());
  });
}

test("a forwarded client has the same upload limit as a sticky one", { skip }, async (t) => {
  const plays = await startPlays(t, 0, "/");
  const upload = (payload) => Promise.all(plays.map((play) => play.upload(DEFAULT_CLIENTS[0], payload)));
  for (const payloadOf of [bufferOf, (bytes) => textOf(bytes - ENVELOPE_BYTES)]) {
    await Promise.all(plays.map((play) => play.connect()));
    const largest = payloadOf(UPLOAD_BYTES);
    assert.deepEqual(await upload(largest), [digest(largest), digest(largest)]);
    const reasons = ["transport error", "transport close"];
    assert.deepEqual(await upload(payloadOf(UPLOAD_BYTES + 1)), [reasons, reasons]);
  }
});

test("the list of size thresholds names existing code", () => {
  for (const entry of THRESHOLDS.flatMap(({ code }) => code)) {
    const [, file, name] = /^(\S+): (.+)$/.exec(entry);
    const source = readFileSync(new URL(`../../../${file}`, import.meta.url), "utf8");
    assert.ok(source.includes(name), `update "${entry}" in cluster-tests/vectors/sizes.json`);
  }
});

test("the intended differences", { skip }, async (t) => {
  const observe = async ({ namespaces: [own, ...others], sockets }) => {
    others.forEach((nsp) => nsp.once("void", (ack) => ack()));
    const binary = once(others[0], "binary");
    own.serverSideEmit("binary", Buffer.from([1]));
    own.socketsJoin("now");
    return {
      hasJoined: sockets[0].rooms.has("now"),
      binary: (await binary)[0],
      responses: await own.serverSideEmitWithAck("void"),
      ids: (await own.allSockets()).size,
    };
  };
  assert.deepEqual(await Promise.all((await startPlays(t, 0, "/")).map(observe)), [
    { hasJoined: false, binary: { type: "Buffer", data: [1] }, responses: [undefined, undefined], ids: 2 },
    { hasJoined: true, binary: Buffer.from([1]), responses: [null, null], ids: 5 },
  ]);
});

async function compare([expected, actual], program) {
  for (const step of program) {
    // With Redis, a command reaches the sender's own clients only after a round trip. roomcast gets the calls without a pause.
    for (const call of step.calls) {
      await expected.call(step.sender, call);
      await expected.settle(step.sender);
    }
    for (const call of step.calls) await actual.call(step.sender, call);
    // Settling would also send the broadcasts that were not routed.
    const isRouted = await actual.receives(expected.received);
    await actual.settle(step.sender);
    try {
      assert.deepEqual(actual.takeLog(), expected.takeLog());
      assert.ok(isRouted, "a broadcast arrived only with a later command");
    } catch (cause) {
      throw new Error(
        `the results differ for ${inspect(step, { depth: 6, breakLength: 300, compact: 6, maxStringLength: 40 })}`,
        { cause },
      );
    }
    await Promise.all([expected.connect(), actual.connect()]);
  }
  assert.ok(actual.received > 0);
}

/** Connects new clients to the Redis cluster and to the roomcast cluster with these settings. */
async function startPlays(t, settings, path) {
  pairs[settings] ??= await Promise.all([
    startRedisCluster(redis.port, `key-${settings}`, SETTINGS[settings]),
    startRoomcastCluster(SETTINGS[settings]),
  ]);
  const plays = pairs[settings].map((cluster) => new Play(cluster, path));
  t.after(() => plays.forEach((play) => play.close()));
  await Promise.all(plays.map((play) => play.connect()));
  return plays;
}
