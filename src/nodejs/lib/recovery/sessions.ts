// The sessions of this server, and which messages each of their clients has missed. The rooms of a client that has gone stay open meanwhile.

import { nameOf } from "../rooms";
import type { Client, Host, Session } from "./host";
import { Log, type Message, readOffset } from "./log";
import { type TransferBatch, jsonBytes, pack, unpack } from "./transfer";

/** Messages of this age have reached every server that they are for, in milliseconds. */
const SETTLED_MS = 2000;
/** The longest delay of a message to a server that could not be reached, in milliseconds. */
const MAX_DELAY_MS = 20_000;
/** How much later a message may reach one server than another, in milliseconds. */
export const LATE_MS = 200;

/** The session of a client that has gone. */
export interface StoredSession {
  session: Session;
  /** The rooms, as other servers know them. */
  names: string[];
  /** The client may come back until this time. */
  until: number;
  /** The client needs nothing older than this. Servers of 0.1.0 do not say it. */
  start?: number;
  /** The time of the last message for the client that another server has dropped to save memory. */
  lostAt?: number;
  returns: number;
  /** Set if the session comes from another server. */
  origin?: Origin;
}

/** What came with sessions from another server. */
export interface Origin {
  log: Log;
  /** From this time on, the log of this server is complete for these sessions. */
  since: number;
  /** The time of the last message of each server in `log`, on the clock of its sender. Only set where messages may come late. */
  seen?: Map<string, number>;
}

export class Sessions {
  /** By `pid`. */
  readonly clients = new Map<string, Client>();
  /** By `pid`. */
  private readonly stored = new Map<string, StoredSession>();
  /** The open rooms, and how often each is held. */
  private readonly held = new Map<string, number>();
  /** The origins of the sessions that closing servers have announced, by the name of their parcels. */
  private readonly expected = new Map<string, Origin>();
  /** The logs of all origins. */
  private logs = new Set<Log>();
  /** Clients that have just come from another server. They have messages that may still be on their way to this one. */
  private readonly arrived: { sid: string; origin: Origin }[] = [];

  constructor(
    private readonly host: Host,
    readonly log: Log,
    /** How long clients may stay away, in milliseconds. */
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

  /** Stores the session of a client that has gone. */
  persist(session: Session): void {
    const { start, returns } = this.clients.get(session.pid) ?? { start: this.log.lastAt, returns: 0 };
    this.clients.delete(session.pid);
    this.store({ session, names: session.rooms.map(nameOf), until: Date.now() + this.maxMs, start, returns });
  }

  /** Ends the last connection of a client that is back, if it still seems alive. That stores the session. */
  disconnect(pid: string): void {
    const client = this.clients.get(pid);
    if (client) {
      this.host.disconnect(client);
    }
  }

  /** Makes a stored session that of a connected client. Fails if a message for it may be missing. */
  resume(pid: string, offset: string): { stored: StoredSession; missed: Message[] } | undefined {
    const taken = this.remove(pid, offset);
    if (!taken) {
      return undefined;
    }
    let { start, missed } = taken;
    const { session: { sid }, origin, returns } = taken.stored;
    if (origin) {
      const arrived = { sid, origin };
      this.arrived.push(arrived);
      setTimeout(() => this.arrived.splice(this.arrived.indexOf(arrived), 1), origin.seen ? MAX_DELAY_MS : SETTLED_MS).unref();
      // With these messages, the log of this server is enough for the client from now on.
      start = this.log.lastAt;
      missed = missed.map(({ payload }) => this.log.keep({ rooms: [sid], except: [], isLocal: true, payload }, Date.now()));
    }
    this.clients.set(pid, { sid, pid, start, returns: returns + 1 });
    return { stored: taken.stored, missed };
  }

  /**
   * Removes a stored session. Returns what its client missed after an offset, and what it got shortly before. Does nothing if a message may be
   * missing.
   */
  remove(pid: string, offset: string): { stored: StoredSession; start: number; received: Message[]; missed: Message[] } | undefined {
    const stored = this.find(pid);
    if (!stored) {
      return undefined;
    }
    const { names, origin } = stored;
    const log = origin?.log ?? this.log;
    const start = stored.start !== undefined || log.has(offset) ? log.position(names, offset, stored.start ?? 0) : undefined;
    if (start === undefined || this.lostAt(stored) > start) {
      return undefined;
    }
    const recent = log.after(names, Math.min(start, log.lastAt - SETTLED_MS));
    const later = origin ? this.log.after(names, origin.since).filter((message) => isNew(message, origin)) : [];
    const missed = [...recent.filter(({ at }) => at > start), ...later];
    if (missed.some(({ payload }) => !payload)) {
      return undefined;
    }
    this.drop(pid);
    return { stored, start, received: recent.filter(({ at }) => at <= start), missed };
  }

  /** The messages that came with a client from another server just now. */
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

  /** All stored sessions. Drops those that are too old. */
  all(): StoredSession[] {
    return [...this.stored.keys()].flatMap((pid) => this.find(pid) ?? []);
  }

  isEmpty(): boolean {
    return this.clients.size === 0 && this.all().length === 0;
  }

  /** The rooms of a client that has gone, or that is still connected as far as this server knows. */
  roomsOf(pid: string): string[] | undefined {
    const client = this.clients.get(pid);
    return this.find(pid)?.names ?? (client && this.host.session(client)?.rooms.map(nameOf));
  }

  /** The ids of the clients that got a message on their last server, although it reaches this one only now. */
  clientsWith(offset: string | undefined): string[] {
    return offset === undefined ? [] : this.arrived.filter(({ origin }) => isKnown(offset, origin)).map(({ sid }) => sid);
  }

  drop(pid: string): void {
    const stored = this.stored.get(pid);
    if (stored) {
      this.stored.delete(pid);
      // A socket that comes back joins its rooms in this turn of the event loop.
      setImmediate(() => this.release(stored.names));
    }
  }

  /** Packs sessions and messages for another server. Leaves out sessions that JSON cannot hold. */
  toBatch(from: string, messages: Message[], stored: StoredSession[]): TransferBatch {
    const now = Date.now();
    const sessions = stored.map((stored) => {
      const { session, names, until, start, returns } = stored;
      const { forgottenAt } = stored.origin?.log ?? this.log;
      return { session, names, left: until - now, start: start === undefined ? start : Math.max(start, forgottenAt), lostAt: this.lostAt(stored), returns };
    });
    return { from, entries: pack(messages, now), sessions: sessions.filter(({ session }) => jsonBytes(session) > 0) };
  }

  /** Opens the rooms of sessions that a closing server sends next, in parcels with this name. They may never come. */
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

  /** Stores the sessions of a parcel. Unless it was expected, their rooms have been open here `since` this time. */
  unpack({ from, entries, sessions, seen }: TransferBatch, since = 0): void {
    const now = Date.now();
    const origin = this.expected.get(from) ?? this.newOrigin(since);
    origin.seen = seen && new Map(seen.map(readOffset).map(({ server, at }) => [server, at]));
    unpack(entries, origin.log, now);
    for (const { session, names, left, start, lostAt, returns = 0 } of sessions) {
      this.store({ session, names, until: now + left, start, lostAt, returns, origin });
    }
  }

  /** Whether a room is open for clients that may come back. */
  holds(room: string): boolean {
    return this.held.has(room);
  }

  /** Keeps rooms open, until they are released as many times. */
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

  /** Forgets old sessions with their logs, and clients that have left for good. */
  expire(): void {
    const origins = this.all().flatMap(({ origin }) => origin ?? []);
    this.logs = new Set([...this.expected.values(), ...origins].map(({ log }) => log));
    this.limit();
    this.clients.forEach((client, pid) => this.host.session(client) ?? this.clients.delete(pid));
  }

  /** Gives the logs of other servers half of the memory at most, and the log of this server the rest. The largest logs are cut first. */
  limit(): void {
    let left = this.maxBytes / 2;
    [...this.logs].sort((a, b) => a.bytes - b.bytes).forEach((log, index) => {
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

  /** The time of the last message for a client that is lost, on the clock of the log that its offset belongs to. */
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

/** Whether clients from another server still need a message of this one, because their old server never had it. */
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
