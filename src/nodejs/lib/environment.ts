// `process.env` differs from the environment of the operating system in worker threads, in Bun, and under test runners.

import { warn } from "./log";
import { setImmediate } from "./timers";

/** The variables without which a server joins no other machine. */
const CLUSTER_VARIABLES = ["ROOMCAST_SECRET", "ROOMCAST_SECRET_FILE", "ROOMCAST_SEEDS", "ROOMCAST_LISTEN"];

/** The variables of this thread, for the engine. Empty ones are included, because they hide those of the process. */
export function readEnvironment(): Record<string, string> {
  // The engine takes only well-formed text, and a program can put anything into an object that replaces `process.env`.
  const wellFormed = (value: unknown): string => Buffer.from(String(value)).toString();
  const variables = Object.entries(process.env).filter(([, value]) => value !== undefined);
  return Object.fromEntries(variables.map(([name, value]) => [wellFormed(name), wellFormed(value)]));
}

/** For a server without settings. Warns if they appear right after its start, as when dotenv runs after the import that creates the server. */
export function watchLateVariables(): void {
  const unset = CLUSTER_VARIABLES.filter((name) => !process.env[name]);
  setImmediate(() => {
    const late = unset.filter((name) => process.env[name]);
    if (late.length > 0) {
      warn(
        `roomcast has started without ${late.join(", ")}, so it joins no other machine: load the variables before you call createAdapter`,
      );
    }
  }).unref();
}
