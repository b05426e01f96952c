// Visits the recipients of a broadcast like `Adapter.apply`, without its four hash lookups for each. A busy room has a mirror of its members, which
// follows joins and leaves, also those that a listener makes during the visit.

import type { Adapter, BroadcastOptions } from "socket.io-adapter";
import type { Client, Socket } from "./internals";
import type { Outlet } from "./outlet";

/** The socket ids of a room, or of the whole namespace. */
export type Ids = ReadonlySet<string> | ReadonlyMap<string, unknown>;

interface Member {
  id: string;
  /** Both are missing while the socket is in a middleware. */
  socket: Socket | undefined;
  outlet: Outlet | undefined;
  /** The last visit that has reached or excepted it. */
  visit: number;
}

export class Members {
  /** Visits cannot be nested. */
  isVisiting = false;
  private lastVisit = 0;
  private readonly byId = new Map<string, Member>();
  private readonly mirrors = new WeakMap<Ids, Map<string, Member>>();

  constructor(
    private readonly adapter: Adapter,
    private readonly outletOf: (client: Client) => Outlet,
  ) {}

  joined(room: string, id: string): void {
    this.mirrors.get(this.adapter.sids)?.set(id, this.member(id));
    this.mirrors.get(this.adapter.rooms.get(room)!)?.set(id, this.member(id));
  }

  left(room: string, id: string): void {
    this.mirrors.get(this.adapter.rooms.get(room)!)?.delete(id);
  }

  /** Connection state recovery gives a new socket the id of an old one. */
  connected(id: string): void {
    const member = this.byId.get(id);
    if (member) {
      member.socket = undefined;
    }
  }

  removed(id: string): void {
    this.mirrors.get(this.adapter.sids)?.delete(id);
    this.byId.delete(id);
  }

  /** Frees the mirror of a room that is quiet. */
  forget(ids: Ids): void {
    this.mirrors.delete(ids);
  }

  /** `busy` is the selected room that gets a mirror. */
  forEach({ rooms, except }: BroadcastOptions, busy: Ids, action: (socket: Socket, outlet: Outlet) => void): void {
    const { adapter } = this;
    const visit = ++this.lastVisit;
    except?.forEach((room) => adapter.rooms.get(room)?.forEach((id) => (this.member(id).visit = visit)));
    this.isVisiting = true;
    try {
      if (rooms.size === 0) {
        this.visitMirror(busy, action);
      }
      for (const room of rooms) {
        const ids = adapter.rooms.get(room);
        if (ids === busy) {
          this.visitMirror(busy, action);
        } else {
          ids?.forEach((id) => this.visit(this.member(id), action));
        }
      }
    } finally {
      this.isVisiting = false;
    }
  }

  private visitMirror(ids: Ids, action: (socket: Socket, outlet: Outlet) => void): void {
    let mirror = this.mirrors.get(ids);
    // The sizes differ after a change without an event, such as a socket that stays in the namespace without any room.
    if (mirror?.size !== ids.size) {
      mirror = new Map(Array.from(ids.keys(), (id) => [id, this.member(id)]));
      this.mirrors.set(ids, mirror);
    }
    for (const member of mirror.values()) {
      this.visit(member, action);
    }
  }

  private visit(member: Member, action: (socket: Socket, outlet: Outlet) => void): void {
    if (member.socket?.connected !== true) {
      member.socket = this.adapter.nsp.sockets.get(member.id);
      member.outlet = member.socket && this.outletOf(member.socket.client);
    }
    if (member.visit !== this.lastVisit && member.socket !== undefined) {
      member.visit = this.lastVisit;
      action(member.socket, member.outlet!);
    }
  }

  private member(id: string): Member {
    let member = this.byId.get(id);
    if (!member) {
      member = { id, socket: undefined, outlet: undefined, visit: 0 };
      this.byId.set(id, member);
    }
    return member;
  }
}
