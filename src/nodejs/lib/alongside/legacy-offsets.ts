// Assigns recovery offsets to the messages of legacy servers, which have none. Every roomcast server derives the same offset for a message, so a
// client that changes servers neither misses it nor receives it twice.
//
// The exception is a message that equals an earlier one, such as `emit("refresh")`: until 2 s after the move, or 20 s after a slow one, it can be
// missed or repeated although `recovered` is true. A counter or a timestamp in the message avoids that.

import { createHash } from "node:crypto";
import { LEGACY_PREFIX } from "../recovery/log";

/** The period over which identical legacy messages are counted, in milliseconds. */
const PERIOD_MS = 10_000;
/** An upper bound for the messages that can arrive in one period. */
const MAX_PER_PERIOD = 1e6;

/**
 * The offset is a hash of the message. If that offset is taken, a counter is added, which restarts in each period. Each server counts independently,
 * so the offsets of identical messages can differ between servers.
 */
export class LegacyOffsets {
  private period = 0;
  private readonly counts = new Map<string, number>();

  next(body: Buffer, rooms: string[], except: string[], isTaken: (offset: string) => boolean): string {
    const period = Math.floor(Date.now() / PERIOD_MS);
    if (period !== this.period) {
      this.period = period;
      this.counts.clear();
    }
    const text =
      LEGACY_PREFIX +
      createHash("sha1")
        .update(JSON.stringify([rooms, except]))
        .update(body)
        .digest("base64url")
        .slice(0, 16);
    const count = (this.counts.get(text) ?? 0) + 1;
    this.counts.set(text, count);
    const first = `0@${text}`;
    return isTaken(first) ? `${(period * MAX_PER_PERIOD + count).toString(36)}@${text}` : first;
  }
}
