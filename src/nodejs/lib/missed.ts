// Clients that come back get what they missed, also from servers in Rust. The engine keeps the messages; Socket.IO's own recovery is in
// `recovery.ts`.

import type { BroadcastOptions } from "socket.io-adapter";
import type { RoomcastAdapter } from "./adapter";
import { isMark } from "./client";
import type { NativeBack } from "./native";
import { nameOf } from "./rooms";

/** A client that has not got yet what it missed in these rooms. `null` stands for the whole namespace. */
interface Coming {
  id: string;
  rooms: Map<string | null, any>;
}

/** The clients of one namespace. */
export class Missed {
  /** What the clients have said, by their sockets. */
  private readonly backs = new WeakMap<object, NativeBack>();
  /** Rooms for sockets that are not connected yet. */
  private readonly early = new WeakMap<object, any[]>();
  private readonly coming = new Set<Coming>();
  /** The name of this run. None if nothing is kept. */
  private run: string | undefined;

  constructor(private readonly adapter: RoomcastAdapter) {}

  /** Adds a mark to an event that `isKept`. Any other one gets an empty mark if its last argument looks like one: a user may have sent that. */
  mark(data: unknown[], isKept: boolean): unknown[] {
    const node = this.adapter.node;
    if (!node.options.keepMissed) {
      return data;
    }
    if (!isKept) {
      return isMark(data.at(-1)) ? [...data, { "~": "" }] : data;
    }
    this.run ??= this.adapter.native!.runName();
    return [...data, { "~": `${this.run}.${node.nextMark(this.adapter.native!.now())}` }];
  }

  /** Leaves out the clients that still wait for earlier messages. They get this one from the engine. */
  without(opts: BroadcastOptions, names: string[]): BroadcastOptions {
    const isFor = ({ rooms }: Coming) => (names.length > 0 ? names.some((name) => rooms.has(name)) : rooms.has(null));
    const waiting = this.coming.size > 0 ? [...this.coming].filter(isFor) : [];
    return waiting.length > 0 ? { ...opts, except: new Set([...(opts.except ?? []), ...waiting.map(({ id }) => id)]) } : opts;
  }

  /** A client is connected. Messages to everybody come without a call of the application. */
  connected(socket: any): void {
    const back = this.backs.has(socket) ? undefined : this.read(socket);
    if (back) {
      this.backs.set(socket, back);
      void this.come(socket, back, [null, ...(this.early.get(socket) ?? [])]);
    }
  }

  async rejoin(socket: any, rooms: any[]): Promise<boolean> {
    const { options, warnings } = this.adapter.node;
    if (!options.keepMissed) {
      warnings.warn("rejoin", "`rejoin` only joins: clients get what they missed with `createAdapter({ keepMissed: true })`");
    }
    const back = this.backs.get(socket);
    if (back) {
      // Socket.IO would keep the rooms of a client that has gone for ever. An earlier call makes the client join when it has what it missed.
      const isComing = (room: unknown) => [...this.coming].some(({ id, rooms }) => id === socket.id && rooms.has(nameOf(room)));
      return socket.connected && this.come(socket, back, rooms.filter((room) => !isComing(room)));
    }
    if (!socket.connected && this.read(socket)) {
      this.early.set(socket, [...(this.early.get(socket) ?? []), ...rooms]);
    } else {
      await socket.join(rooms);
    }
    return true;
  }

  /** A client has left a room, perhaps before it was back there. */
  left(id: string, room: unknown): void {
    this.coming.forEach((coming) => coming.id === id && coming.rooms.delete(nameOf(room)));
    const socket = this.adapter.nsp.sockets.get(id);
    const back = socket && this.backs.get(socket);
    if (socket && back) {
      back.left(nameOf(room));
      // Otherwise the page would not get what is said to all but this room.
      socket.emit("rejoined", nameOf(room), null, true);
    }
  }

  /** Reads what a page says. None if it does not use `keepUp`. */
  private read(socket: any): NativeBack | null | undefined {
    const said = socket.handshake.auth?.roomcast;
    try {
      return said && this.adapter.native?.back(socket.id, JSON.stringify(said));
    } catch {
      // Clients can send lists in lists that are too deep for JSON.
      return undefined;
    }
  }

  private come(socket: any, back: NativeBack, rooms: any[]): Promise<boolean> {
    const node = this.adapter.node;
    const coming: Coming = { id: socket.id, rooms: new Map(rooms.map((room) => [room === null ? null : nameOf(room), room])) };
    return new Promise((resolve) => {
      const number = node.ask({
        answer: () => {
          // The engine has to know what was emitted here until now.
          node.outgoing.flush();
          back.rest(number).forEach(({ head, payload }) => node.incoming.take(JSON.parse(head), payload));
          this.coming.delete(coming);
          this.enter(socket, coming);
          known.forEach((name) => name === null || this.adapter.release(name));
        },
        end: (missing) => resolve(missing.length === 0),
      });
      const known = back.rejoin(number, [...coming.rooms.keys()]);
      const joined = [...coming.rooms].filter(([name]) => !known.includes(name));
      joined.forEach(([name]) => coming.rooms.delete(name));
      if (known.length > 0) {
        this.coming.add(coming);
      }
      if (known.includes(null)) {
        // The log has what other servers have said to everybody until now.
        this.adapter.joins(socket.id, socket.id, this.adapter.native!.now());
      }
      socket.join(joined.flatMap(([, room]) => room ?? []));
    });
  }

  /** A client has what it missed. */
  private enter(socket: any, { id, rooms }: Coming): void {
    if (socket.connected) {
      const joined = [...rooms.values()].filter((room) => room !== null);
      socket.join(joined);
      // Only now: messages that were in the queue before the client came are in the log, too.
      this.adapter.wasIn(new Set([id]), new Set(rooms.has(null) ? [id, ...joined] : joined));
    }
  }
}
