// One error for a request to both clusters. A server with `alongside` is asked in both, and counts once.

import { timedOut } from "../adapter";
import type { LegacyResult } from "./legacy-cluster";

/** How a request over roomcast has ended. */
export interface RoomcastResult {
  /** After a timeout, it names the servers that have not answered. */
  error?: (Error & { missing?: string[] }) | null;
  /** The number of other servers on roomcast. */
  others: number;
  /** The names of the other servers on roomcast that are known to run `alongside`. */
  dual: string[];
  /** The number of answers, if servers without a listener owe none. */
  responses?: number;
}

/** The error of the whole request, if a part has failed. */
export function combinedError({ error, others, dual, responses }: RoomcastResult, legacy: LegacyResult): Error | undefined {
  if (error && !error.missing) {
    return error;
  }
  const names = error?.missing ?? [];
  if (legacy.error && legacy.missing === 0) {
    // The broker has not said how many servers there are.
    return Object.assign(legacy.error, { missing: names });
  }
  if (!error && !legacy.error) {
    return undefined;
  }
  const unresponsive = names.filter((name) => !legacy.deferred.includes(name));
  const unresponsiveDual = unresponsive.filter((name) => dual.includes(name)).length;
  const missingInBoth = Math.min(legacy.missing, unresponsiveDual);
  const missing = names.length + legacy.missing - missingInBoth;
  const withoutAlongside = Math.max(others - dual.length, unresponsive.length - unresponsiveDual);
  // A server that has crashed leaves the old cluster first.
  const crashed = unresponsiveDual - missingInBoth;
  const servers = Math.max(legacy.asked + withoutAlongside + crashed, others, missing);
  const expected = responses === undefined ? servers : Math.min(servers, responses + legacy.responses.length + missing);
  return timedOut(expected - missing, expected, names);
}
