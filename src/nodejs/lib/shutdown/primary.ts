// Stops the workers of a `node:cluster` primary. They exit at once when their primary ends, so it has to wait for them.

import cluster, { type Worker } from "node:cluster";

/** Asks a process to shut down where a signal would kill it. PM2 uses the same message. */
export const SHUTDOWN_MESSAGE = "shutdown";
/** Success, and the codes of a worker that has handled SIGINT or SIGTERM. */
const NORMAL_EXITS = [0, 130, 143];

/** The workers of this process. There are none unless it is a primary. */
export class Workers {
  /** Unlike `cluster.workers`, it keeps a disconnected worker until it exits. */
  private readonly running = new Set<Worker>();
  private isStopping = false;
  /** Only the first worker that ends in each way is reported. */
  private readonly reported = new Set<"failure" | "signal">();

  constructor(private readonly warn: (text: string) => void) {
    Object.values(cluster.workers ?? {}).forEach((worker) => worker && this.add(worker));
    // In some runtimes, the module is a stub.
    cluster.on?.("fork", (worker) => (this.isStopping ? discard(worker) : this.add(worker)));
  }

  get count(): number {
    return this.running.size;
  }

  /** Asks all workers to shut down. Resolves when they have exited, with whether none has failed. */
  async stop(): Promise<boolean> {
    this.isStopping = true;
    await Promise.all(Array.from(this.running, (worker) => this.stopWorker(worker)));
    return !this.reported.has("failure");
  }

  kill(): void {
    for (const worker of this.running) {
      // The caller reports the reason.
      worker.process.removeAllListeners("exit").kill("SIGKILL");
    }
  }

  private add(worker: Worker): void {
    // A worker without a process id could not be started, and will not exit.
    if (worker.process.pid !== undefined && !worker.isDead() && !this.running.has(worker)) {
      this.running.add(worker);
      worker.process.once("exit", () => this.running.delete(worker));
    }
  }

  private async stopWorker(worker: Worker): Promise<void> {
    const exited = new Promise((resolve) => worker.process.once("exit", resolve));
    // Applications read this to tell a crash, after which they fork again, from an intended exit.
    worker.exitedAfterDisconnect = true;
    if (process.platform === "win32") {
      // The callback takes the error if the worker has disconnected.
      worker.send(SHUTDOWN_MESSAGE, () => {});
    } else {
      worker.process.kill("SIGTERM");
    }
    await exited;
    const { pid, exitCode, signalCode } = worker.process;
    if (signalCode === "SIGTERM" || signalCode === "SIGINT") {
      this.report(
        "signal",
        `worker ${pid} was killed by ${signalCode}: unless it was still starting, it lacks a call of \`closeOnSignal(io)\``,
      );
    } else if (exitCode === null || !NORMAL_EXITS.includes(exitCode)) {
      this.report(
        "failure",
        `worker ${pid} ended with ${signalCode ?? `code ${exitCode}`} during the graceful shutdown: see its log`,
      );
    }
  }

  private report(kind: "failure" | "signal", text: string): void {
    if (!this.reported.has(kind)) {
      this.reported.add(kind);
      this.warn(text);
    }
  }
}

/** Kills a worker that was forked during the shutdown, before it runs any code. Its end is hidden, or the application would fork the next one. */
function discard(worker: Worker): void {
  worker.process.removeAllListeners("exit").removeAllListeners("disconnect").kill("SIGKILL");
  // Messages that the application sends to it fail.
  worker.on("error", () => {});
  delete cluster.workers?.[worker.id];
}
