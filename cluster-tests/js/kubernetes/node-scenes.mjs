// The scenes on three worker nodes, in the form of those in `scenes.mjs`. With `flushes`, the authors flush.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { keepUp } from "../../../src/nodejs/dist/client.js";
import { EmitterPod } from "./emitter-pod.mjs";
import { check, untilHealthy } from "./health.mjs";
import { blockUdp, cutOff, powerOff, powerOn, reconnect, untilUnreachable } from "./nodes.mjs";
import { CRASH, POSITION_MS, SILENCE_MS, busiest, seconds } from "./scenes.mjs";
import { NODES, until } from "./site.mjs";

/**
 * @typedef {import("./site.mjs").Site} Site
 * @typedef {import("./audience.mjs").Audience} Audience
 * @typedef {{ metadata: { name: string }, spec: { nodeName: string }, status: Record<string, any> }} Pod
 * @typedef {{ round: number, audience: Audience, judgeSoFar: (stage: string) => Promise<void> }} Options
 */

const PODS_PER_NODE = 2;
/** The examples that have an event with a flush. */
const FLUSHING = ["nodejs", "python"];
/** How long new pods wait if they reach only each other, in milliseconds. */
const ISLAND_MS = 30_000;
/** How long a bad release stays deployed, in milliseconds. */
const CRASH_LOOP_MS = 120_000;
/** Its pods crash when the clock reaches a multiple of this, in milliseconds. */
const CRASH_PERIOD_MS = 5000;
/** Clients disconnect this long before each such time, so that they are away during a crash, in milliseconds. */
const AWAY_MS = 300;
const BAD_RELEASE = [...CRASH, /this release cannot start/];
const PARTITION = [
  ...CRASH,
  /replays can be incomplete/,
  /messages from another server were lost/,
  /it is fenced, because/,
  /is no longer fenced/,
];
const ISLAND = [/not ready: other servers may run, but none answers/, /firewall/];

export const NODE_SCENES = {
  "from-release": { isOrderly: true, play: updateFromRelease },
  drain: { isOrderly: true, play: drain },
  "short-notice": { isOrderly: true, play: giveShortNotice },
  "bad-release": { languages: ["nodejs"], warnings: BAD_RELEASE, play: deployBadRelease },
  "power-off": { languages: FLUSHING, flushes: true, warnings: CRASH, play: losePower },
  "cut-off": { languages: FLUSHING, flushes: true, warnings: PARTITION, play: loseNetwork },
  "no-udp": { warnings: ISLAND, play: startBehindFirewall },
};

/**
 * With this scene, the first start has used the image and the manifests of the last release.
 * @param {Site} site
 */
async function updateFromRelease(site) {
  // Both versions may have the same number, so only the image tells them apart.
  const countReleased = async () =>
    (await site.pods()).filter(({ spec }) => spec.containers[0].image.includes("-released")).length;
  assert.equal(await countReleased(), site.replicas, "the release's pods before the update");
  await site.rollOut();
  assert.equal(await countReleased(), 0, "the release's pods after the update");
  await untilSpread(site);
}

/**
 * New pods link and throw in a crash loop, until the rollout is undone. Half the clients stay connected, and the others keep reconnecting.
 * @param {Site} site
 * @param {Options} options
 */
async function deployBadRelease(site, { audience }) {
  await spread(site);
  const old = names(await site.pods());
  const command = ["/usr/local/bin/node", "bad-release.mjs", String(CRASH_PERIOD_MS)];
  const spec = { template: { spec: { containers: [{ name: "chat", command }] } } };
  await site.kubectl("patch", site.workload, "--patch", JSON.stringify({ spec }));
  await interruptClients(audience, CRASH_LOOP_MS);
  const bad = (await site.pods()).filter(({ metadata }) => !old.includes(metadata.name));
  await site.kubectl("rollout", "undo", site.workload);
  await site.settled();
  await interruptClients(audience, SILENCE_MS);
  assert.deepEqual(names(await site.pods()), old, "the old pods serve throughout");
  await untilHealthy(site);

  const crashes = [...site.log().matchAll(/crashing: (\{.*\})$/gm)]
    .map(([, json]) => JSON.parse(json))
    .filter(({ peers }) => old.every((name) => peers.includes(name)));
  assert.equal(bad.length, site.replicas, "the pods of the bad release");
  for (const { metadata, status } of bad) {
    const { restartCount } = status.containerStatuses[0];
    const linked = crashes.filter(({ pod }) => pod === metadata.name).length;
    assert.ok(restartCount >= 2, `${metadata.name} has restarted only ${restartCount} times`);
    assert.ok(
      linked >= restartCount,
      `${metadata.name} was linked before only ${linked} of ${restartCount} restarts`,
    );
  }
  const together = crashes.filter((one) => crashes.some((other) => other !== one && other.at === one.at));
  assert.ok(together.length > 0, "no two pods have crashed together");
  return {
    note: `${crashes.length} crashes of ${bad.length} linked pods, ${together.length} of them simultaneous`,
  };
}

/**
 * @param {Audience} audience
 * @param {number} durationMs
 */
async function interruptClients(audience, durationMs) {
  const end = Date.now() + durationMs;
  let interrupted = 0;
  while (Date.now() < end) {
    await sleep(CRASH_PERIOD_MS - ((Date.now() + AWAY_MS) % CRASH_PERIOD_MS));
    interrupted += audience.interruptHalf();
  }
  assert.ok(interrupted > 0, "no client had to reconnect");
}

/** @param {Site} site */
async function drain(site) {
  await untilSpread(site);
  const node = (await busiest(site)).spec.nodeName;
  const time = await seconds(() => site.kubectl("drain", node, "--timeout=300s"));
  await site.settled();
  assert.deepEqual(await podsOn(site, node), []);
  await untilAll(site, "failure_domains", NODES.length - 1);
  await site.kubectl("uncordon", node);
  // A rollout spreads the pods again. Its pods also suit the next scene.
  await site.apply({ component: "short-notice" });
  await site.settled();
  await untilSpread(site);
  return { note: `drained in ${time}` };
}

/**
 * Both pods of a node get 15 s. This stands in for the kubelet's graceful node shutdown, which needs systemd.
 * @param {Site} site
 */
async function giveShortNotice(site) {
  await site.apply({ component: "short-notice" });
  await spread(site);
  const pods = await podsOn(site, (await busiest(site)).spec.nodeName);
  const time = await seconds(() => site.kubectl("delete", "pods", ...names(pods), "--grace-period=15"));
  await site.settled();
  return { note: `gone after ${time}` };
}

/**
 * In turns, the node returns with its pods, or they are first replaced on the other nodes. In Node.js, an emitter and an HTTP
 * backend on another node flush throughout.
 * @param {Site} site
 * @param {Options} options
 */
async function losePower(site, { round, audience, judgeSoFar }) {
  await spread(site);
  const node = (await busiest(site)).spec.nodeName;
  const [pods, others] = [await podsOn(site, node), await podsBeside(site, node)];
  const isReplaced = round % 2 === 1;
  const programs = site.language === "nodejs" ? ["backend", "emitter"] : [];
  const emitters = await Promise.all(
    programs.map((name) => EmitterPod.start(name, site, audience, others[0].spec.nodeName)),
  );
  const [backend] = emitters;
  await powerOff(node);
  if (isReplaced) await site.kubectl("cordon", node);
  if (isReplaced) await site.kubectl("delete", "pods", ...names(pods), "--force");
  await untilUnreachable(node);
  await backend?.untilNoRetries();
  await Promise.all(emitters.map((emitter) => emitter.settle()));
  await judgeSoFar("down");
  await untilAll(site, "fenced", 0, others);
  if (isReplaced) {
    await site.kubectl("uncordon", node);
  } else {
    const listed = await site.kubectl(
      "get",
      "endpointslices",
      "--selector=roomcast=peers",
      "--output=jsonpath={..targetRef.name}",
    );
    assert.ok(
      names(pods).every((name) => listed.includes(name)),
      "Prometheus keeps the dead pods as targets, for RoomcastServerDown",
    );
  }
  await powerOn(node);
  await spread(site);
  const note = `round ${round + 1}: ${node}, pods ${isReplaced ? "replaced" : "restarted"}`;
  const results = await Promise.all(emitters.map((emitter) => emitter.finish()));
  return {
    faults: results.flatMap(({ faults }) => faults),
    note: [...results.map(({ figures }) => figures), note].join("; "),
  };
}

/**
 * The audience moves to the other nodes, while one more client stays behind the partition.
 * @param {Site} site
 * @param {Options} options
 */
async function loseNetwork(site, { audience, judgeSoFar }) {
  await spread(site);
  const node = (await busiest(site)).spec.nodeName;
  const [pods, others] = [await podsOn(site, node), await podsBeside(site, node)];
  const [{ metadata, status }] = pods;
  const stranded = keepUp(
    io(`http://${status.podIP}:3000`, {
      transports: ["websocket"],
      forceNew: true,
      auth: { name: "stranded" },
    }),
  );
  /** @type {string[]} */
  const verdicts = [];
  stranded.on(
    "rejoined",
    (room, _ticket, isComplete, reason) =>
      room === "lobby" && verdicts.push(isComplete ? "complete" : reason),
  );
  await until("the stranded client has joined", () => verdicts.length > 0);
  assert.deepEqual(verdicts.splice(0), ["complete"]);

  await cutOff(node);
  await untilAll(site, "fenced", 1, pods);
  await until("the stranded client is told of the fence", () => verdicts.includes("lost"));
  await untilUnreachable(node);
  await judgeSoFar("apart");
  await untilAll(site, "fenced", 0, others);
  const { error, report } = await check(metadata.name, status.podIP);
  assert.ok(
    error && report?.problems.some(({ kind }) => kind === "fenced"),
    `the fence is not a problem: ${JSON.stringify(report ?? error)}`,
  );
  assert.ok(
    (await site.metric('replays_total{verdict="lost"}', pods))[0] > 0,
    "the verdict of a connected client is counted",
  );
  verdicts.length = 0;
  stranded.io.engine.close();
  await until("the stranded client has returned", () => verdicts.length > 0);
  assert.equal(verdicts[0], "lost", "a fenced server vouches for nothing");
  assert.equal(
    await stranded.timeout(60_000).emitWithAck("post", audience.expectFrom("fenced")),
    false,
    "a fenced server does not flush",
  );

  await reconnect(node);
  await spread(site);
  await untilAll(site, "fenced", 0);
  await sleep(SILENCE_MS);
  // The first flush reports the messages that were dropped during the partition.
  await stranded.timeout(60_000).emitWithAck("post", audience.expectFrom("unfenced"));
  assert.equal(
    await stranded.timeout(60_000).emitWithAck("post", audience.expectFrom("returned")),
    true,
    "the server flushes again",
  );
  stranded.disconnect();
  // The audience gets the message from behind the partition, or is told.
  return { mayBeLost: true };
}

/**
 * Two new pods start on a node whose firewall passes only TCP.
 * @param {Site} site
 */
async function startBehindFirewall(site) {
  const [node] = NODES;
  await site.kubectl("drain", node, "--timeout=300s");
  await site.scale((NODES.length - 1) * PODS_PER_NODE);
  await site.settled();
  // The new pods become a cluster of their own, for whose clients nothing is promised. So the audience stays with the old ones.
  /** @param {string | null} side */
  const serve = (side) =>
    site.kubectl("patch", "service/chat", "--patch", JSON.stringify({ spec: { selector: { side } } }));
  await site.kubectl("label", "pods", "--all", "side=old");
  await serve("old");
  await blockUdp(node);
  await site.kubectl("cordon", ...NODES.slice(1));
  await site.kubectl("uncordon", node);
  const began = Date.now();
  await site.scale(NODES.length * PODS_PER_NODE);
  const namesFirewall = async () => {
    const pods = (await podsOn(site, node)).filter(({ status }) => status.podIP);
    const isReady = pods.some(({ status }) => status.containerStatuses[0].ready);
    assert.ok(
      !isReady || Date.now() - began >= ISLAND_MS,
      "a pod behind the firewall is ready without waiting",
    );
    const results = await Promise.all(pods.map(({ metadata, status }) => check(metadata.name, status.podIP)));
    assert.ok(
      !isReady || results.every(({ error }) => error),
      "a pod behind the firewall passes the health check",
    );
    const naming = results.filter(({ report }) => /firewall/.test(JSON.stringify(report?.problems ?? [])));
    return Date.now() - began >= ISLAND_MS && isReady && naming.length === PODS_PER_NODE;
  };
  const time = await seconds(() =>
    until("both new pods report a problem that names the firewall", namesFirewall, 2000),
  );
  await site.kubectl("uncordon", ...NODES.slice(1));
  await reconnect(node);
  await spread(site);
  await serve(null);
  await untilHealthy(site);
  return { note: `reported after ${time}` };
}

/**
 * Gives each node two pods, by deleting those that are too many on their node.
 * @param {Site} site
 */
async function spread(site) {
  await site.scale(NODES.length * PODS_PER_NODE);
  await site.settled();
  for (const node of NODES) {
    for (const name of names(await podsOn(site, node)).slice(PODS_PER_NODE)) {
      await site.kubectl("delete", "pod", name);
      await site.settled();
    }
  }
  await untilSpread(site);
  await sleep(POSITION_MS);
}

/** @param {Site} site */
async function untilSpread(site) {
  for (const node of NODES)
    assert.equal((await podsOn(site, node)).length, site.replicas / NODES.length, `the pods on ${node}`);
  await until("all pods are linked", () => site.areLinked(site.replicas).catch(() => false), 1000);
  await untilAll(site, "failure_domains", NODES.length);
}

/**
 * Waits until a gauge has a value on all workers of `pods`, by default of all pods.
 * @param {Site} site
 * @param {string} gauge
 * @param {number} expected
 * @param {Pod[]} [pods]
 */
function untilAll(site, gauge, expected, pods) {
  return until(
    `roomcast_${gauge} is ${expected}`,
    async () => (await site.samples(gauge, pods)).flat().every(({ value }) => value === expected),
    1000,
  );
}

/** @type {(site: Site, node: string) => Promise<Pod[]>} */
const podsOn = async (site, node) => (await site.pods()).filter(({ spec }) => spec.nodeName === node);

/** @type {(site: Site, node: string) => Promise<Pod[]>} */
const podsBeside = async (site, node) => (await site.pods()).filter(({ spec }) => spec.nodeName !== node);

/** @type {(pods: Pod[]) => string[]} */
const names = (pods) => pods.map(({ metadata }) => metadata.name);
