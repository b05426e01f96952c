// Warnings that clients can cause as often as they like.

import { warn } from "./log";

/** A warning of one kind comes at most so often, in milliseconds. */
const PAUSE_MS = 60_000;

export class Warnings {
  /** When a warning of a kind came last, and how many were left out since. */
  private readonly kinds = new Map<string, { at: number; more: number }>();

  /** Warns, or counts it for the next warning of this kind. */
  warn(kind: string, text: string): void {
    const last = this.kinds.get(kind);
    const now = Date.now();
    // The clock may have been set back.
    if (last && Math.abs(now - last.at) < PAUSE_MS) {
      last.more += 1;
      return;
    }
    warn(last?.more ? `${text} (and ${last.more} more like it)` : text);
    this.kinds.set(kind, { at: now, more: 0 });
  }
}
