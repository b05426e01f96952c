// `process.env` differs from the environment of the operating system in worker threads, in Bun, and under test runners.

import { warn } from "./log";
import { getNative } from "./native";
import { setImmediate } from "./timers";

/** The variables without which a server joins no other machine. */
const CLUSTER_VARIABLES = ["ROOMCAST_SECRET", "ROOMCAST_SECRET_FILE", "ROOMCAST_SEEDS", "ROOMCAST_LISTEN"];

/** The variables of this thread, for the engine. Empty ones are included, because they hide those of the process. */
export function readEnvironment(): Record<string, string> {
  const variables = Object.entries(process.env).filter(([, value]) => value !== undefined);
  return Object.fromEntries(variables.map(([name, value]) => [wellFormed(name), wellFormed(value)]));
}

/** The value of a variable as the engine reads it. A blank one is unset. */
export function readVariable(name: string): string | undefined {
  return getNative().readText(wellFormed(process.env[name] ?? "")) || undefined;
}

/** The engine takes only well-formed text, and a program can put anything into an object that replaces `process.env`. */
function wellFormed(value: unknown): string {
  return String(value).toWellFormed();
}

/** For a server without settings. Warns if they appear right after its start, as when dotenv runs after the import that creates the server. */
export function watchLateVariables(): void {
  const unset = CLUSTER_VARIABLES.filter((name) => !readVariable(name));
  setImmediate(() => {
    const late = unset.filter(readVariable);
    if (late.length > 0) {
      warn(
        `roomcast has started without ${late.join(", ")}, so it joins no other machine: load the variables before you call createAdapter`,
      );
    }
  }).unref();
}
