// `findWorkers: "name"` joins the workers of any launcher.

import assert from "node:assert/strict";
import { fork, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, test } from "node:test";
import { Worker } from "node:worker_threads";
import { Server } from "socket.io";
import { Emitter, createAdapter } from "../../dist/index.js";
import { Machine, untilCluster } from "./application.mjs";
import { listen, until } from "../cluster.mjs";

const SCRIPT = new URL("../fixtures/launched.mjs", import.meta.url);
const folder = mkdtempSync(join(tmpdir(), "roomcast-named-"));
process.env.TMPDIR = folder;
after(() => rmSync(folder, { recursive: true, force: true, maxRetries: 10 }));

/** Starts a process or a thread, and returns a function that asks for its state. */
async function launch(t, kind, options) {
  const env = { ...process.env, OPTIONS: JSON.stringify(options) };
  const worker = kind === "thread" ? new Worker(SCRIPT, { env }) : fork(SCRIPT, { env });
  t.after(() => (kind === "thread" ? worker.terminate() : worker.kill("SIGKILL") && once(worker, "exit")));
  await once(worker, "message");
  return async () => {
    (worker.send ?? worker.postMessage).call(worker, "report");
    return (await once(worker, "message"))[0];
  };
}

const statesOf = (workers) => Promise.all(workers.map((ask) => ask()));
const warningsOf = async (workers) =>
  (await statesOf(workers)).flatMap(({ warnings }) => warnings).filter((text) => /findWorkers/.test(text));

describe("the workers of any launcher", { concurrency: true }, () => {
  test("processes, threads and emitters with one name join, also with one id", async (t) => {
    const named = { cluster: "forum", findWorkers: "name" };
    // It is the first, so the servers take its secret.
    const emitter = new Emitter(named);
    const io = new Server({ adapter: createAdapter({ ...named, id: "host" }) });
    const other = new Server({ adapter: createAdapter({ ...named, cluster: "shop" }) });
    t.after(() => Promise.all([io.close(), other.close()]));
    const workers = await Promise.all(
      ["process", "thread", "thread"].map((kind) => launch(t, kind, { ...named, id: "host" })),
    );
    await until("all four have joined", async () =>
      (await statesOf(workers)).every(({ members }) => members === 4),
    );
    const got = listen(io, "job");
    emitter.serverSideEmit("job");
    await emitter.close();
    await until("the job's event has arrived", () => got.length === 1);
    assert.equal(other.of("/").adapter.node.members().length, 1);
    assert.deepEqual(await warningsOf(workers), []);
  });

  test("without the option, one of the siblings warns", async (t) => {
    const workers = await Promise.all([0, 1, 2].map(() => launch(t, "process", { cluster: "blog" })));
    await until("one warns", async () => (await warningsOf(workers)).length > 0);
    const unrelated = await Promise.all(
      [{ cluster: "wiki" }, { cluster: "wiki", findWorkers: false }].map((it) => launch(t, "process", it)),
    );
    const warnings = await warningsOf([...workers, ...unrelated]);
    assert.equal(warnings.length, 1, warnings.join("\n"));
    assert.match(warnings[0], /a cluster name and findWorkers: "name"/);
    assert.deepEqual(
      (await statesOf(workers)).map(({ members }) => members),
      [1, 1, 1],
    );
  });

  test("one of two copies warns although each has its own parent", async (t) => {
    const source = `
      import { fork } from "node:child_process";
      const child = fork(new URL(${JSON.stringify(SCRIPT)}), { execArgv: [] });
      child.on("message", (message) => process.send(message));
      process.on("message", (message) => (message === "end" ? child.kill("SIGKILL") : child.send(message)));
      child.on("exit", () => process.exit());`;
    const copies = [];
    for (let count = 0; count < 2; count++) {
      const parent = spawn(process.execPath, ["--input-type=module", "--eval", source], {
        env: { ...process.env, OPTIONS: JSON.stringify({ cluster: "shop" }) },
        stdio: ["ignore", "inherit", "inherit", "ipc"],
      });
      t.after(() => parent.send("end") && once(parent, "exit"));
      await once(parent, "message");
      copies.push(async () => (parent.send("report"), (await once(parent, "message"))[0]));
    }
    await until("one warns", async () => (await warningsOf(copies)).length === 1);
  });

  test(
    "a reload that adds the option keeps the workers together",
    { skip: process.platform === "win32" && "a Unix system" },
    async (t) => {
      const application = new Machine(t).start({ ROOMCAST_CLUSTER: "chat" });
      await untilCluster([
        await application.fork(),
        await application.fork({ ADAPTERS: JSON.stringify([{ findWorkers: "name" }]) }),
      ]);
    },
  );

  test("the option needs a name", () => {
    assert.throws(
      () => createAdapter({ findWorkers: "name" }),
      /set the option cluster, or ROOMCAST_CLUSTER/,
    );
    assert.throws(() => createAdapter({ findWorkers: "forum" }), /expected a boolean or "name"/);
  });
});
