// One error for a request to both clusters. A server with `alongside` is asked in both, and counts once.

import { timedOut } from "../adapter";
import type { OldResult } from "../old-cluster";

/** How a request over roomcast has ended. */
export interface RoomcastResult {
  /** After a timeout, it names the servers that have not answered. */
  error?: (Error & { missing?: string[] }) | null;
  /** The number of other servers on roomcast. */
  others: number;
  /** The number of answers, if servers without a listener owe none. */
  answers?: number;
}

/** The error of the whole request, if a part has failed. */
export function combinedError({ error, others, answers }: RoomcastResult, old: OldResult): Error | undefined {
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
  const missingInBoth = Math.min(old.missing, names.filter((name) => !old.ghosts.includes(name)).length);
  const missing = names.length + old.missing - missingInBoth;
  // One cluster contains the other: the old one while old servers run, and roomcast afterwards.
  const servers = Math.max(old.asked, others, missing);
  const expected = answers === undefined ? servers : Math.min(servers, answers + old.answers.length + missing);
  return timedOut(expected - missing, expected, names);
}
