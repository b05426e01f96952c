// `main.mjs LANGUAGE COMMAND...` plays a start, a deploy, a crash and a scale-down of a chat example on an imitated container host, with
// official clients. `cluster-tests/contract/test_containers.py` runs it in the namespaces that it needs.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Audience } from "../kubernetes/audience.mjs";
import { until } from "../kubernetes/site.mjs";
import { BALANCER, Instance, startHost } from "./host.mjs";

const HANDSHAKE = "/socket.io/?EIO=4&transport=polling";
/** How long after an instance's health check the DNS lists it. A server on a machine would have started alone by then. */
const LISTING_MS = 11_000;
const SETTINGS = {
  ROOMCAST_CONTAINER: "true",
  ROOMCAST_SECRET: "5f".repeat(32),
  ROOMCAST_LISTEN: "0.0.0.0:7946-7947",
  ROOMCAST_SEEDS: "chat.internal.:7946-7947",
};

const [language, ...command] = process.argv.slice(2);
const instances = [];

async function startThree() {
  const started = await Promise.all([1, 2, 3].map(() => Instance.start(command, SETTINGS)));
  instances.push(...started);
  return started;
}

async function judge(audience, scene, killedAt) {
  const { faults, figures } = await audience.judge(killedAt);
  assert.deepEqual(faults.slice(0, 10), [], scene);
  console.log(`ok ${scene}: ${figures}`);
}

async function play() {
  await startHost();
  const old = await startThree();
  const arriving = Audience.start(language, BALANCER);
  await sleep(LISTING_MS);
  for (const instance of old) {
    assert.deepEqual([await instance.status(HANDSHAKE), await instance.status("/")], [503, 200]);
  }
  old.forEach((instance) => instance.list());
  const audience = await arriving;
  // The Rust example has no event that flushes.
  audience.flushes = language !== "rust";
  await judge(audience, "start");

  // The new instances find the old ones before the DNS lists them.
  const next = await startThree();
  for (const instance of next) {
    await until("a new instance takes clients", async () => (await instance.status(HANDSHAKE)) === 200);
    instance.list();
  }
  await Promise.all(old.map((instance) => instance.stop("SIGTERM")));
  await judge(audience, "deploy");

  const killedAt = Date.now();
  await next[0].stop("SIGKILL");
  audience.interruptHalf();
  await judge(audience, "crash", killedAt);

  await next[1].stop("SIGTERM");
  await judge(audience, "scale-down");
  for (const { log } of instances) {
    assert.doesNotMatch(log, /advertises the address of this one|starts alone|grace period/);
  }
}

try {
  await play();
  process.exit(0);
} catch (error) {
  instances.forEach(({ address, log }) => console.log(`--- ${address}\n${log.slice(-5000)}`));
  console.log(error);
  process.exit(1);
}
