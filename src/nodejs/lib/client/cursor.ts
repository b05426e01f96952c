// Offsets identify messages, and a cursor summarizes the offsets that a client has received: the highest number from each origin.

/** An offset: the origin, which is the emitting server incarnation, and the number of the message there. */
export const OFFSET = /^([\w-]{8})\.(\d{1,20})$/;
/** The number of origins that servers accept in a cursor. */
const MAX_ORIGINS = 4096;
/** The number of offsets that are remembered for deduplication. */
const MAX_RECENT_OFFSETS = 16_384;
/** Twice the longest time for which servers keep a message. */
const RETENTION_MS = 600_000;

/** Lower numbers come from emitters. */
const FIRST_STAMP = 2 ** 48;
/** The entry that stands for all emitters: the client has their messages that had reached a server by this stamp. */
const ALL_EMITTERS = "________";

/** Splits an offset into origin and number. Positions have the same form. */
export function parseOffset(text: string): [origin: string, number: number] | undefined {
  const match = OFFSET.exec(text);
  return match && Number.isSafeInteger(Number(match[2])) ? [match[1], Number(match[2])] : undefined;
}

interface CursorEntry {
  readonly number: number;
  /** The stamp of the first position after the entry was raised. */
  readonly stampUs?: number;
}

/** The highest message number received from each origin. */
export class Cursor {
  constructor(private readonly entries = new Map<string, CursorEntry>()) {}

  copy(): Cursor {
    return new Cursor(new Map(this.entries));
  }

  raise(origin: string, number: number): void {
    this.put(origin, { number });
  }

  /** Raises this cursor to the maximum of both, for each origin. */
  merge(other: Cursor): void {
    other.entries.forEach((entry, origin) => this.put(origin, entry));
  }

  /** Replaces the entries of emitters with one stamp that covers their messages, except those in `keep`. */
  retireEmitters(until: number, keep: string[]): void {
    const kept = new Set(keep);
    for (const [origin, { number }] of this.entries) {
      if (number < FIRST_STAMP && !kept.has(origin)) this.entries.delete(origin);
    }
    this.raise(ALL_EMITTERS, until);
  }

  /** Drops origins whose messages have expired on all servers, judged by the stamp of a new position. */
  prune(stampUs: number): void {
    for (const [origin, entry] of this.entries) {
      if (entry.stampUs === undefined) this.entries.set(origin, { ...entry, stampUs });
      else if (stampUs - entry.stampUs > RETENTION_MS * 1000) this.entries.delete(origin);
    }
  }

  toJSON(): Record<string, number> {
    return Object.fromEntries([...this.entries].map(([origin, { number }]) => [origin, number]));
  }

  private put(origin: string, entry: CursorEntry): void {
    if (entry.number <= (this.entries.get(origin)?.number ?? -1)) return;
    // The map is ordered by the last raise, so the limit evicts the origin that has been quiet for longest.
    this.entries.delete(origin);
    this.entries.set(origin, entry);
    if (this.entries.size > MAX_ORIGINS) this.entries.delete(this.entries.keys().next().value!);
  }
}

/** The newest offsets. A message that was sent to several rooms can be replayed for each of them. */
export class RecentOffsets {
  private readonly offsets = new Set<string>();
  private readonly ring: string[] = [];
  private next = 0;

  /** Remembers an offset, and returns whether it is new. */
  add(offset: string): boolean {
    if (this.offsets.has(offset)) return false;
    this.offsets.delete(this.ring[this.next]);
    this.offsets.add(offset);
    this.ring[this.next] = offset;
    this.next = (this.next + 1) % MAX_RECENT_OFFSETS;
    return true;
  }
}
