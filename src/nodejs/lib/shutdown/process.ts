// The graceful shutdown of a process: what starts it, the order of its steps, its deadline, and the exit code.

import cluster from "node:cluster";
import { constants } from "node:os";
import { inspect } from "node:util";
import { keepLastWarnings, noteExit, reportAtExit, waitForLogger, warn } from "../log";
import { checkParent } from "./parent";
import { checkPm2, isUnderPm2 } from "./pm2";
import { SHUTDOWN_MESSAGE, Workers } from "./primary";
import { LONGEST_MS, nextTurn, performance, setTimeout, sleep } from "../timers";

/** A signal within this time after the first is a copy of it, in milliseconds: npm passes on a Ctrl-C that the process also gets itself. */
const ECHO_MS = 1000;
/** How much longer than its deadline a primary waits, so that its workers reach their own deadline first, in milliseconds. */
const PRIMARY_MS = 1000;
/** The longest wait for a last warning to be written, in milliseconds. */
const LOG_MS = 500;
/** The longest wait for the reader of standard output and standard error, in milliseconds. */
const OUTPUT_MS = 2000;
/** Shared by all copies of this package in the process, because only one may exit. */
const SHUTDOWN = Symbol.for("roomcast.shutdown");

/** The steps in their order, with the name of each in warnings, and the remedy if it takes too long. */
const STEPS = [
  { key: "beforeDisconnect", name: "beforeDisconnect", remedy: "make it finish sooner" },
  { key: "disconnect", name: "closeInSlices", remedy: "lower timeoutMs" },
  { key: "beforeClose", name: "beforeClose", remedy: "make it finish sooner" },
  { key: "close", name: "io.close()", remedy: "end event streams and other long requests in beforeClose" },
  { key: "drain", name: "the drain", remedy: "lower ROOMCAST_DRAIN_TIMEOUT" },
] as const;
const WORKERS = { name: "the workers", remedy: "call `closeOnSignal(io)` in each worker" };
const AFTER_CLOSE = { key: "afterClose", name: "afterClose", remedy: "make it finish sooner" } as const;

type Step = (typeof STEPS)[number] | typeof AFTER_CLOSE;

/** The part of one `closeOnSignal` call. All participants finish a step before any begins the next. */
export type Participant = Record<Step["key"], (() => unknown) | undefined> & { deadlineMs: number };

export function joinShutdown(participant: Participant): void {
  ((process as { [SHUTDOWN]?: Shutdown })[SHUTDOWN] ??= new Shutdown()).participants.push(participant);
}

/** Begins the shutdown for a signal that has no listener. If it succeeds, that signal ends the process. Call `joinShutdown` first. */
export function beginShutdown(signal: NodeJS.Signals): void {
  (process as { [SHUTDOWN]?: Shutdown })[SHUTDOWN]!.beginFor(signal);
}

/** When the shutdown of this process began, on the clock of `performance`. */
export function shutdownBeganAt(): number | undefined {
  return (process as { [SHUTDOWN]?: Shutdown })[SHUTDOWN]?.beganAt;
}

class Shutdown {
  readonly participants: Participant[] = [];
  private readonly workers = new Workers((text) => this.warn(text));
  /** On the clock of `performance`. `undefined` until the shutdown begins. */
  beganAt: number | undefined;
  /** What the shutdown is waiting for. */
  private step: { name: string; remedy: string } | undefined;
  /** Set when the exit is decided, or its reason has been reported. */
  private isExiting = false;
  /** Set if the application has not asked for this shutdown, and so expects the signal to end the process. */
  private fatalSignal: NodeJS.Signals | undefined;

  constructor() {
    for (const signal of ["SIGTERM", "SIGINT"] as const) {
      process.on(signal, () => this.onSignal(signal));
    }
    // Only where it is needed: Node.js holds early messages back until the first listener is added, which should be the application's.
    if (isUnderPm2() || (cluster.isWorker && process.platform === "win32")) {
      process.on("message", (message) => message === SHUTDOWN_MESSAGE && this.begin());
    }
    if (cluster.isWorker) {
      // Before the listener of `node:cluster`, which exits.
      process.prependListener("disconnect", () => this.onPrimaryGone());
    }
    checkPm2();
    checkParent();
  }

  beginFor(signal: NodeJS.Signals): void {
    this.fatalSignal = signal;
    this.begin();
  }

  private onSignal(signal: "SIGTERM" | "SIGINT"): void {
    if (this.beganAt === undefined) {
      return this.begin();
    }
    // A worker can get a signal from its process group and from its primary, at any interval.
    if (!cluster.isWorker && performance.now() > this.beganAt + ECHO_MS) {
      this.abort(`a second signal (${signal}) ended the graceful shutdown`, 128 + constants.signals[signal]);
    }
  }

  private begin(): void {
    if (this.beganAt !== undefined) {
      return;
    }
    this.beganAt = performance.now();
    const deadlineMs = Math.max(...this.participants.map(({ deadlineMs }) => deadlineMs));
    // This timer also keeps the process running while a step waits for a promise that never settles.
    setTimeout(
      () => this.onDeadline(deadlineMs),
      Math.min(deadlineMs + (this.workers.count > 0 ? PRIMARY_MS : 0), LONGEST_MS),
    );
    keepLastWarnings();
    process.on("exit", () => this.onExit());
    // A worker tells its primary when it closes a port, and the same signal may just have ended that.
    cluster.worker?.on("error", (error: NodeJS.ErrnoException) => {
      if (error.code !== "EPIPE" && cluster.worker!.listenerCount("error") === 1) throw error;
    });
    void this.run();
  }

  private async run(): Promise<void> {
    const stopped = this.workers.stop();
    // The application may still be starting, and add participants in the meantime.
    while (this.participants.length > 0) {
      const participants = this.participants.splice(0);
      for (const step of STEPS.filter(({ key }) => participants.some((it) => it[key]))) {
        await this.runStep(step, participants);
      }
      this.step = WORKERS;
      if (!(await stopped)) {
        process.exitCode = 1;
      }
      await this.runStep(AFTER_CLOSE, participants);
    }
    if (!this.isExiting) {
      await this.exit();
    }
  }

  /** A failure does not stop the shutdown, because the later steps still save messages. */
  private async runStep(step: Step, participants: Participant[]): Promise<void> {
    this.step = step;
    const run = async ({ [step.key]: action }: Participant): Promise<void> => {
      try {
        await action?.();
      } catch (error) {
        this.warn(`${step.name} failed during the graceful shutdown: ${inspect(error)}`);
        process.exitCode = 1;
      }
    };
    await Promise.all(participants.map(run));
  }

  private onDeadline(deadlineMs: number): void {
    const { name, remedy } = this.step!;
    this.abort(
      `the graceful shutdown was still waiting for ${name} after ${deadlineMs} ms: ${remedy}, or raise deadlineMs`,
      1,
    );
  }

  private abort(reason: string, code: number): void {
    if (!this.isExiting) {
      this.warn(reason);
      this.workers.kill();
      void this.exit(code);
    }
  }

  private async exit(code?: number): Promise<void> {
    this.isExiting = true;
    // Node.js prints warnings in a later tick.
    await nextTurn();
    await waitForLogger(LOG_MS);
    // Pipes and PM2's log files are written asynchronously.
    const unwritten = [process.stdout, process.stderr].filter(
      (stream) => stream.writableLength > 0 || isUnderPm2(),
    );
    await Promise.race([
      Promise.all(unwritten.map((stream) => new Promise((resolve) => stream.write("", resolve)))),
      sleep(OUTPUT_MS),
    ]);
    // Process 1 of a container would ignore the signal.
    if (this.fatalSignal && !(code ?? process.exitCode) && process.pid !== 1) {
      noteExit();
      process.removeAllListeners(this.fatalSignal).kill(process.pid, this.fatalSignal);
    }
    process.exit(code ?? process.exitCode);
  }

  private onPrimaryGone(): void {
    // PM2 also emits the event after an uncaught exception.
    if (process.connected || cluster.worker!.exitedAfterDisconnect) {
      return;
    }
    if (this.fatalSignal) {
      // The primary has no handler either. With this, `node:cluster` lets the worker finish.
      cluster.worker!.exitedAfterDisconnect = true;
    } else {
      this.isExiting = true;
      // It is too late for a warning.
      reportAtExit(
        "roomcast: this worker exits without a graceful shutdown, because its primary has ended: call `closeOnSignal(cluster)` there",
      );
    }
  }

  private onExit(): void {
    if (!this.isExiting && this.step !== AFTER_CLOSE) {
      reportAtExit(
        `roomcast: the process exited while the graceful shutdown was waiting for ${this.step?.name}: ` +
          "if another signal handler calls process.exit(), move its work to afterClose",
      );
    }
  }

  private warn(text: string): void {
    warn(text);
  }
}
