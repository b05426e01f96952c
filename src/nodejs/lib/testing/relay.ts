// The handle of the thread that relays the packets between the servers of a test. Commands take effect in order.

import { join } from "node:path";
import { Worker } from "node:worker_threads";

/** The faults that are applied to the packets from one server to another. */
export interface Rule {
  /** Drops all packets. */
  cut?: boolean | undefined;
  /** The fraction of packets that is dropped, from 0 to 1. */
  loss?: number | undefined;
  /** The added latency, in milliseconds. */
  delayMs?: number | undefined;
}

/** The port on which a server listens, and the one at which the others reach it. */
export interface Ports {
  inside: number;
  outside: number;
}

export type Command =
  | { type: "open"; server: number; ip: string }
  | { type: "close"; server: number }
  | { type: "powerOff"; ip: string }
  | { type: "rule"; paths: [from: number, to: number][]; rule: Rule; adds: boolean }
  | { type: "heal" };

export class Relay {
  // The options of the test runner are not for this thread.
  private readonly thread = new Worker(join(__dirname, "relay-thread.js"), { execArgv: [] });
  /** The thread responds in the order of the commands. */
  private readonly waiting: { resolve(ports: Ports): void; reject(error: Error): void }[] = [];
  private failure: Error | undefined;

  constructor() {
    this.thread.on("message", (ports: Ports) => this.waiting.shift()?.resolve(ports));
    this.thread.on("error", (error: Error) => this.fail(error));
    this.thread.on("exit", () => this.fail(new Error("the cluster is closed")));
  }

  /** Resolves when the command is in effect. Only `open` has a result. */
  execute(command: Command): Promise<Ports> {
    if (this.failure) {
      return Promise.reject(this.failure);
    }
    this.thread.postMessage(command);
    return new Promise((resolve, reject) => this.waiting.push({ resolve, reject }));
  }

  async close(): Promise<void> {
    await this.thread.terminate();
  }

  private fail(error: Error): void {
    this.failure ??= error;
    this.waiting.splice(0).forEach(({ reject }) => reject(error));
  }
}
