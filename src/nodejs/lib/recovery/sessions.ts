// The sessions of this server, and the messages that each of their clients has missed. The rooms of a disconnected client stay held as long as its
// session is stored, so that their messages keep reaching the log.

import { nameOf } from "../rooms";
import { type Command, RecentCommands, affects } from "./commands";
import { EmitterOffsets, SESSION_EMITTERS, isCovered } from "./emitter-offsets";
import type { Client, Host, Session } from "./host";
import { Log, type Message, type RoomChange, STEPS_PER_MS, readOffset } from "./log";
import { type TransferBatch, jsonBytes, pack, unpack } from "./transfer";
import { nextTick, setImmediate, setTimeout } from "../timers";

/** Messages of this age have reached all their destination servers, in milliseconds. */
const SETTLED_MS = 2000;
/** The longest delay of a message to a server that was unreachable, in milliseconds. */
const MAX_DELAY_MS = 20_000;
/** How much later a message may reach one server than another, in milliseconds. */
export const LATE_MS = 200;
/** The number of emitters that a server remembers for all transferred sessions together. */
const TRANSFERRED_EMITTERS = 4096;
/** The number of joins and leaves that are remembered for a client. At the limit, the older half is dropped. */
const MAX_CHANGES = 1024;

/** The session of a disconnected client. */
export interface StoredSession {
  session: Session;
  /** The cluster names of its rooms. */
  names: string[];
  /** The client may reconnect until this time. */
  until: number;
  /** The client needs nothing older than this. A transfer may omit it. */
  start?: number;
  /** The client is recovered only if it has all messages up to this time, for example because another server has evicted them. */
  lostAt?: number;
  /** Its joins and leaves before the disconnect, oldest first. */
  changes?: RoomChange[];
  /** The arrival time of the first message that was sent again at its last return, if that connection may have delivered nothing. */
  resentAt?: number;
  returns: number;
  /** The newest offsets of emitters on its previous servers. */
  emitters?: string[];
  /** Set if a server has ended the connection, as in a deploy. The session then outlasts its namespace. */
  isInterrupted?: true;
  /** Set if the session comes from another server. */
  origin?: Origin;
}

/** The log that was transferred with sessions from another server. */
export interface Origin {
  log: Log;
  /** From this time on, the log of this server is complete for these sessions. */
  since: number;
  /** The time of the last message of each server in `log`, on the sender's clock. Only set if messages may arrive late. */
  seen?: Map<string, number>;
}

export class Sessions {
  /** By `pid`. */
  readonly clients = new Map<string, Client>();
  /** By `pid`. */
  private readonly stored = new Map<string, StoredSession>();
  /** The stored sessions in each room. */
  private readonly members = new Map<string, Set<StoredSession>>();
  private readonly commands = new RecentCommands();
  /** The id of the socket whose `disconnect` handlers may be running. */
  private disconnecting: string | undefined;
  /** The held rooms, each with its reference count. */
  private readonly held = new Map<string, number>();
  /** The origins of the sessions that closing servers have announced, by batch name. */
  private readonly expected = new Map<string, Origin>();
  /** The logs of all origins. */
  private logs = new Set<Log>();
  /** Clients that have just migrated from another server. They have messages that may still be in flight to this one. */
  private readonly arrived: { sid: string; origin: Origin }[] = [];
  /** The emitters of the messages in the log, also of expired ones. */
  readonly emitters = new EmitterOffsets(SESSION_EMITTERS);
  /** The emitters of all transferred sessions. No session has a newer message, which spares a search. */
  private readonly transferred = new EmitterOffsets(TRANSFERRED_EMITTERS);

  constructor(
    private readonly host: Host,
    readonly log: Log,
    /** How long clients may stay disconnected, in milliseconds. */
    readonly maxMs: number,
    private readonly maxBytes: number,
  ) {}

  connect(sid: string, pid: string): void {
    if (!this.clients.has(pid)) {
      this.clients.set(pid, { sid, pid, start: this.log.lastAt, returns: 0 });
    }
  }

  /** Records that a connected client has joined or left a room. */
  changeRoom(pid: string, room: unknown, isJoin: boolean): void {
    const client = this.clients.get(pid);
    if (!client || this.log.lastAt <= client.start) {
      return;
    }
    const changes = (client.changes ??= []);
    if (changes.push([nameOf(room), this.log.lastAt, isJoin]) > MAX_CHANGES) {
      client.lostAt = Math.max(client.lostAt ?? 0, changes.splice(0, MAX_CHANGES / 2).at(-1)![1]);
    }
  }

  /** Ends the stored sessions that a command would have changed, and later those that are on their way here. */
  command(command: Command): void {
    this.commands.add(command, Date.now());
    this.affectedBy(command).forEach(({ session }) => this.drop(session.pid));
  }

  /**
   * The application has called `leave` on a disconnected socket. In a `disconnect` handler, that is common as cleanup, and Socket.IO restores the
   * room all the same. Later, it is a removal that the disconnect has overtaken.
   */
  leaveLate(sid: string, room: unknown): void {
    if (sid !== this.disconnecting) {
      this.command({ op: "Leave", names: [nameOf(room)], rooms: [sid], except: [] });
    }
  }

  /** Messages or commands from other servers may be lost. That ends all stored sessions, whichever offsets their clients present. */
  lose(): void {
    this.log.loseAll(Date.now());
    this.stored.forEach((_, pid) => this.drop(pid));
  }

  /** A connected client may have missed messages. It is not recovered, even if it gets later ones. */
  markStale(pid: string): void {
    const client = this.clients.get(pid);
    if (client) {
      client.lostAt = Number.MAX_VALUE;
    }
  }

  /** Stores the session of a disconnected client. */
  persist(session: Session): void {
    const { start, returns, emitters, changes, lostAt, resent } = this.clients.get(session.pid) ?? {
      start: this.log.lastAt,
      returns: 0,
    };
    this.clients.delete(session.pid);
    this.disconnecting = session.sid;
    nextTick(() => (this.disconnecting = undefined));
    this.store({
      session,
      names: session.rooms.map(nameOf),
      until: Date.now() + this.maxMs,
      start,
      returns,
      emitters,
      changes,
      lostAt,
      resentAt: resent && Date.now() - resent.returnedAt <= this.host.silenceMs ? resent.firstAt : undefined,
      isInterrupted: this.host.isInterrupted?.(session) || undefined,
    });
  }

  /** Ends the previous connection of a reconnecting client, if it still seems alive. That stores the session. */
  disconnect(pid: string): void {
    const client = this.clients.get(pid);
    if (client) {
      this.host.disconnect(client);
    }
  }

  /** Resumes a stored session for its reconnected client. Fails if a message for it may be missing. */
  resume(pid: string, offset: string): { stored: StoredSession; missed: Message[] } | undefined {
    const taken = this.remove(pid, offset);
    if (!taken) {
      return undefined;
    }
    let { start, missed } = taken;
    const {
      session: { sid },
      origin,
      returns,
      emitters,
    } = taken.stored;
    if (origin) {
      const arrived = { sid, origin };
      this.arrived.push(arrived);
      setTimeout(
        () => this.arrived.splice(this.arrived.indexOf(arrived), 1),
        origin.seen ? MAX_DELAY_MS : SETTLED_MS,
      ).unref();
      // With these messages appended, the local log is sufficient for the client from now on.
      start = this.log.lastAt;
      missed = missed.map(({ payload }) =>
        this.log.keep({ rooms: [sid], except: [], isLocal: true, payload }, Date.now()),
      );
    }
    const changes = origin ? undefined : taken.stored.changes;
    const resent = missed.length > 0 ? { firstAt: missed[0].at, returnedAt: Date.now() } : undefined;
    this.clients.set(pid, { sid, pid, start, returns: returns + 1, emitters, changes, resent });
    return { stored: taken.stored, missed };
  }

  /**
   * Removes a stored session. Returns the messages that its client missed after an offset, and the recent ones that it does not need. Does nothing
   * if a message may be missing.
   */
  remove(
    pid: string,
    offset: string,
  ): { stored: StoredSession; start: number; received: Message[]; missed: Message[] } | undefined {
    const stored = this.find(pid);
    if (!stored) {
      return undefined;
    }
    const { names, origin, changes } = stored;
    const log = origin?.log ?? this.log;
    const start =
      stored.start !== undefined || log.has(offset)
        ? log.position(names, offset, stored.start ?? 0)
        : undefined;
    if (start === undefined || this.lostAt(stored) > start) {
      return undefined;
    }
    const recent = log.after(names, Math.min(start, log.lastAt - SETTLED_MS), changes);
    const later = origin
      ? this.log
          .after(names, origin.since)
          .filter((message) => isNew(message, origin) && !isCovered(message.offset, stored.emitters))
      : [];
    const missed = [...recent.filter(({ at }) => at > start), ...later];
    if (missed.some(({ payload }) => !payload)) {
      return undefined;
    }
    this.drop(pid);
    const selected = new Set(recent);
    const beforeJoins = log.after(names, log.lastAt - SETTLED_MS).filter((message) => !selected.has(message));
    return { stored, start, received: [...recent.filter(({ at }) => at <= start), ...beforeJoins], missed };
  }

  /** The messages that were transferred with a client that has just migrated here. */
  broughtBy(id: string): Message[] {
    return this.arrived.flatMap(({ sid, origin }) => (sid === id ? [...origin.log.all()] : []));
  }

  find(pid: string): StoredSession | undefined {
    const stored = this.stored.get(pid);
    if (stored && stored.until < Date.now()) {
      this.drop(pid);
      return undefined;
    }
    return stored;
  }

  /** All stored sessions. Drops the expired ones. */
  all(): StoredSession[] {
    return [...this.stored.keys()].flatMap((pid) => this.find(pid) ?? []);
  }

  isEmpty(): boolean {
    return this.clients.size === 0 && this.all().length === 0;
  }

  /** The rooms of a disconnected client, or of one that is still connected as far as this server knows. */
  roomsOf(pid: string): string[] | undefined {
    const client = this.clients.get(pid);
    return this.find(pid)?.names ?? (client && this.host.session(client)?.rooms.map(nameOf));
  }

  /** The ids of the clients that received a message on their previous server, although it reaches this one only now. */
  clientsWith(offset: string | undefined): string[] {
    if (offset === undefined) {
      return [];
    }
    const ids = this.arrived.filter(({ origin }) => isKnown(offset, origin)).map(({ sid }) => sid);
    if (this.transferred.covers(offset)) {
      this.clients.forEach(({ sid, emitters }) => isCovered(offset, emitters) && ids.push(sid));
      this.stored.forEach(({ session, emitters }) => isCovered(offset, emitters) && ids.push(session.sid));
    }
    return ids;
  }

  drop(pid: string): void {
    const stored = this.stored.get(pid);
    if (stored) {
      this.stored.delete(pid);
      for (const name of stored.names) {
        const members = this.members.get(name);
        if (members?.delete(stored) && members.size === 0) {
          this.members.delete(name);
        }
      }
      // A reconnecting socket joins its rooms in this turn of the event loop.
      setImmediate(() => this.release(stored.names));
    }
  }

  /** Packs sessions and messages for another server. Omits sessions that cannot be serialized as JSON. `newest` must be as old as `messages`. */
  toBatch(
    from: string,
    messages: Message[],
    stored: StoredSession[],
    newest: string[] = this.emitters.toArray(),
  ): TransferBatch {
    const now = Date.now();
    const sessions = stored.map((stored) => {
      const { session, names, until, start, returns, isInterrupted, changes } = stored;
      const { forgottenAt } = stored.origin?.log ?? this.log;
      const emitters = stored.emitters?.length
        ? new EmitterOffsets(SESSION_EMITTERS, [...stored.emitters, ...newest]).toArray()
        : newest;
      return {
        session,
        names,
        emitters,
        left: until - now,
        start: start === undefined ? start : Math.max(start, forgottenAt),
        lostAt: this.lostAt(stored),
        returns,
        isInterrupted,
        changes,
      };
    });
    return {
      from,
      entries: pack(messages, now),
      sessions: sessions.filter(({ session }) => jsonBytes(session) > 0),
    };
  }

  /** Holds the rooms of the sessions that a closing server sends next, in batches with this name. The batches may never arrive. */
  expect(from: string, rooms: string[]): void {
    const origin = this.newOrigin(Date.now() - LATE_MS);
    this.expected.set(from, origin);
    this.logs.add(origin.log);
    this.hold(rooms);
    setTimeout(() => {
      this.expected.delete(from);
      this.release(rooms);
    }, this.maxMs).unref();
  }

  /** Stores the sessions of a batch. Unless the batch was expected, `since` is the time from which their rooms have been held here. */
  unpack({ from, entries, sessions, seen }: TransferBatch, since = 0): void {
    const now = Date.now();
    const origin = this.expected.get(from) ?? this.newOrigin(since);
    origin.seen = seen && new Map(seen.map(readOffset).map(({ server, at }) => [server, at]));
    unpack(entries, origin.log, now);
    const commands = this.commands.since(origin.since);
    if (!commands || sessions.length === 0) {
      return;
    }
    for (const {
      session,
      names,
      left,
      start,
      lostAt,
      returns = 0,
      emitters,
      isInterrupted,
      changes,
    } of sessions) {
      emitters?.forEach((offset) => this.transferred.add(offset));
      this.store({
        session,
        names,
        until: now + left,
        start,
        lostAt,
        returns,
        emitters,
        isInterrupted,
        changes,
        origin,
      });
    }
    for (const { command, at } of commands) {
      // The sender's barrier covers the commands from before the rooms were held, except an emitter's. A connected client has had those, too.
      const mayHaveMissed = ({ until }: StoredSession) =>
        at >= Math.min(origin.since + LATE_MS, until - this.maxMs);
      this.affectedBy(command)
        .filter((stored) => stored.origin === origin && mayHaveMissed(stored))
        .forEach(({ session }) => this.drop(session.pid));
    }
  }

  /** Whether a room is held for clients that may reconnect. */
  holds(room: string): boolean {
    return this.held.has(room);
  }

  /** Holds rooms until they are released as many times. */
  hold(rooms: string[]): void {
    for (const room of rooms) {
      const count = this.held.get(room) ?? 0;
      this.held.set(room, count + 1);
      if (count === 0) {
        this.host.hold(room);
      }
    }
  }

  release(rooms: string[]): void {
    for (const room of rooms) {
      const count = this.held.get(room) ?? 0;
      if (count > 1) {
        this.held.set(room, count - 1);
      } else if (this.held.delete(room)) {
        this.host.release(room);
      }
    }
  }

  /** Drops expired sessions with their logs, and clients that have left for good. */
  expire(): void {
    const origins = this.all().flatMap(({ origin }) => origin ?? []);
    this.logs = new Set([...this.expected.values(), ...origins].map(({ log }) => log));
    this.limit();
    this.commands.expire(Date.now());
    for (const [pid, client] of this.clients) {
      client.changes &&= client.changes.filter(([, at]) => at > this.log.forgottenAt);
      if (!this.host.session(client)) {
        this.clients.delete(pid);
      }
    }
  }

  /** Gives transferred logs at most half of the memory, and the local log the rest. The largest logs are trimmed first. */
  limit(): void {
    let left = this.maxBytes / 2;
    [...this.logs]
      .sort((a, b) => a.bytes - b.bytes)
      .forEach((log, index) => {
        log.limit(left / (this.logs.size - index));
        left -= log.bytes;
      });
    this.log.limit(this.maxBytes / 2 + left);
  }

  private store(stored: StoredSession): void {
    this.drop(stored.session.pid);
    this.stored.set(stored.session.pid, stored);
    for (const name of stored.names) {
      this.members.set(name, (this.members.get(name) ?? new Set()).add(stored));
    }
    this.hold(stored.names);
  }

  private affectedBy(command: Command): StoredSession[] {
    const rooms = command.op === "Leave" && command.rooms.length === 0 ? command.names : command.rooms;
    const candidates =
      rooms.length > 0
        ? new Set(rooms.flatMap((room) => [...(this.members.get(room) ?? [])]))
        : this.stored.values();
    return [...candidates].filter(({ session, names }) => affects(command, session.sid, names));
  }

  /** The time of the last lost message for a client, on the clock of the log that its offset belongs to. */
  private lostAt({ names, origin, lostAt = 0, changes = [], resentAt = Infinity }: StoredSession): number {
    if (origin && this.log.lostFor(names) > origin.since) {
      return Number.MAX_VALUE;
    }
    const log = origin?.log ?? this.log;
    const inLeftRooms = changes.map(([name, at, isJoin]) => (isJoin ? 0 : Math.min(at, log.lostFor([name]))));
    // Other expired messages are older than a sign of life of the client's last connection.
    const expiredAt = resentAt <= log.forgottenAt ? log.forgottenAt + 1 / STEPS_PER_MS : 0;
    return Math.max(lostAt, log.lostFor(names), expiredAt, ...inLeftRooms);
  }

  private newOrigin(since: number): Origin {
    return { log: new Log(this.maxBytes, this.host.serverId), since };
  }
}

/** Whether clients from another server still need a message of the local log, because their previous server never had it. */
export function isNew({ at, isLocal, offset }: Message, origin: Origin): boolean {
  return at > origin.since && !isLocal && !isKnown(offset, origin);
}

function isKnown(offset: string, { log, seen }: Origin): boolean {
  if (log.has(offset)) {
    return true;
  }
  const { at, server } = readOffset(offset);
  return at <= (seen?.get(server) ?? -Infinity);
}
