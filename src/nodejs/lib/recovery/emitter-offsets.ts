// The newest offset of each emitter. (pure)
//
// An emitter that was paused before it saw an acknowledgement sends the message again to new servers, however much later. So these offsets
// travel with a session, and do not expire with the log.

import { LEGACY_PREFIX, readOffset } from "./log";

/** The number of emitters that a session remembers. If a forgotten one was paused without `flush`, its last messages can arrive twice. */
export const SESSION_EMITTERS = 32;
/** The most bytes that their offsets take as JSON. */
export const SESSION_EMITTER_BYTES = SESSION_EMITTERS * 52;
/** A counter, which is shorter than a time, or an offset that the engine has assigned. */
const EMITTER_OFFSET = new RegExp(`^[0-9a-z]{1,9}@(?!${LEGACY_PREFIX})|@engine-`);

export class EmitterOffsets {
  /** By sender, the least recent first. */
  private readonly newest = new Map<string, { at: number; offset: string }>();

  /** Beyond `limit` emitters, the least recent one is forgotten. */
  constructor(
    private readonly limit: number,
    offsets: string[] = [],
  ) {
    offsets.forEach((offset) => this.add(offset));
  }

  /** Ignores the offsets of Node.js servers. */
  add(offset: string): void {
    if (!EMITTER_OFFSET.test(offset) || this.covers(offset)) {
      return;
    }
    const { at, server } = readOffset(offset);
    this.newest.delete(server);
    if (this.newest.set(server, { at, offset }).size > this.limit) {
      const [oldest] = this.newest.keys();
      this.newest.delete(oldest);
    }
  }

  covers(offset: string): boolean {
    const newest = this.newest.size > 0 && this.newest.get(offset.slice(offset.indexOf("@") + 1));
    return !!newest && readOffset(offset).at <= newest.at;
  }

  toArray(): string[] {
    return Array.from(this.newest.values(), ({ offset }) => offset);
  }
}

/** Whether a session with these newest offsets has a message. */
export function isCovered(offset: string, emitters: string[] = []): boolean {
  const sender = offset.slice(offset.indexOf("@"));
  return emitters.some((newest) => newest.endsWith(sender) && readOffset(offset).at <= readOffset(newest).at);
}
