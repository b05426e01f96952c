// Tracks the rooms whose legacy broadcasts this server receives. Legacy messages are not in the replay log, so a replay is complete only if none was
// sent during the gap. A server cannot know that for the time before it subscribed: with sharded Redis it only receives the rooms that it subscribes
// to, and a dynamic namespace receives nothing while it is closed.

import { clearTimeout, setTimeout } from "../timers";

/** How long a room stays covered after its last member has left, in milliseconds: the retention of the replay log. */
const LINGER_MS = 60_000;

export class Coverage {
  /** The covered rooms. A room without members has the timer that ends its coverage. */
  private readonly rooms = new Map<string, NodeJS.Timeout | undefined>();

  constructor(
    /** Records that unkept messages may have been sent to a room until now. */
    private readonly markUnkept: (room: string) => void,
    private readonly unsubscribe: (room: string) => void,
  ) {}

  /** A room gains a member. Every reconnecting client is such a member, so no replay is judged without this record. */
  add(room: string): void {
    if (!this.rooms.has(room)) {
      this.markUnkept(room);
    }
    clearTimeout(this.rooms.get(room));
    this.rooms.set(room, undefined);
  }

  /** A room has lost its last member, which may reconnect. */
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
