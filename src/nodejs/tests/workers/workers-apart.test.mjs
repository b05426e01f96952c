// Workers that belong together join each other, or say that they cannot. Workers that may belong apart say so, too.

import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, mkdirSync, rmSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { io as connect } from "socket.io-client";
import { keepUp } from "../../dist/client.js";
import { Machine, untilCluster } from "./application.mjs";
import { SECRET, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";

const OPTIONS = { timeout: 200_000, skip: process.platform === "win32" && "a Unix system" };
const LOGGED = { HAS_LOGGER: "1" };

async function warningsOf(workers, pattern) {
  const warnings = await Promise.all(workers.map((worker) => worker.ask("warnings")));
  return warnings.flat().filter((text) => pattern.test(text));
}

async function untilOneWarning(workers, pattern) {
  await until(`a worker warns: ${pattern}`, async () => (await warningsOf(workers, pattern)).length > 0);
  const warnings = await warningsOf(workers, pattern);
  assert.equal(warnings.length, 1, warnings.join("\n"));
  return warnings[0];
}

test(
  "a reload that splits the workers causes a warning with the remedy",
  { ...OPTIONS, concurrency: true },
  async (t) => {
    const port = await stablePort();
    const settings = {
      ROOMCAST_SECRET: SECRET,
      ROOMCAST_LISTEN: `127.0.0.1:${port}`,
      ROOMCAST_SEEDS: `127.0.0.1:${port}`,
    };
    const secret = { ROOMCAST_SECRET: SECRET, ROOMCAST_LISTEN: "127.0.0.1:0" };
    const elsewhere = () => ({ TMPDIR: new Machine(t).folder });
    const cases = [
      ["the three variables are added", {}, settings, /Give all the same settings/],
      ["the settings are removed", secret, {}, /Give all the same settings/],
      ["the temporary folder changes", {}, elsewhere(), /Give all the same TMPDIR/],
      [
        "the temporary folder changes for workers with a secret",
        secret,
        { ...secret, ...elsewhere() },
        /Give all the same TMPDIR/,
      ],
      [
        "the secret changes",
        secret,
        { ...secret, ROOMCAST_SECRET: "a7".repeat(32) },
        /Give all the same ROOMCAST_SECRET/,
      ],
    ];
    await Promise.all(
      cases.map(([name, before, after, remedy]) =>
        t.test(name, async (t) => {
          const application = new Machine(t).start(LOGGED);
          const old = await application.fork(before);
          const successor = await application.fork(after);
          const warning = await untilOneWarning([old, successor], /separate clusters/);
          assert.match(warning, remedy);
          assert.ok(warning.includes(old.id), warning);
        }),
      ),
    );
  },
);

test(
  "workers stay together when their unusable folder is removed",
  { ...OPTIONS, skip: !existsSync("/dev/shm") && "/dev/shm" },
  async (t) => {
    const machine = new Machine(t);
    const unusable = join(machine.folder, `roomcast-${process.geteuid()}`);
    mkdirSync(unusable, 0o755);
    const application = machine.start(LOGGED);
    const first = await application.fork();
    await untilOneWarning([first], /remove the unusable folder/);
    rmSync(unusable, { recursive: true });
    const second = await application.fork();
    await untilCluster([first, second]);
    assert.deepEqual(await second.ask("warnings"), []);
  },
);

test("workers without settings on different ports warn once", OPTIONS, async (t) => {
  const machine = new Machine(t);
  const forkOnOwnPorts = (env) => {
    const application = machine.start({ ...LOGGED, ...env });
    return Promise.all([0, 1, 2].map(async () => application.fork({ HTTP_PORT: await stablePort() })));
  };
  const [quiet, confirmed, named] = await Promise.all([
    machine.start(LOGGED).forkAll(2),
    forkOnOwnPorts({ ADAPTERS: JSON.stringify([{ findWorkers: true }]) }),
    forkOnOwnPorts({ exec_mode: "cluster_mode", name: "chat", increment_var: "HTTP_PORT" }),
  ]);
  const services = await forkOnOwnPorts();
  await untilCluster(services);
  await untilOneWarning(services, /different ports/);
  // Each worker looks once, a second after it listens.
  await sleep(1500);
  assert.match(await untilOneWarning(services, /different ports/), /ROOMCAST_CLUSTER.*findWorkers: true/);
  assert.deepEqual(
    await warningsOf([...quiet, ...confirmed, ...named], /different ports|separate clusters/),
    [],
  );
});

test("instances that PM2 runs through another program warn that they are apart", OPTIONS, async (t) => {
  const application = new Machine(t).start({ ...LOGGED, exec_mode: "fork_mode", name: "chat" });
  const [several, scaled, single, configured] = await Promise.all([
    application.fork({ instances: "3" }),
    application.fork({ instances: "1", NODE_APP_INSTANCE: "1" }),
    application.fork({ instances: "1", NODE_APP_INSTANCE: "0" }),
    application.fork({ instances: "3", ROOMCAST_SECRET: SECRET, ROOMCAST_LISTEN: "127.0.0.1:0" }),
  ]);
  await untilOneWarning([several], /other instances of this PM2 application/);
  await untilOneWarning([scaled], /other instances of this PM2 application/);
  assert.deepEqual(await warningsOf([single, configured], /PM2/), []);
});

test("after a restart of all workers, the verdict is lost", OPTIONS, async (t) => {
  const env = { ADAPTERS: JSON.stringify([{ keepMissed: true }]), HTTP_PORT: await stablePort() };
  const application = new Machine(t).start(env);
  const first = await application.fork();
  const client = keepUp(
    connect(first.url, {
      transports: ["websocket"],
      reconnectionDelay: 50,
      reconnectionDelayMax: 200,
      timeout: 5000,
    }),
  );
  t.after(() => client.close());
  const verdicts = [];
  client.on("rejoined", (room, _ticket, _isComplete, reason) => room && verdicts.push(reason ?? "complete"));
  await until("the client has joined", () => verdicts.length === 1);
  await Promise.all([once(client, "disconnect"), first.end("SIGKILL")]);
  await application.fork();
  await until("the client has a verdict", () => verdicts.length === 2);
  assert.deepEqual(verdicts, ["complete", "lost"]);
});
