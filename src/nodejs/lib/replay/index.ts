// Replay (`keepMissed`, `rejoin`): a client that reconnects gets the messages that it missed, from any server, before newer ones. The engine keeps
// the log and decides on tickets, replayed messages and verdicts. This side reports joins and leaves, gates rooms while their replay runs
// (`session.ts`), and picks each client's form of a message (`forms.ts`). Socket.IO's own connection state recovery is in `../recovery`.
//
// `docs/design/replay.md` has the limits of the order. These limits concern messages that cannot be decoded or sent:
// - A message that this server's parser cannot read gives its recipients `lost`, and with several in a second, all clients. One that is too large to
//   send gives the members on other servers `unkept`.
// - A client whose parser refuses a kept message skips it, and gets `lost` in all its rooms of the namespace. If it cannot read the offset either,
//   the message ends two connections, and the unfinished rooms then begin anew with `lost` (`client/decoder.ts`). After two connections in a row that
//   end at a refused packet, the client does without connection state recovery, which would repeat it.

import type { BroadcastOptions } from "socket.io-adapter";
import { hangUp } from "../shutdown/hang-up";
import type { Socket } from "../internals/types";
import { wrapNextCall } from "../internals/wrap";
import type { Payload, Received } from "../packets";
import { isShared, nameOf, twin } from "../rooms";
import { GREETING, type LocalEvent, fromRecoveryLog, packetFor, toRecoveryLog } from "./forms";
import type { Host } from "./host";
import { type RoomName, Session } from "./session";
import { setImmediate } from "../timers";
import type { Visitor } from "../writes/broadcasts";
import type { Outlet } from "../writes/outlet";

/** An event as clients with, or without, replay get it. */
interface Form {
  packet: Received;
  write: Visitor<Socket>;
}

/** The replay sessions of one namespace, as its adapter calls them. */
export class Replay {
  /** By socket id. */
  private readonly sessions = new Map<string, Session>();
  /** Sockets whose handshake field the engine has refused. They are clients without replay. */
  private readonly unsupported = new WeakSet<Socket>();
  /** Sockets whose session is closed. They never get another one. */
  private readonly ended = new WeakSet<Socket>();
  /** The engine's number of the last kept broadcast that was read from its queue. Later ones do not precede a leave or a disconnect. */
  private lastBroadcast = 0;

  constructor(private readonly host: Host) {}

  /** A broadcast was read from the queue of the engine. Only a kept one has a number. */
  noteRead(number: number | undefined): void {
    this.lastBroadcast = number ?? this.lastBroadcast;
  }

  /** Reports a join, which `add` carries out. `sinceUs` is the time at which another server issued the join command. */
  join(id: string, rooms: Set<unknown>, sinceUs: number | undefined, add: () => void): void {
    const session = this.sessionOf(id);
    const own = session?.socket.rooms;
    const names = own
      ? namesOf(
          id,
          [...rooms].filter((room) => !own.has(room)),
        )
      : [];
    if (!session || names.length === 0) {
      return add();
    }
    session.join(names, sinceUs);
    try {
      add();
    } finally {
      session.joined(names);
    }
  }

  /** Joins rooms and replays them. Resolves with the reason if the replay is incomplete. */
  async rejoin(socket: Socket, rooms: unknown[], sinceMs?: number): Promise<string | undefined> {
    if (!this.host.isEnabled) {
      this.host.warn(
        "rejoin",
        "`rejoin` only joins: replay of missed messages needs `createAdapter({ keepMissed: true })`",
      );
    }
    const session = this.open(socket);
    if (!session) {
      if (this.ended.has(socket)) {
        // Older versions of Socket.IO would keep the rooms of a disconnected client forever.
        return "pending";
      }
      await socket.join(rooms);
      return undefined;
    }
    const names = namesOf(socket.id, rooms);
    const verdict = session.rejoin(names, sinceMs);
    try {
      socket.join(rooms);
    } finally {
      session.joined(names);
    }
    return verdict;
  }

  /**
   * Socket.IO removes an empty child namespace although a client is still in its middleware. Closes the transport of a page with replay, so that
   * it reconnects to a new namespace with its tickets. Returns whether the socket is such a page.
   */
  forceReconnect(id: string): boolean {
    const socket = this.host.isEnabled ? this.host.socket(id) : undefined;
    if (!socket || this.host.handshake(socket) === undefined) {
      return false;
    }
    this.ended.add(socket);
    setImmediate(() => hangUp(socket.conn));
    return true;
  }

  /** Reports a leave. It also ends the right to a room that the socket has not rejoined yet. */
  leave(id: string, room: unknown): void {
    const session = this.sessionOf(id);
    const other = twin(room);
    // 1 and "1" are one room in the cluster.
    if (
      session &&
      isShared(room) &&
      room !== id &&
      !(other !== undefined && session.socket.rooms.has(other))
    ) {
      session.left(nameOf(room), this.lastBroadcast);
    }
  }

  /** Starts the session of a socket right after its next packet, which is CONNECT. */
  connect(socket: Socket): void {
    const session = this.sessions.get(socket.id);
    if (session?.stage !== "connecting") {
      return;
    }
    session.willConnect(() => this.lastBroadcast);
    wrapNextCall(socket, "packet", (write) => (packet, options) => {
      write(packet, options);
      if (!this.ended.has(socket)) {
        session.connected();
      }
    });
  }

  /** A socket leaves all rooms: because it ends, or because the application has called `leaveAll`. Returns whether it keeps its session. */
  leaveAll(id: string): boolean {
    const session = this.sessions.get(id);
    if (session?.stage === "connected") {
      namesOf(id, [...session.socket.rooms]).forEach((name) => session.left(name, this.lastBroadcast));
      return true;
    }
    this.close(id);
    return false;
  }

  /** A socket has disconnected, or was rejected. */
  close(id: string): void {
    const session = this.sessions.get(id);
    if (session) {
      this.sessions.delete(id);
      this.ended.add(session.socket);
      session.close();
    }
  }

  /** The session that a record of the engine is for. */
  session(id: string): Session | undefined {
    return this.sessions.get(id);
  }

  /** Whether the engine, and not the time of the join, decides which kept messages of a room a socket gets. */
  isReplayed(id: string, name: RoomName): boolean {
    return this.sessions.get(id)?.isReplayed(name) ?? false;
  }

  /** Writes an event to the selected sockets, each in its form. Every form is encoded at most once. */
  broadcast(event: LocalEvent, opts: BroadcastOptions): void {
    if (event.offset === undefined || this.sessions.size === 0) {
      this.host.broadcast(packetFor(this.host.packets, event, false), opts);
    } else {
      this.fanOut(event, opts);
    }
  }

  /** The payload for the log of connection state recovery. */
  toRecoveryLog(event: LocalEvent): Payload {
    return toRecoveryLog(this.host.packets, event);
  }

  /** Converts the events that connection state recovery has for a socket. Pages drop the kept ones when the replay repeats them. */
  fromRecoveryLog(id: string, events: unknown[][]): unknown[][] {
    const hasReplay = this.sessions.has(id);
    const converted = events.map((data) => fromRecoveryLog(data, hasReplay));
    // Over long-polling, these events precede the CONNECT packet.
    return hasReplay && events.length > 0 ? [GREETING, ...converted] : converted;
  }

  /**
   * Pages get a kept event before any `onAnyOutgoing` listener runs. A listener that throws or broadcasts would otherwise let their cursors pass
   * an event that they lack.
   */
  private fanOut(event: LocalEvent, opts: BroadcastOptions): void {
    const { host } = this;
    const held = event.held === true ? true : new Set(event.held);
    const delivery = host.deliver(opts);
    const forms: { plain?: Form; replay?: Form } = {};
    const makeForm = (hasReplay: boolean): Form => {
      const packet = packetFor(host.packets, event, hasReplay);
      return { packet, write: delivery.writer(packet) };
    };
    const listening: { socket: Socket; outlet?: Outlet; form: Form; isWritten: boolean }[] = [];
    delivery.forEach((socket, outlet) => {
      const session = this.sessions.get(socket.id);
      const hasReplay = session !== undefined;
      const isHeld = held === true ? !isOnlyNamed(socket, opts.rooms) : held.size > 0 && held.has(socket.id);
      if (hasReplay && (isHeld || session.isGated(opts.rooms, event.held === undefined))) {
        return;
      }
      const form = (forms[hasReplay ? "replay" : "plain"] ??= makeForm(hasReplay));
      const hasListeners = !!socket._anyOutgoingListeners?.length;
      if (hasReplay || !hasListeners) {
        form.write(socket, outlet);
      }
      if (hasListeners) {
        listening.push({ socket, outlet, form, isWritten: hasReplay });
      }
    });
    for (const { socket, outlet, form, isWritten } of listening) {
      socket.notifyOutgoingListeners?.(form.packet);
      if (!isWritten) {
        form.write(socket, outlet);
      }
    }
  }

  /** The session of a socket, which is opened when it is first needed. */
  private sessionOf(id: string): Session | undefined {
    const socket = this.host.isEnabled ? this.host.socket(id) : undefined;
    return socket && this.open(socket);
  }

  private open(socket: Socket): Session | undefined {
    const { id, conn } = socket;
    const handshake = this.host.handshake(socket);
    if (!this.host.isEnabled || handshake === undefined || this.ended.has(socket)) {
      return undefined;
    }
    const known = this.sessions.get(id);
    if (known?.socket === socket) {
      return known;
    }
    if (this.host.socket(id) !== socket || conn.readyState === "closed") {
      this.ended.add(socket);
      return undefined;
    }
    if (this.unsupported.has(socket)) {
      return undefined;
    }
    // Connection state recovery reuses the id of a socket.
    this.close(id);
    const native = this.host.openSession(id, stringify(handshake));
    if (native === null) {
      this.unsupported.add(socket);
    }
    if (!native) {
      return undefined;
    }
    const session = new Session(this.host, socket, native, () => this.close(id));
    this.sessions.set(id, session);
    // Connection state recovery restores rooms before the socket has a handshake.
    const restored = namesOf(id, [...socket.rooms]);
    if (restored.length > 0) {
      void session.rejoin(restored);
      session.joined(restored);
    }
    return session;
  }
}

/** The names of the rooms that have tickets: all that other servers can address, except the socket's own. */
function namesOf(id: string, rooms: unknown[]): string[] {
  return [...new Set(rooms.filter((room) => room !== id && isShared(room)).map(nameOf))];
}

/** Whether only its id selects a socket. No backfill has brought it such a message. */
function isOnlyNamed({ id, rooms: own }: Socket, rooms: ReadonlySet<unknown>): boolean {
  return rooms.has(id) && (rooms.size === 1 || [...own].every((room) => room === id || !rooms.has(room)));
}

function stringify(handshake: unknown): string {
  try {
    return JSON.stringify(handshake) ?? "null";
  } catch {
    // Clients can send arrays that are nested too deeply.
    return "null";
  }
}
