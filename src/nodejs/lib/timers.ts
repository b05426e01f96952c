// The real timers. Test runners replace the global ones and discard their callbacks, which would stop a server for good: most of its work is
// scheduled once, when a queue is no longer empty. The engine runs in real time in any case.

import { Writable } from "node:stream";
import timers from "node:timers";

export { performance } from "node:perf_hooks";

/** The longest delay of a timer. Node.js fires one with a longer delay at once. */
export const LONGEST_MS = 2 ** 31 - 1;

type Name = "setImmediate" | "setTimeout" | "clearTimeout" | "setInterval" | "clearInterval";

export const setImmediate = real("setImmediate");
export const setTimeout = real("setTimeout");
export const clearTimeout = real("clearTimeout");
export const setInterval = real("setInterval");
export const clearInterval = real("clearInterval");

/** Jest may have replaced it already, but only in its copy of `process`. A stream defers its callbacks with the original. */
export const nextTick: (callback: () => void) => void =
  "clock" in process.nextTick
    ? (callback) => new Writable({ write: (_data, _encoding, done) => done() }).write("tick", callback)
    : process.nextTick;

/** Without `ref`, the wait does not keep the process running. */
export function sleep(ms: number, { ref = true } = {}): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms)[ref ? "ref" : "unref"]());
}

export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

/** Keeps the first genuine function that it sees. Some runners also replace those of the module, perhaps before this file is loaded. */
function real<N extends Name>(name: N): (typeof timers)[N] {
  const ifGenuine = () =>
    timers[name].name === name && !("clock" in timers[name]) ? timers[name] : undefined;
  let kept = ifGenuine();
  return ((...args: unknown[]) =>
    Reflect.apply((kept ??= ifGenuine()) ?? timers[name], undefined, args)) as (typeof timers)[N];
}
