// Which rooms a server with `alongside` hears in the old cluster. Messages of old servers are not kept, so a replay is only complete for a gap in
// which none was sent. A server cannot know that for the time before it listened: with sharded Redis it only hears the rooms that it subscribes
// to, and a dynamic namespace hears nothing while it is closed.

/** How long a room stays covered after its last member has gone, in milliseconds: the time for which messages are kept. */
const LINGER_MS = 60_000;

export class Coverage {
  /** The covered rooms. Those without members have the timer that ends their coverage. */
  private readonly rooms = new Map<string, NodeJS.Timeout | undefined>();

  constructor(
    /** Records that unkept messages may have been sent to a room until now. */
    private readonly markUnkept: (room: string) => void,
    private readonly unsubscribe: (room: string) => void,
  ) {}

  /** A room gets a member. Every returning client is such a member, so no replay is judged without this mark. */
  add(room: string): void {
    if (!this.rooms.has(room)) {
      this.markUnkept(room);
    }
    clearTimeout(this.rooms.get(room));
    this.rooms.set(room, undefined);
  }

  /** A room has lost its last member, who may come back. */
  release(room: string): void {
    clearTimeout(this.rooms.get(room));
    this.rooms.set(room, setTimeout(() => this.remove(room), LINGER_MS).unref());
  }

  /** Unsubscribes from the rooms without members. */
  close(): void {
    this.rooms.forEach((timer, room) => timer && this.remove(room));
  }

  private remove(room: string): void {
    clearTimeout(this.rooms.get(room));
    this.rooms.delete(room);
    this.unsubscribe(room);
  }
}
