// Tracks the numbered messages that one client receives from one sender: duplicates, reordering and losses.
export class Account {
  got = 0;
  twice = 0;
  disordered = 0;
  // Sequence numbers that were overtaken by a later one and may still arrive.
  skipped = new Set();

  constructor(first) {
    Object.assign(this, { first, next: first });
  }

  take(number) {
    // Sent before the client had joined.
    if (number < this.first) return;
    this.got += 1;
    if (number < this.next) {
      if (this.skipped.delete(number)) this.disordered += 1;
      else this.twice += 1;
      return;
    }
    for (; this.next < number; this.next += 1) this.skipped.add(this.next);
    this.next += 1;
  }

  lost(from, to) {
    const last = from.mayEnd ? from.acknowledged : from.sent;
    const isOwedTheLast = !to.mayEnd && !from.wasKilled;
    return this.skipped.size + (isOwedTheLast ? Math.max(0, last + 1 - this.next) : 0);
  }
}
