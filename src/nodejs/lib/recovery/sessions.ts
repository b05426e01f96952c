// The sessions of this server, and the messages that each of their clients has missed. The rooms of a disconnected client stay held as long as its
// session is stored, so that their messages keep reaching the log.

import { nameOf } from "../rooms";
import { EmitterOffsets, SESSION_EMITTERS, isCovered } from "./emitter-offsets";
import type { Client, Host, Session } from "./host";
import { Log, type Message, readOffset } from "./log";
import { type TransferBatch, jsonBytes, pack, unpack } from "./transfer";
import { setImmediate, setTimeout } from "../timers";

/** Messages of this age have reached all their destination servers, in milliseconds. */
const SETTLED_MS = 2000;
/** The longest delay of a message to a server that was unreachable, in milliseconds. */
const MAX_DELAY_MS = 20_000;
/** How much later a message may reach one server than another, in milliseconds. */
export const LATE_MS = 200;
/** The number of emitters that a server remembers for all transferred sessions together. */
const TRANSFERRED_EMITTERS = 4096;

/** The session of a disconnected client. */
export interface StoredSession {
  session: Session;
  /** The cluster names of its rooms. */
  names: string[];
  /** The client may reconnect until this time. */
  until: number;
  /** The client needs nothing older than this. 0.1.0 servers omit it. */
  start?: number;
  /** The time of the last message for the client that another server has evicted. */
  lostAt?: number;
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
    private readonly onAdded: () => void,
  ) {}

  connect(sid: string, pid: string): void {
    if (!this.clients.has(pid)) {
      this.clients.set(pid, { sid, pid, start: this.log.lastAt, returns: 0 });
      this.onAdded();
    }
  }

  /** Stores the session of a disconnected client. */
  persist(session: Session): void {
    const { start, returns, emitters } = this.clients.get(session.pid) ?? {
      start: this.log.lastAt,
      returns: 0,
    };
    this.clients.delete(session.pid);
    this.store({
      session,
      names: session.rooms.map(nameOf),
      until: Date.now() + this.maxMs,
      start,
      returns,
      emitters,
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
    this.clients.set(pid, { sid, pid, start, returns: returns + 1, emitters });
    return { stored: taken.stored, missed };
  }

  /**
   * Removes a stored session. Returns the messages that its client missed after an offset, and the ones that it received shortly before. Does nothing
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
    const { names, origin } = stored;
    const log = origin?.log ?? this.log;
    const start =
      stored.start !== undefined || log.has(offset)
        ? log.position(names, offset, stored.start ?? 0)
        : undefined;
    if (start === undefined || this.lostAt(stored) > start) {
      return undefined;
    }
    const recent = log.after(names, Math.min(start, log.lastAt - SETTLED_MS));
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
    return { stored, start, received: recent.filter(({ at }) => at <= start), missed };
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
      const { session, names, until, start, returns, isInterrupted } = stored;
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
    for (const { session, names, left, start, lostAt, returns = 0, emitters, isInterrupted } of sessions) {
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
        origin,
      });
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
    this.clients.forEach((client, pid) => this.host.session(client) ?? this.clients.delete(pid));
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
    this.hold(stored.names);
    this.onAdded();
  }

  /** The time of the last lost message for a client, on the clock of the log that its offset belongs to. */
  private lostAt({ names, origin, lostAt = 0 }: StoredSession): number {
    if (origin && this.log.lostFor(names) > origin.since) {
      return Number.MAX_VALUE;
    }
    return Math.max(lostAt, (origin?.log ?? this.log).lostFor(names));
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
