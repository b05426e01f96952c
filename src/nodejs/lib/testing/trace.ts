// A bounded log of the events of each server in a test, for failure messages.

import { performance } from "../timers";

/** The maximum number of entries. Beyond it, the oldest are dropped. */
const MAX_ENTRIES = 500;

export class Trace {
  private readonly began = performance.now();
  private readonly entries: string[] = [];
  private dropped = 0;

  /** `source` is the id of a server, or `*` for the test. */
  add(source: string, text: string): void {
    const seconds = ((performance.now() - this.began) / 1000).toFixed(3);
    if (this.entries.push(`${seconds.padStart(9)}  ${source.padEnd(3)} ${text}`) > MAX_ENTRIES) {
      this.entries.shift();
      this.dropped += 1;
    }
  }

  toString(): string {
    return [
      ...(this.dropped > 0 ? [`(${this.dropped} earlier entries are left out)`] : []),
      ...this.entries,
    ].join("\n");
  }
}
