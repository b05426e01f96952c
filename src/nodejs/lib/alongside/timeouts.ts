// One error for a request to both clusters. A server with `alongside` is asked in both, and counts once.

import { timedOut } from "../adapter";
import type { OldResult } from "./legacy-cluster";

/** How a request over roomcast has ended. */
export interface RoomcastResult {
  /** After a timeout, it names the servers that have not answered. */
  error?: (Error & { missing?: string[] }) | null;
  /** The number of other servers on roomcast. */
  others: number;
  /** The names of the other servers on roomcast that are known to run `alongside`. */
  joined: string[];
  /** The number of answers, if servers without a listener owe none. */
  answers?: number;
}

/** The error of the whole request, if a part has failed. */
export function combinedError({ error, others, joined, answers }: RoomcastResult, old: OldResult): Error | undefined {
  if (error && !error.missing) {
    return error;
  }
  const names = error?.missing ?? [];
  if (old.error && old.missing === 0) {
    // The broker has not said how many servers there are.
    return Object.assign(old.error, { missing: names });
  }
  if (!error && !old.error) {
    return undefined;
  }
  const silent = names.filter((name) => !old.ghosts.includes(name));
  const silentJoined = silent.filter((name) => joined.includes(name)).length;
  const missingInBoth = Math.min(old.missing, silentJoined);
  const missing = names.length + old.missing - missingInBoth;
  const withoutAlongside = Math.max(others - joined.length, silent.length - silentJoined);
  // A server that has crashed leaves the old cluster first.
  const crashed = silentJoined - missingInBoth;
  const servers = Math.max(old.asked + withoutAlongside + crashed, others, missing);
  const expected = answers === undefined ? servers : Math.min(servers, answers + old.answers.length + missing);
  return timedOut(expected - missing, expected, names);
}
