// Visits the recipients of a broadcast like `Adapter.apply`, without its four hash lookups for each. A busy or large room has a mirror of its
// members, which follows joins and leaves, also those that a listener makes during the visit.

import type { Adapter, BroadcastOptions } from "socket.io-adapter";
import type { Client, Socket } from "../internals/types";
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
  private readonly followed = new WeakSet<Ids>();

  constructor(
    private readonly adapter: Adapter,
    private readonly outletOf: (client: Client) => Outlet,
  ) {}

  /** Connection state recovery gives a new socket the id of an old one. */
  connected(id: string): void {
    const member = this.byId.get(id);
    if (member) {
      member.socket = undefined;
    }
  }

  removed(id: string): void {
    this.byId.delete(id);
  }

  /** Frees the mirror of a room that is small and quiet. */
  forget(ids: Ids): void {
    this.mirrors.delete(ids);
  }

  /** `mirrored` is the selected room that gets a mirror. */
  forEach(
    { rooms, except }: BroadcastOptions,
    mirrored: Ids,
    action: (socket: Socket, outlet: Outlet) => void,
  ): void {
    const { adapter } = this;
    const visit = ++this.lastVisit;
    except?.forEach((room) => adapter.rooms.get(room)?.forEach((id) => (this.member(id).visit = visit)));
    this.isVisiting = true;
    try {
      if (rooms.size === 0) {
        this.visitMirror(mirrored, action);
      }
      for (const room of rooms) {
        const ids = adapter.rooms.get(room);
        if (ids === mirrored) {
          this.visitMirror(mirrored, action);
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
    if (mirror?.size !== ids.size) {
      mirror = new Map(Array.from(ids.keys(), (id) => [id, this.member(id)]));
      this.mirrors.set(ids, mirror);
      this.follow(ids);
    }
    for (const member of mirror.values()) {
      this.visit(member, action);
    }
  }

  /** Hooks the collection itself, because applications also edit `adapter.rooms` and `adapter.sids` directly, which emits no event. */
  private follow(ids: Ids): void {
    if (this.followed.has(ids)) {
      return;
    }
    this.followed.add(ids);
    beforeCall(ids, "add" in ids ? "add" : "set", (id) => this.mirrors.get(ids)?.set(id, this.member(id)));
    beforeCall(ids, "delete", (id) => this.mirrors.get(ids)?.delete(id));
    beforeCall(ids, "clear", () => this.mirrors.get(ids)?.clear());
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

/** The wrapper is not enumerable, so the collection is logged and compared as before. */
function beforeCall(ids: Ids, name: string, listener: (id: string) => void): void {
  const method = Reflect.get(ids, name) as (...args: unknown[]) => unknown;
  const value = (id: string, rooms?: unknown): unknown => {
    listener(id);
    return method.call(ids, id, rooms);
  };
  Object.defineProperty(ids, name, { value, writable: true, configurable: true });
}
