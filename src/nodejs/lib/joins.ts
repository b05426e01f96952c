// The times at which clients connected and joined rooms. A message or command from another server must not reach clients that arrived after it was
// sent.

/** The minimum retention of the times, in microseconds. Messages from other servers are hardly ever delayed for longer. */
const RETENTION_US = 30_000_000;
/** The limit of the list of the newest joins. When it is full, its older half is dropped. */
const MAX_NEWEST = 1024;

/** Times are on the engine clock. A connection counts as a join to the room that is named after the socket id. */
export class RecentJoins {
  /** The time of each join, by socket id and room. */
  private readonly times = new Map<string, Map<unknown, number>>();
  /** The newest joins in order, each with `latestUs` before it. */
  private readonly newest: { id: string; previousUs: number }[] = [];
  private latestUs = -Infinity;
  private prunedUs = -Infinity;

  add(id: string, room: unknown, us: number): void {
    if (us > this.prunedUs + RETENTION_US) {
      this.prune(us);
    }
    if (this.newest.push({ id, previousUs: this.latestUs }) === MAX_NEWEST) {
      this.newest.splice(0, MAX_NEWEST / 2);
    }
    this.latestUs = Math.max(this.latestUs, us);
    this.times.set(id, (this.times.get(id) ?? new Map()).set(room, us));
  }

  /** Moves a join back to an earlier time, at which another server issued the same join command. */
  backdate(id: string, room: unknown, us: number): void {
    if (this.isAfter(id, room, us)) {
      this.times.get(id)!.set(room, us);
    }
  }

  remove(id: string, room: unknown): void {
    this.times.get(id)?.delete(room);
  }

  removeAll(id: string): void {
    this.times.delete(id);
  }

  isAfter(id: string, room: unknown, us: number): boolean {
    return (this.times.get(id)?.get(room) ?? -Infinity) > us;
  }

  isAnyAfter(us: number): boolean {
    return this.latestUs > us;
  }

  /** Visits at least those of `ids` that have a join after `us`, perhaps repeatedly. A large room has far fewer such joins than members. */
  forEachCandidate(
    ids: ReadonlySet<string> | ReadonlyMap<string, unknown> | undefined,
    us: number,
    visit: (id: string) => void,
  ): void {
    const { newest } = this;
    if (!ids?.size || newest.length === 0) {
      return;
    }
    if (newest[Math.max(newest.length - ids.size, 0)].previousUs > us) {
      return ids.forEach((_, id) => visit(id));
    }
    let index = newest.length;
    do {
      index -= 1;
      if (ids.has(newest[index].id)) {
        visit(newest[index].id);
      }
    } while (newest[index].previousUs > us);
  }

  private prune(nowUs: number): void {
    this.prunedUs = nowUs;
    for (const [id, rooms] of this.times) {
      rooms.forEach((us, room) => us < nowUs - RETENTION_US && rooms.delete(room));
      if (rooms.size === 0) {
        this.times.delete(id);
      }
    }
  }
}
