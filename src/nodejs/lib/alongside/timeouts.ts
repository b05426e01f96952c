// Combines the errors of a request to both clusters into one. A dual server gets the request in both clusters, and counts once.
//
// The error has the responses of both clusters, but `missing` names only roomcast servers. In a namespace that only some servers have opened, the
// counts can omit legacy servers. Socket.IO's own error for acknowledgements from clients has no counts.

import { incomplete } from "../adapter";
import type { LegacyResult } from "./legacy-cluster";

/** The outcome of a request over roomcast. */
export interface RoomcastResult {
  /** After a timeout, it lists the servers that have not responded. */
  error?: (Error & { missing?: string[]; failures?: string[] }) | null;
  /** The number of other servers on roomcast. */
  others: number;
  /** The ids of the other roomcast servers that are known to run `alongside`. */
  dual: string[];
  /** The number of responses, for requests to which servers without a listener need not respond. */
  responses?: number;
}

/** The error of the whole request, if a part has failed. */
export function combinedError(
  { error, others, dual, responses }: RoomcastResult,
  legacy: LegacyResult,
): Error | undefined {
  if (error && !error.missing) {
    return error;
  }
  const names = error?.missing ?? [];
  if (legacy.error && legacy.missing === 0) {
    // The broker has not reported the number of servers.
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
  // A server that has crashed leaves the legacy cluster first.
  const crashed = unresponsiveDual - missingInBoth;
  const servers = Math.max(legacy.asked + withoutAlongside + crashed, others, missing);
  const expected =
    responses === undefined ? servers : Math.min(servers, responses + legacy.responses.length + missing);
  return incomplete(expected - missing, expected, names, error?.failures);
}
