// Runs `fixtures/worker.mjs`, an application with node:cluster workers.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { isDeepStrictEqual } from "node:util";
import { until } from "../cluster.mjs";

const SCRIPT = fileURLToPath(new URL("../fixtures/worker.mjs", import.meta.url));

/** The applications of one test, with their own temporary folder. */
export class Machine {
  folder = mkdtempSync(join(tmpdir(), "roomcast-workers-"));
  #applications = [];

  constructor(t) {
    t.after(async () => {
      await Promise.all(this.#applications.map((application) => application.kill()));
      rmSync(this.folder, { recursive: true, force: true, maxRetries: 10 });
    });
  }

  start(env = {}, script = SCRIPT) {
    // On a busy machine, the default would cut a drain short.
    const application = new Application(
      { TMPDIR: this.folder, ROOMCAST_DRAIN_TIMEOUT: "60s", ...env },
      script,
    );
    this.#applications.push(application);
    return application;
  }
}

class Application {
  #calls = [];
  #exited = new Set();

  constructor(env, script) {
    this.primary = spawn(process.execPath, [script], {
      env: { ...process.env, ...env },
      stdio: ["pipe", 2, 2, "ipc"],
      detached: true,
    });
    this.primary.on("message", ({ call, result, error, exited }) => {
      if (exited) {
        this.#exited.add(exited);
      } else if (error) {
        this.#calls[call].reject(new Error(error));
      } else {
        this.#calls[call].resolve(result);
      }
    });
  }

  /** Resolves when the worker listens, and rejects with the error of its start. */
  async fork(env = {}, args = []) {
    const worker = await this.#call({ argument: { env, args } });
    const ask = (order, argument) => this.#call({ pid: worker.pid, order, argument });
    const end = async (signal) => {
      process.kill(worker.pid, signal);
      await until("the worker has exited", () => this.#exited.has(worker.pid));
    };
    return { ...worker, id: worker.ids[0], ask, end };
  }

  /** Starts workers at the same time. */
  forkAll(count, env, args) {
    return Promise.all(Array.from({ length: count }, () => this.fork(env, args)));
  }

  unblock() {
    this.primary.stdin.write(".");
  }

  async kill() {
    process.kill(-this.primary.pid, "SIGKILL");
    await once(this.primary, "exit");
  }

  #call(message) {
    return new Promise((resolve, reject) =>
      this.primary.send({ ...message, call: this.#calls.push({ resolve, reject }) - 1 }),
    );
  }
}

/** Waits until each worker's server with this index lists exactly those of these workers as live. */
export async function untilCluster(workers, index = 0) {
  const expected = workers.map(({ ids }) => ids[index]).sort();
  for (const worker of workers) {
    await until(`${worker.id} lists ${expected}`, async () =>
      isDeepStrictEqual((await worker.ask("members"))[index].sort(), expected),
    );
  }
}
