// The room subscriptions of a server with `alongside`. With sharded Redis, each room has a channel, to which the official adapter subscribes while
// the room has members. Here the subscription also lasts while a client may reconnect to the room.
//
// As with the official adapter, a room's first member misses legacy messages until the subscription takes effect: one round trip, or two if the room
// has just closed. A recovered session waits at most 1 s for it. Its client can miss legacy messages if Redis takes longer, has several nodes, or
// delivers later to the server that the client leaves.

import { nameOf } from "../rooms";
import type { Coverage } from "./coverage";

/** The length of a socket id. In the mode `dynamic`, nothing is published on the channel of a room whose name has this length. */
const ID_LENGTH = 20;

export class Channels {
  /** The rooms that the official adapter has subscribed to, by cluster room name. */
  private readonly subscribed = new Map<string, unknown>();
  /** The open rooms that `coverage` tracks. It ends their subscriptions. */
  private readonly covered = new Set<string>();
  private readonly coverage: Coverage | undefined;
  /** The channels of a newer adapter of the namespace, over the same connection. */
  private successor: Channels | undefined;
  private isClosed = false;

  constructor(
    /** The official adapter. */
    private readonly responder: any,
    createCoverage: (unsubscribe: (name: string) => void) => Coverage | undefined,
  ) {
    this.coverage = createCoverage((name) => this.unsubscribe(name));
  }

  /** A room has its first member. */
  open(room: unknown): void {
    this.add(room, this.responder.sids.has(room));
  }

  /** Holds a room for a client that may reconnect. Its socket is gone, so only the length distinguishes a socket id from another room name. */
  hold(name: string): void {
    this.add(name, name.length === ID_LENGTH);
  }

  /** A room has no members, and is not held for any client. */
  release(name: string): void {
    if (this.covered.delete(name)) {
      this.coverage!.release(name);
    } else {
      this.unsubscribe(name);
    }
  }

  /** From now on, subscriptions that a newer adapter of the namespace uses are left in place. */
  yieldTo(successor: Channels): void {
    this.successor = successor;
  }

  /** Ends all subscriptions. Later calls do nothing, because a new adapter of the namespace may use the same channels. */
  close(): void {
    this.isClosed = true;
    this.covered.clear();
    this.coverage?.close();
    this.subscribed.forEach((_, name) => this.unsubscribe(name));
  }

  private add(room: unknown, isPrivate: boolean): void {
    if (this.isClosed) {
      return;
    }
    const name = nameOf(room);
    if (this.coverage && !isPrivate) {
      this.covered.add(name);
      this.coverage.add(name);
    }
    const hasChannel = !isPrivate || this.responder.opts?.subscriptionMode === "dynamic-private";
    if (hasChannel && !this.subscribed.has(name)) {
      this.subscribed.set(name, room);
      this.emitRoomEvent("create-room", room);
    }
  }

  private unsubscribe(name: string): void {
    const room = this.subscribed.get(name);
    if (this.subscribed.delete(name) && !this.successor?.uses(name)) {
      this.emitRoomEvent("delete-room", room);
    }
  }

  private uses(name: string): boolean {
    return this.subscribed.has(name) || !!this.successor?.uses(name);
  }

  /** The official adapter skips the rooms of connected sockets. Its sockets are hidden here, so that both room events are treated alike. */
  private emitRoomEvent(event: "create-room" | "delete-room", room: unknown): void {
    const { responder } = this;
    const { sids } = responder;
    responder.sids = NO_SOCKETS;
    try {
      responder.emit(event, room);
    } finally {
      responder.sids = sids;
    }
  }
}

const NO_SOCKETS: ReadonlyMap<string, Set<string>> = new Map();
