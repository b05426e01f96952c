// The workers of one node:cluster application find each other without settings.

import assert from "node:assert/strict";
import { once } from "node:events";
import {
  existsSync,
  readFileSync,
  readdirSync,
  realpathSync,
  rmSync,
  statSync,
  symlinkSync,
  unlinkSync,
} from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { io as connect } from "socket.io-client";
import { keepUp } from "../../dist/client.js";
import { Node } from "../../dist/index.js";
import { Machine, untilCluster } from "./application.mjs";
import { SECRET, listen, metrics, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { PACKAGE } from "../support/project.mjs";

const OPTIONS = { timeout: 300_000, skip: process.platform === "win32" && "a Unix system" };
const adapters = (...options) => ({ ADAPTERS: JSON.stringify(options) });
const portOf = ({ address }) => Number(address.split(":")[1]);

/** Clients with the default transports. Each has the values that it has received in `got`. */
async function connectAll(t, url, count, prepare = (client) => client) {
  const clients = Array.from({ length: count }, () =>
    prepare(connect(url, { forceNew: true, reconnectionDelay: 50, timeout: 60_000 })),
  );
  t.after(() => clients.forEach((client) => client.close()));
  clients.forEach((client) => (client.got = listen(client, "said")));
  await Promise.all(clients.map((client) => once(client, "connect")));
  return clients;
}

async function untilReceived(clients, values) {
  await until("all clients have all messages", () => clients.every(({ got }) => got.length >= values.length));
  clients.forEach(({ got }) => assert.deepEqual(got.flat().sort(), [...values].sort()));
}

test("workers with only a failure domain find each other", OPTIONS, async (t) => {
  const application = new Machine(t).start();
  const settings = [adapters({ failureDomain: "rack 1" }), { ROOMCAST_FAILURE_DOMAIN: "rack 1" }, {}];
  await untilCluster(await Promise.all(settings.map((env) => application.fork(env))));
});

test("workers without settings serve default clients as one cluster", OPTIONS, async (t) => {
  const machine = new Machine(t);
  const application = machine.start();
  const workers = await application.forkAll(3);
  await untilCluster(workers);
  workers.forEach(({ address }) => assert.match(address, /^127\.0\.0\.1:/));
  const clients = await connectAll(t, workers[0].url, 12);
  await Promise.all(clients.map((client) => client.emitWithAck("pid")));
  await Promise.all(workers.map((worker) => worker.ask("emit", worker.id)));
  await untilReceived(
    clients,
    workers.map(({ id }) => id),
  );

  await t.test("requests are forwarded between them", async () => {
    const statuses = await Promise.all(workers.map((worker) => worker.ask("serveStatus", "127.0.0.1:0")));
    assert.match((await Promise.all(statuses.map(metrics))).join(""), /^roomcast_detours_total [1-9]/m);
  });

  const folder = join(machine.folder, `roomcast-${process.geteuid()}`);
  await t.test("only this user can read their secret", () =>
    assert.equal(statSync(folder).mode & 0o777, 0o700),
  );

  await t.test("a new worker joins them after a cleaner has removed their folder", async () => {
    await until("the folder is removed", () => {
      try {
        rmSync(folder, { recursive: true });
        return true;
      } catch (error) {
        // A worker has been faster.
        assert.equal(error.code, "ENOTEMPTY");
        return false;
      }
    });
    await until(
      "one is listed again",
      () => existsSync(folder) && readdirSync(folder).some((name) => name.endsWith(".worker")),
    );
    workers.push(await application.fork());
    await untilCluster(workers);
    assert.equal(statSync(folder).mode & 0o777, 0o700);
  });

  await t.test("a worker that has left still reaches the others", async () => {
    const leaving = Number(await (await fetch(`${workers[0].url}/late`)).text());
    for (const worker of workers.filter(({ pid }) => pid !== leaving)) {
      await until(`${worker.id} has the message`, () => worker.ask("hasHeard"));
    }
  });
});

// With `RELOAD_FROM`, the workers start from that released package, are updated to this one, and are rolled back.
test("clients miss nothing while all workers are replaced", OPTIONS, async (t) => {
  const { RELOAD_FROM } = process.env;
  const machine = new Machine(t);
  // As in a deploy, new workers find another package behind the same path.
  const current = join(machine.folder, "current");
  symlinkSync(RELOAD_FROM ?? PACKAGE, current);
  const application = machine.start(
    adapters({ keepMissed: true }),
    join(current, "tests/fixtures/worker.mjs"),
  );
  const fork = async () => {
    const worker = await application.fork();
    // Both packages may have the same version number.
    if (RELOAD_FROM)
      assert.ok(
        readFileSync(`/proc/${worker.pid}/maps`, "utf8").includes(
          realpathSync(join(current, "roomcast.node")),
        ),
      );
    return worker;
  };
  const workers = await Promise.all([fork(), fork()]);
  const verdicts = [];
  const clients = await connectAll(t, workers[0].url, 6, keepUp);
  await Promise.all(clients.map((client) => client.emitWithAck("pid")));
  clients.forEach((client) =>
    client.on("rejoined", (_room, _ticket, isComplete, reason) => verdicts.push(isComplete || reason)),
  );
  const said = [];
  for (const next of RELOAD_FROM ? [PACKAGE, RELOAD_FROM] : [PACKAGE]) {
    unlinkSync(current);
    symlinkSync(next, current);
    for (const old of workers.splice(0)) {
      const successor = await fork();
      workers.push(successor);
      let isRunning = true;
      const ending = old.end("SIGINT").finally(() => (isRunning = false));
      await until("the old worker has exited", async () => {
        await successor.ask("emit", said.push(said.length) - 1);
        return !isRunning;
      });
      await ending;
    }
    await untilReceived(clients, said);
  }
  await until("each client has a verdict", () => verdicts.length >= clients.length);
  assert.deepEqual([...new Set(verdicts)], [true]);
});

test("applications, and the servers of one worker, do not mix", OPTIONS, async (t) => {
  const machine = new Machine(t);
  const primary = machine.start(adapters({}, {}, { findWorkers: false }));
  const pm2 = (name) => ({ exec_mode: "cluster_mode", namespace: "default", name });
  const groups = await Promise.all([
    primary.forkAll(2),
    machine.start().forkAll(1),
    primary.forkAll(1, {}, ["--tenant=other"]),
    Promise.all([primary.fork(pm2("shop")), primary.fork(pm2("shop"), ["--new"])]),
    primary.forkAll(1, pm2("blog")),
  ]);
  for (const workers of groups) {
    await untilCluster(workers);
  }
  await untilCluster(groups[0], 1);
  for (const worker of groups[0]) {
    await untilCluster([worker], 2);
  }
});

test("a process that is no worker stays alone, and leaves no files", OPTIONS, (t) => {
  const { folder } = new Machine(t);
  const { env } = process;
  const before = env.TMPDIR;
  env.TMPDIR = folder;
  const node = new Node();
  t.after(() => node.drain());
  delete env.TMPDIR;
  Object.assign(env, before && { TMPDIR: before });
  assert.deepEqual(readdirSync(folder), []);
});

test("the variables of one server are enough for several workers on each machine", OPTIONS, async (t) => {
  // The second worker of a machine takes the next port, which must not be that of the other machine.
  const addresses = [`127.0.0.1:${await stablePort(2)}`, `127.0.0.1:${await stablePort(2)}`];
  const starting = addresses.map((address, index) => {
    const env = {
      ROOMCAST_ID: `host-${index}`,
      ROOMCAST_LISTEN: address,
      ROOMCAST_SEEDS: addresses.join(),
      ROOMCAST_SECRET: SECRET,
    };
    return new Machine(t).start(env).forkAll(2);
  });
  const workers = (await Promise.all(starting)).flat();
  await untilCluster(workers);
  assert.deepEqual(workers.map(({ id }) => id.replace(/\.\d+$/, ".pid")).sort(), [
    "host-0",
    "host-0.pid",
    "host-1",
    "host-1.pid",
  ]);
});

test("workers with their own settings keep them", OPTIONS, async (t) => {
  const application = new Machine(t).start();
  const first = await stablePort(8);
  const range = `127.0.0.1:${first}-${first + 7}`;
  const [ranged, ...apart] = await Promise.all([
    application.forkAll(2, {
      POD_NAME: "chat",
      ...adapters({ listen: range, seeds: [range], secret: SECRET }),
    }),
    application.fork(adapters({ listen: "127.0.0.1:0", secret: SECRET })),
    application.fork(adapters({ listen: "127.0.0.1:0", secret: "a7".repeat(32) })),
    application.fork(adapters({ listen: "127.0.0.1:0" })),
  ]);
  await untilCluster(ranged);
  ranged.forEach((worker) =>
    assert.equal(worker.id, portOf(worker) === first ? "chat" : `chat.${portOf(worker)}`),
  );
  for (const worker of apart) {
    await untilCluster([worker]);
    const status = await worker.ask("serveStatus", "127.0.0.1:0");
    assert.match(await metrics(status), /^roomcast_dials_failed_total 0$/m);
  }
});
