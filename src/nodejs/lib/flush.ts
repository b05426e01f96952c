// A server's flush. The engine decides when it is complete; this side hands over the emits of the current turn, and shares one call among
// the flushes of that turn.

import { LONGEST_MS, clearInterval, clearTimeout, setImmediate, setInterval, setTimeout } from "./timers";

/** How often a server that has left looks for the engine's response, in milliseconds. */
const POLL_MS = 5;

/** The options of `flush`. */
export interface FlushOptions {
  /**
   * How long to wait for other servers, in milliseconds.
   * @default the option `requestsTimeout`, which is 5000
   */
  timeout?: number | undefined;
}

/** The error of a failed `flush`. The messages may still arrive, so a message that is emitted again can arrive twice. */
export interface FlushError extends Error {
  /**
   * The ids of the servers that have not confirmed the messages. This server is listed if it could not send them, or if it is fenced: see the
   * option `failureDomain`. The error's message has the reason for each.
   */
  missing: string[];
}

/** The parts of the node that a flush uses. */
interface FlushHost {
  readonly id: string;
  readonly hasLeft: boolean;
  readonly options: { requestsTimeout: number };
  readonly outgoing: { flush(): void };
  readonly departure: { flushed(): Promise<void> | undefined };
  /** Reads the engine's queue. */
  catchUp(): void;
  ask(question: { end(missing: string[], error?: string): void }): number;
}

export class Flushes {
  /** The flushes of this turn of the event loop, by timeout. */
  private readonly due = new Map<number, Promise<void>>();

  constructor(
    private readonly node: FlushHost,
    private readonly begin: (request: number, timeoutMs: number) => void,
  ) {}

  flush(options: FlushOptions | undefined): Promise<void> {
    if (options !== undefined && typeof options !== "object") {
      return Promise.reject(
        new TypeError(`expected options, like { timeout: 5000 }, not ${String(options)}`),
      );
    }
    const timeoutMs = options?.timeout ?? this.node.options.requestsTimeout;
    if (typeof timeoutMs !== "number" || !(timeoutMs >= 0)) {
      return Promise.reject(
        new TypeError(
          `invalid timeout: expected milliseconds that are not negative, not ${String(timeoutMs)}`,
        ),
      );
    }
    let flushed = this.due.get(timeoutMs);
    if (!flushed) {
      flushed = new Promise<void>((resolve) => setImmediate(resolve)).then(() => {
        this.due.delete(timeoutMs);
        return this.run(Math.min(Math.ceil(timeoutMs), LONGEST_MS));
      });
      this.due.set(timeoutMs, flushed);
    }
    return flushed;
  }

  private async run(timeoutMs: number): Promise<void> {
    this.node.outgoing.flush();
    const late = this.node.departure.flushed();
    await Promise.all([this.flushEngine(timeoutMs), late && this.awaitLate(late, timeoutMs)]);
  }

  /** Waits for the emitter through which a server sends after it has left. */
  private awaitLate(flushed: Promise<void>, timeoutMs: number): Promise<void> {
    return new Promise((resolve, reject) => {
      const fail = (text: string): void =>
        reject(flushError(`this server has left the cluster, and ${text}`, [this.node.id]));
      const timer = setTimeout(() => fail("its last messages were not confirmed in time"), timeoutMs);
      void flushed.then(resolve, (error: Error) => fail(error.message)).finally(() => clearTimeout(timer));
    });
  }

  private flushEngine(timeoutMs: number): Promise<void> {
    return new Promise((resolve, reject) => {
      // The engine's wake-ups do not keep the process running, and end when it has stopped.
      const alive = setInterval(() => this.node.catchUp(), this.node.hasLeft ? POLL_MS : LONGEST_MS);
      const end = (missing: string[], error?: string): void => {
        clearInterval(alive);
        return error ? reject(flushError(error, missing)) : resolve();
      };
      this.begin(this.node.ask({ end }), timeoutMs);
    });
  }
}

function flushError(text: string, missing: string[]): FlushError {
  return Object.assign(new Error(text), { missing });
}
