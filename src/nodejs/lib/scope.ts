// A scope counts running work, so that a shutdown or the release of a key can wait for its end. A server has one, and so has each key.

import { inspect } from "node:util";
import { LONGEST_MS, clearTimeout, nextTurn, performance, setTimeout } from "./timers";

/** The longest pause between two checks of awaited work whose end has no event, in milliseconds. */
const LOOK_MS = 1000;

export class Scope {
  /** Oldest first. */
  readonly running = new Set<Work>();

  /** Resolves when no work is running. The last turn of the event loop lets one step of some work begin the next. */
  async emptied(): Promise<void> {
    do {
      for (const work of this.running) await work.ended();
      await nextTurn();
    } while (this.running.size > 0);
  }

  /** Waits for the work, but at most for `timeoutMs`. Returns what is cut off. */
  async finish(timeoutMs: number): Promise<Work[]> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, Math.min(Math.max(timeoutMs, 0), LONGEST_MS));
    await Promise.race([this.emptied(), promise]);
    clearTimeout(timer);
    return this.abort();
  }

  /** Stops counting the work, and returns what was still running. */
  abort(): Work[] {
    const cutOff = [...this.running].filter((work) => work.isRunning());
    this.running.forEach((work) => work.end());
    return cutOff;
  }
}

/** Counts as running in its scopes until `end` is called, or for `longestMs`. */
export class Work {
  /** It ends the work by being collected, as a promise is that can never settle. A strong reference would also retain its result. */
  promise: WeakRef<Promise<unknown>> | undefined;
  /** Whether nothing calls `end` when the promise settles. It is then polled while the work is awaited. */
  isPolled = false;
  private readonly endsAt: number;
  private waiter: PromiseWithResolvers<void> | undefined;
  private timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly scopes: readonly Scope[],
    longestMs = Infinity,
  ) {
    this.endsAt = performance.now() + longestMs;
    for (const scope of scopes) scope.running.add(this);
  }

  end(): void {
    for (const scope of this.scopes) scope.running.delete(this);
    if (this.waiter) {
      clearTimeout(this.timer);
      this.waiter.resolve();
    }
  }

  hasExpired(now: number): boolean {
    return now >= this.endsAt || (this.promise !== undefined && !this.promise.deref());
  }

  /** For work that has not been ended. */
  isRunning(): boolean {
    return !this.hasExpired(performance.now()) && (!this.isPolled || isPending(this.promise?.deref()));
  }

  /** For work that has not been ended. */
  ended(): Promise<void> {
    if (!this.waiter) {
      this.waiter = Promise.withResolvers();
      this.watch(performance.now());
    }
    return this.waiter.promise;
  }

  private watch(since: number): void {
    if (!this.isRunning()) {
      return this.end();
    }
    const now = performance.now();
    // The pause grows, because thousands of handlers may be awaited.
    const pauseMs = this.isPolled ? Math.min(1 + (now - since) / 8, LOOK_MS) : LOOK_MS;
    this.timer = setTimeout(
      () => this.watch(since),
      Math.max(Math.min(pauseMs, this.endsAt - now), 1),
    ).unref();
  }
}

/** Unlike `then`, this does not mark a rejection as handled. */
function isPending(promise: Promise<unknown> | undefined): boolean {
  return /^[^{]*\{\s*<pending>/.test(inspect(promise, { depth: 0, colors: false, maxStringLength: 0 }));
}
