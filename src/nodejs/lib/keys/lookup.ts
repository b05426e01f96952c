// Calls the application's `keyOf`, and checks its result. The wait for a promise has the limits of the wait for a holder, in `engine/keys/search.rs`.

import type { IncomingMessage } from "node:http";
import { inspect, types } from "node:util";
import type { KeyRefusal, NativeKeys } from "../native";
import { clearTimeout, nextTick, setTimeout } from "../timers";
import type { Warnings } from "../warnings";
import { beginWait } from "./exchange";

const WAIT_MS = 20_000;
const MAX_WAITING = 10_000;
const TIMEOUT = { status: 503, reason: "the lookup of the key has not ended in time" };
const BUSY = { status: 503, reason: "too many requests wait for the lookups of their keys" };

export type KeyOf = (request: IncomingMessage & { url: string }) => unknown;

/** The key of a request, nothing if it has none, or why it is refused. An empty key is invalid. */
export type Reading = string | undefined | KeyRefusal;

/** A reading that comes later. `isPresent` is false if the client has gone by then. */
export type Pending = (proceed: (reading: Reading, isPresent: boolean) => void) => void;

/** The engine checks the length. Two keys with different lone surrogates would be the same there. */
export function isKey(key: unknown): key is string {
  return typeof key === "string" && key.isWellFormed();
}

export class KeyLookup {
  private waiting = 0;

  constructor(
    private readonly keyOf: KeyOf,
    private readonly native: Pick<NativeKeys, "look">,
    private readonly warnings: Warnings,
  ) {}

  read(req: IncomingMessage): Reading | Pending {
    try {
      const result = this.keyOf(req as IncomingMessage & { url: string });
      // Query builders return promises of their own.
      if (typeof (result as Partial<PromiseLike<unknown>> | undefined)?.then !== "function") {
        return toKey(result);
      }
      if (this.waiting < MAX_WAITING) {
        return (proceed) => this.wait(req, result, proceed);
      }
      // Its rejection would end the process.
      if (types.isPromise(result)) result.catch(() => {});
      return this.refuse(BUSY);
    } catch (error) {
      return this.fail(error);
    }
  }

  private wait(req: IncomingMessage, result: unknown, proceed: Parameters<Pending>[0]): void {
    const endWait = beginWait(req);
    const { promise, resolve } = Promise.withResolvers<Reading>();
    const timer = setTimeout(() => resolve(this.refuse(TIMEOUT)), WAIT_MS).unref();
    this.waiting += 1;
    Promise.resolve(result)
      .then(toKey)
      .then(resolve, (error: unknown) => resolve(this.fail(error)));
    void promise.then((reading) => {
      clearTimeout(timer);
      this.waiting -= 1;
      // Outside the promise, so that an error of the application's listeners is an uncaught exception as usual.
      nextTick(() => proceed(reading, endWait()));
    });
  }

  private fail(error: unknown): string {
    this.warnings.warn(
      "keyOf",
      `a request gets status 400, because keyOf has failed: ${types.isNativeError(error) ? String(error) : inspect(error)}`,
    );
    return "";
  }

  private refuse(refusal: KeyRefusal): KeyRefusal {
    this.warnings.warn("keyOf wait", `a request gets status 503, because ${refusal.reason}: check keyOf`);
    // The engine counts the refusal of an empty key in its metric.
    this.native.look("", false);
    return refusal;
  }
}

function toKey(result: unknown): string | undefined {
  if (result === undefined || result === null || result === "" || result === false) {
    return undefined;
  }
  if (!isKey(result)) {
    throw new TypeError(
      `expected a well-formed string or nothing, not ${inspect(result, { maxStringLength: 80 })}`,
    );
  }
  // A substring can keep its whole URL in memory.
  return Buffer.from(result).toString();
}
