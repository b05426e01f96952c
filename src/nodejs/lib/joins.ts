// The times at which clients connected and joined rooms. A message or command from another server must not reach clients that arrived after it was
// sent.

/** The minimum retention of the times, in microseconds. Messages from other servers are hardly ever delayed for longer. */
const RETENTION_US = 30_000_000;

/** Times are on the engine clock. A connection counts as a join to the room that is named after the socket id. */
export class RecentJoins {
  /** The time of each join, by socket id and room. */
  private readonly times = new Map<string, Map<unknown, number>>();
  private latestUs = -Infinity;
  private prunedUs = -Infinity;

  add(id: string, room: unknown, us: number): void {
    if (us > this.prunedUs + RETENTION_US) {
      this.prune(us);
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
