// Workers with the same single address for the status or for Redis emitters serve it together.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:net";
import { test } from "node:test";
import { Emitter } from "@socket.io/redis-emitter";
import { Redis } from "ioredis";
import { Machine, untilCluster } from "./application.mjs";
import { listen, metrics, startConnecting, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";

const OPTIONS = { timeout: 300_000, skip: process.platform !== "linux" && "Linux" };
const TOKEN = "open-sesame";
const idsOf = (workers) => workers.map(({ id }) => id).sort();
const freeAddress = async () => `127.0.0.1:${await stablePort()}`;

/** The value of a metric without other labels, by worker. */
async function byWorker(status, name) {
  const samples = (await metrics(status)).matchAll(
    new RegExp(`^roomcast_${name}\\{worker="(.*)"\\} (.*)$`, "gm"),
  );
  return Object.fromEntries(Array.from(samples, ([, id, value]) => [id, Number(value)]));
}

async function probe(status, route) {
  const response = await fetch(`http://${status}/${route}`);
  return `${response.status} ${await response.text()}`;
}

/** Stops a process. Until all its threads have stopped, it can still accept a connection. */
async function stall({ pid }) {
  process.kill(pid, "SIGSTOP");
  const isStopped = (thread) =>
    /^State:\s+T/m.test(readFileSync(`/proc/${pid}/task/${thread}/status`, "utf8"));
  await until("all threads have stopped", () => readdirSync(`/proc/${pid}/task`).every(isStopped));
}

/** Checks the rules of the text format: each metric is one block with one HELP and one TYPE line, and no series is repeated. */
function assertValid(page) {
  const names = [];
  for (const block of page.split(/^(?=# HELP)/m)) {
    const [help, type, ...samples] = block.trimEnd().split("\n");
    const name = help.split(" ")[2];
    names.push(name);
    assert.match(type, new RegExp(`^# TYPE ${name} (counter|gauge)$`));
    samples.forEach((sample) =>
      assert.match(sample, new RegExp(`^${name}\\{worker="[^"]+"(,\\w+="[^"]*")*\\} [\\d.]+$`)),
    );
    assert.equal(new Set(samples.map((sample) => sample.replace(/ \S+$/, ""))).size, samples.length, name);
  }
  assert.equal(new Set(names).size, names.length);
  return names;
}

test("workers share one status port and one Redis port", OPTIONS, async (t) => {
  const status = await freeAddress();
  const redisAddress = await freeAddress();
  const application = new Machine(t).start({
    ROOMCAST_STATUS: status,
    ROOMCAST_REDIS: redisAddress,
    ROOMCAST_EMIT_TOKEN: TOKEN,
  });
  const first = await application.fork();
  const alone = await metrics(status);
  assert.doesNotMatch(alone, /worker=/);
  const [second, third] = [await application.fork(), await application.fork()];
  const workers = [first, second, third];
  await untilCluster(workers);
  const untilMetric = (name, values) =>
    until(`${name} is ${values}`, async () => {
      const found = await byWorker(status, name);
      return workers.every(({ id }, index) => found[id] === values[index]);
    });
  const cluster = async () => (await fetch(`http://${status}/cluster`)).json();

  await t.test("the metrics and /cluster have each worker", async () => {
    await untilMetric("ready", [1, 1, 1]);
    assert.deepEqual(assertValid(await metrics(status)), alone.match(/(?<=^# HELP )\S+/gm));
    await until(
      "all are listed",
      async () => String((await cluster()).servers.map(({ id }) => id)) === String(idsOf(workers)),
    );
  });

  await t.test("emits have one sender, which keeps their order", async () => {
    const client = startConnecting(first.url);
    t.after(() => client.close());
    const got = listen(client, "said");
    await client.emitWithAck("pid");
    const headers = { authorization: `Bearer ${TOKEN}` };
    const post = (data) =>
      fetch(`http://${status}/emit`, {
        method: "POST",
        headers,
        body: JSON.stringify({ event: "said", data }),
      });
    const sent = Array.from({ length: 20 }, (_, number) => number);
    for (const number of sent) {
      assert.deepEqual((await (await post(number)).json()).missing, []);
    }
    await until("all have arrived", () => got.length === sent.length);
    assert.deepEqual(got.flat(), sent);
    assert.deepEqual(await byWorker(status, "emits_total"), {
      [first.id]: sent.length,
      [second.id]: 0,
      [third.id]: 0,
    });
    client.close();
  });

  await t.test("a blocked event loop shows, and the others keep the probes up", async () => {
    await second.ask("block");
    await untilMetric("ready", [1, 0, 1]);
    assert.deepEqual([await probe(status, "readyz"), await probe(status, "livez")], ["200 ok", "200 ok"]);
    application.unblock();
    await untilMetric("ready", [1, 1, 1]);
  });

  await t.test("a stalled process does not hang a request, even if it has bound the port", async () => {
    await stall(first);
    await untilMetric("live", [0, 1, 1]);
    assert.equal(await probe(status, "readyz"), "200 ok");
    assert.notEqual((await cluster()).node, first.id);
  });

  await t.test("both ports stay open after a crash and a shutdown", async () => {
    await first.end("SIGKILL");
    assert.equal(await probe(status, "readyz"), "200 ok");
    await second.ask("leave");
    assert.equal(await probe(status, "readyz"), "200 ok");
    await second.end("SIGINT");
    assert.deepEqual(await byWorker(status, "ready"), { [third.id]: 1 });
    const client = startConnecting(third.url);
    const redis = new Redis(`redis://:${TOKEN}@${redisAddress}`);
    t.after(() => [client.close(), redis.disconnect()]);
    await client.emitWithAck("pid");
    new Emitter(redis).emit("said", "hello");
    assert.deepEqual(await once(client, "said"), ["hello"]);
  });

  await t.test("the port is unready once all workers leave", async () => {
    const fourth = await application.fork();
    await untilCluster([third, fourth]);
    await third.ask("leave");
    await until("the new one is ready", async () => (await probe(status, "readyz")) === "200 ok");
    await fourth.ask("leave");
    const reasons = idsOf([third, fourth]).map((id) => `${id}: it leaves, or has stopped`);
    assert.equal(await probe(status, "readyz"), `503 ${reasons.join("\n")}`);
    assert.equal(await probe(status, "livez"), "200 ok");
  });
});

test(
  "serveStatus shares a single address, and a range gives each worker its own port",
  OPTIONS,
  async (t) => {
    const first = await stablePort(9);
    const workers = await new Machine(t).start().forkAll(2);
    const serve = (address) => Promise.all(workers.map((worker) => worker.ask("serveStatus", address)));
    const single = `127.0.0.1:${first}`;
    assert.deepEqual(await serve(single), [single, single]);
    assert.deepEqual(Object.keys(await byWorker(single, "live")), idsOf(workers));
    const pages = await Promise.all((await serve(`127.0.0.1:${first + 1}-${first + 8}`)).map(metrics));
    pages.forEach((page, index) =>
      assert.match(page, new RegExp(`^roomcast_build_info\\{version=.*node="${workers[index].id}"`, "m")),
    );
  },
);

test("a port of an unrelated process or of another application is an error", OPTIONS, async (t) => {
  const machine = new Machine(t);
  const env = { ROOMCAST_STATUS: await freeAddress() };
  const application = machine.start(env);
  const error = /cannot serve the status on ROOMCAST_STATUS=127.0.0.1:\d+: Address already in use/;
  const unrelated = createServer().listen(env.ROOMCAST_STATUS.split(":")[1], "127.0.0.1").unref();
  await once(unrelated, "listening");
  await Promise.all([assert.rejects(application.fork(), error), assert.rejects(application.fork(), error)]);
  await once(unrelated.close(), "close");
  await application.fork();
  await assert.rejects(machine.start(env).fork(), error);
});
