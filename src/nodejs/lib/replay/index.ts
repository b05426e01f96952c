// Replay (`keepMissed`, `rejoin`): a client that reconnects gets the messages that it missed, from any server. The engine keeps the log and decides
// on tickets, replayed messages and verdicts. This side reports joins and leaves, gates rooms while their replay runs (`session.ts`), and picks
// each client's form of a message (`forms.ts`). Socket.IO's own connection state recovery is in `recovery.ts`.

import type { BroadcastOptions } from "socket.io-adapter";
import { isMark } from "../client";
import type { Payload, Received } from "../packets";
import { isShared, nameOf, twin } from "../rooms";
import { GREETING, type LocalEvent, type Version, endsInMark, fromRecoveryLog, packetFor, payloadFor } from "./forms";
import type { Host, Socket } from "./host";
import { type RoomName, Session } from "./session";

/** The replay sessions of one namespace, as its adapter calls them. */
export class Replay {
  /** By socket id. */
  private readonly sessions = new Map<string, Session>();
  /** The sessions whose CONNECT packet has been written, by version. */
  private readonly connected = { 1: new Set<Session>(), 2: new Set<Session>() };
  /** The sessions that have a gated room. */
  private readonly catchingUp = new Set<Session>();
  /** Sockets whose session is closed. They never get another one. */
  private readonly ended = new WeakSet<Socket>();

  constructor(private readonly host: Host) {}

  /** Reports a join, which `add` carries out. `sinceUs` is the time at which another server has ordered it. */
  join(id: string, rooms: Set<unknown>, sinceUs: number | undefined, add: () => void): void {
    const session = this.sessionOf(id);
    const own = session?.socket.rooms;
    const names = own ? namesOf(id, [...rooms].filter((room) => !own.has(room))) : [];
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
      this.host.warn("rejoin", "`rejoin` only joins: clients get what they missed with `createAdapter({ keepMissed: true })`");
    }
    const session = this.open(socket);
    if (!session) {
      if (this.ended.has(socket)) {
        // Older versions of Socket.IO would keep the rooms of a client that has gone for ever.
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
  sendAway(id: string): boolean {
    const socket = this.host.isEnabled ? this.host.socket(id) : undefined;
    if (!socket || this.host.handshake(socket) === undefined) {
      return false;
    }
    this.ended.add(socket);
    setImmediate(() => socket.conn.close());
    return true;
  }

  /** Reports a leave. It also ends the right to a room that the socket has not rejoined yet. */
  leave(id: string, room: unknown): void {
    const session = this.sessionOf(id);
    const other = twin(room);
    // 1 and "1" are one room in the cluster.
    if (session && isShared(room) && room !== id && !(other !== undefined && session.socket.rooms.has(other))) {
      session.left(nameOf(room));
    }
  }

  /** Starts the session of a socket right behind its next packet, which is CONNECT. */
  connect(socket: Socket): void {
    const session = this.sessions.get(socket.id);
    if (session?.stage !== "connecting") {
      return;
    }
    session.willConnect();
    const { packet: write } = socket;
    socket.packet = (packet, options) => {
      socket.packet = write;
      socket.packet(packet, options);
      if (!this.ended.has(socket)) {
        this.connected[session.version].add(session);
        session.connected();
      }
    };
  }

  /** A socket leaves all rooms: because it ends, or because the application has called `leaveAll`. */
  leaveAll(id: string): void {
    const session = this.sessions.get(id);
    if (session?.stage === "connected") {
      namesOf(id, [...session.socket.rooms]).forEach((name) => session.left(name));
    } else {
      this.close(id);
    }
  }

  /** A socket has disconnected, or was rejected. */
  close(id: string): void {
    const session = this.sessions.get(id);
    if (session) {
      this.sessions.delete(id);
      this.connected[session.version].delete(session);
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

  /** Whether an unkept event with these arguments needs an escape for some client here. */
  isAmbiguous(data: unknown[]): boolean {
    return this.connected[1].size > 0 && isMark(data.at(-1));
  }

  /** Writes an event to the selected sockets, each in its form. Every form is encoded at most once. */
  broadcast(event: LocalEvent, opts: BroadcastOptions): void {
    const version = this.commonVersion(event);
    if (version === undefined) {
      this.fanOut(event, opts);
    } else {
      this.host.broadcast(packetFor(this.host.packets, event, version), opts);
    }
  }

  /** Writes an event that has an acknowledgement id, and returns the number of recipients. */
  broadcastWithAck(event: LocalEvent & { id: number }, opts: BroadcastOptions, ack: unknown): number {
    let count = 0;
    this.fanOut(event, opts, (socket) => {
      count += 1;
      socket.acks.set(event.id, ack);
    });
    return count;
  }

  /** The payload for the log of connection state recovery. It has the version-1 form, in which 0.2.0 servers exchange their logs. */
  toRecoveryLog(event: LocalEvent): Payload {
    return payloadFor(this.host.packets, event, 1);
  }

  /** Converts the events that connection state recovery has for a socket. Pages drop the kept ones when the replay repeats them. */
  fromRecoveryLog(id: string, events: unknown[][]): unknown[][] {
    const version = this.sessions.get(id)?.version ?? 0;
    const converted = events.map((data) => fromRecoveryLog(data, version));
    // Over long-polling, these events precede the CONNECT packet.
    return version === 2 && events.length > 0 ? [GREETING, ...converted] : converted;
  }

  /** The version whose form suits every socket of the namespace, unless they differ or the event is withheld from some. */
  private commonVersion(event: LocalEvent): Version | undefined {
    const { connected, host } = this;
    if (event.offset === undefined) {
      return connected[1].size > 0 && endsInMark(host.packets, event) ? undefined : 0;
    }
    if (this.sessions.size === 0) {
      return 0;
    }
    if (this.catchingUp.size > 0 || event.held === true || event.held?.length) {
      return undefined;
    }
    const sockets = host.connectedSockets();
    return connected[2].size === sockets ? 2 : connected[1].size === sockets ? 1 : undefined;
  }

  private fanOut(event: LocalEvent, opts: BroadcastOptions, beforeWrite?: (socket: Socket) => void): void {
    const { host } = this;
    const held = event.held === true ? true : new Set(event.held);
    const forms: { packet: Received; write(socket: Socket): void }[] = [];
    host.forEach(opts, (socket) => {
      const session = this.sessions.get(socket.id);
      if (session && event.offset !== undefined && (held === true || held.has(socket.id) || session.isGated(opts.rooms))) {
        return;
      }
      const version = session?.version ?? 0;
      if (!forms[version]) {
        const packet = packetFor(host.packets, event, version);
        forms[version] = { packet, write: host.writer(packet, opts.flags) };
      }
      beforeWrite?.(socket);
      socket.notifyOutgoingListeners?.(forms[version].packet);
      forms[version].write(socket);
    });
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
    // Connection state recovery reuses the id of a socket.
    this.close(id);
    const native = this.host.openSession(id, stringify(handshake));
    if (!native) {
      return undefined;
    }
    const session = new Session(this.host, socket, native, this.catchingUp, () => this.close(id));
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

function stringify(handshake: unknown): string {
  try {
    return JSON.stringify(handshake) ?? "null";
  } catch {
    // Clients can send arrays that are nested too deeply.
    return "null";
  }
}
