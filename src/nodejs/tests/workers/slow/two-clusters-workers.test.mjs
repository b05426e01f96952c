// Workers that each run two clusters on one range of ports.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { io as connect } from "socket.io-client";
import { keepUp } from "../../../dist/client.js";
import { Emitter, Node } from "../../../dist/index.js";
import { Machine, untilCluster } from "../application.mjs";
import { SECRET, listen, until } from "../../cluster.mjs";
import { stablePort } from "../../ports.mjs";

const OPTIONS = { timeout: 200_000, skip: process.platform === "win32" && "a Unix system" };
const SCRIPT = fileURLToPath(new URL("../../fixtures/two-clusters.mjs", import.meta.url));
const NAMES = ["public", "staff"];

async function start(t) {
  const first = await stablePort(8);
  const range = `127.0.0.1:${first}-${first + 7}`;
  const env = {
    ROOMCAST_SECRET: SECRET,
    ROOMCAST_LISTEN: range,
    ROOMCAST_SEEDS: range,
    ROOMCAST_STATUS: range,
    CLUSTERS: NAMES.join(),
  };
  const get = (index, route) => fetch(`http://127.0.0.1:${first + index}/${route}`);
  const warnings = [];
  const logger = { warn: (text) => warnings.push(text), error: (text) => warnings.push(text) };
  const options = { secret: SECRET, listen: range, seeds: [range], logger };
  return { application: new Machine(t).start(env, SCRIPT), get, options, warnings };
}

test("the clusters stay apart and healthy through a reload that swaps their ports", OPTIONS, async (t) => {
  const { application, get } = await start(t);
  const old = await application.fork();
  const kept = await application.fork();
  const clients = [...NAMES, ...NAMES].map((name) => {
    const client = keepUp(
      connect(old.url, { path: `/${name}`, forceNew: true, reconnectionDelay: 50, timeout: 60_000 }),
    );
    t.after(() => client.close());
    return {
      name,
      joined: once(client, "joined"),
      got: listen(client, "said"),
      verdicts: listen(client, "rejoined"),
    };
  });
  await Promise.all(clients.map(({ joined }) => joined));
  let rounds = 0;
  const emit = async (worker) => {
    for (const name of NAMES) assert.equal(await worker.ask("emit", [name, `${name} ${rounds}`]), "flushed");
    rounds++;
    await until("the clients have the messages", () => clients.every(({ got }) => got.length >= rounds));
  };
  await emit(old);
  await Promise.all([old.end("SIGTERM"), emit(kept)]);
  const successor = await application.fork({ CLUSTERS: NAMES.toReversed().join() });
  assert.deepEqual(successor.addresses, old.addresses.toReversed());
  await Promise.all([0, 1].map((index) => untilCluster([kept, successor], index)));
  await emit(successor);
  for (const { name, got, verdicts } of clients) {
    assert.deepEqual(
      got.map(([text]) => text),
      [0, 1, 2].map((round) => `${name} ${round}`),
    );
    assert.deepEqual([...new Set(verdicts.map(([, , isComplete]) => isComplete))], [true]);
  }
  for (const [index, name] of ["staff", "public", "public", "staff"].entries()) {
    await until(`status port ${index} reports a healthy cluster ${name}`, async () => {
      const { cluster, problems, servers } = await (await get(index, "cluster")).json();
      return (
        cluster === name &&
        problems.length === 0 &&
        servers.filter(({ state }) => state === "ready").length === 2
      );
    });
  }
  for (const worker of [kept, successor])
    assert.deepEqual(
      (await worker.ask("warnings")).filter((text) => /cluster|link|alone/.test(text)),
      [],
    );
});

test("a rolling update adds a listed cluster that starts first", OPTIONS, async (t) => {
  const { application } = await start(t);
  const old = await application.fork({ CLUSTERS: "public" });
  const env = { CLUSTERS: "staff,public", ROOMCAST_ALL_CLUSTERS: "public, Staff" };
  const first = await application.fork(env);
  await untilCluster([old, first], 0);
  await old.end("SIGTERM");
  const second = await application.fork(env);
  await Promise.all([0, 1].map((index) => untilCluster([first, second], index)));
  for (const worker of [first, second])
    assert.deepEqual(
      (await worker.ask("warnings")).filter((text) => /cluster|link/.test(text)),
      [],
    );
});

test("a server is ready beside a listed cluster that its process starts later", OPTIONS, async (t) => {
  const { application, options, warnings } = await start(t);
  await application.fork({ CLUSTERS: "late" });
  const node = new Node({ ...options, cluster: "early", allClusters: ["early", "late"] });
  t.after(() => node.drain());
  await until("it is ready", () => !node.whyNotReady());
  assert.deepEqual(
    warnings.filter((text) => text.includes('"late"')),
    [],
  );
  assert.throws(() => new Node({ ...options, allClusters: ["a_b"] }), /cluster name.*a_b/);
  assert.throws(
    () => new Node({ ...options, cluster: "erly", allClusters: ["early", "late"] }),
    /"erly" is not among/,
  );
});

test("a misspelt name fails the start, and is reported on the other side too", OPTIONS, async (t) => {
  const { application, options } = await start(t);
  const right = await application.fork();
  const errorOfStart = async () => {
    try {
      await new Node({ ...options, cluster: "staf" }).drain();
    } catch (error) {
      return error.message;
    }
  };
  // A start waits for half a second, which a busy machine can miss. The other side is silent in its own first seconds.
  await until("the start fails", async () =>
    /cannot join the cluster.*this one in "staf"/.test(await errorOfStart()),
  );
  await until("the other side warns", async () => {
    await errorOfStart();
    return /rejected an incoming connection.*"staf", this one in "staff"/.test(await right.ask("warnings"));
  });
});

test("a process starts while its predecessor has only its other cluster left", OPTIONS, async (t) => {
  const { application, options, warnings } = await start(t);
  const old = await application.fork();
  await old.ask("drain", "public");
  const node = new Node({ ...options, cluster: "public" });
  t.after(() => node.drain());
  await until("it is ready", () => !node.whyNotReady());
  assert.deepEqual(
    warnings.filter((text) => text.includes("staff")),
    [],
  );
});

test("spare ports behind a host name do not make a refused server ready", OPTIONS, async (t) => {
  const { application, options } = await start(t);
  await application.fork();
  const seeds = [options.listen.replace("127.0.0.1", "localhost")];
  const node = new Node({ ...options, seeds, cluster: "staf" });
  t.after(() => node.drain());
  await until("it is refused", () => /cannot join the cluster/.test(node.whyNotReady()));
});

test("an emitter finds a successor at the port of the other cluster", OPTIONS, async (t) => {
  const { application, options } = await start(t);
  const old = await application.fork();
  const emitter = new Emitter({ ...options, listen: "127.0.0.1:0", cluster: "staff" });
  t.after(() => emitter.close());
  emitter.emit("said", "before");
  await emitter.flush();
  await old.ask("drain", "staff");
  // Meanwhile, the emitter dials the port of the other cluster.
  await sleep(2000);
  await old.end("SIGTERM");
  await application.fork({ CLUSTERS: NAMES.toReversed().join() });
  emitter.emit("said", "after");
  await assert.doesNotReject(emitter.flush());
});
