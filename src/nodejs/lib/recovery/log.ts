// The recovery log: the messages that a server has recently delivered, in delivery order, for reconnecting clients. (pure)
//
// The engine's replay log, for `keepMissed`, cannot serve this purpose. A Socket.IO client presents only one offset, so its progress depends on the
// order in which its server delivered all messages, including local ones. The engine keeps one order per sender, only broadcasts, and for at most
// five minutes. It also knows rooms only by their hashes.

import type { Payload } from "../packets";

export interface Message {
  /** Identifies the message, and is the same on every server. */
  offset: string;
  /** Empty for a broadcast to the whole namespace. */
  rooms: string[];
  except: string[];
  /** Absent when only the offset matters, or when the message was evicted. */
  payload?: Payload;
  /** The arrival time, in milliseconds. It is unique within a log. */
  at: number;
  /** Whether the message is only for clients of the server that delivered it. */
  isLocal?: boolean;
}

/** A client has joined or left a room, after the message that arrived at `at`. */
export type RoomChange = [name: string, at: number, isJoin: boolean];

interface RoomLog {
  messages: Message[];
  bytes: number;
  /** The arrival time of the last evicted message. */
  lostAt: number;
}

/** Times differ by whole steps. A double cannot represent smaller ones. */
export const STEPS_PER_MS = 1024;
/** An offset encodes the time in base 36: the milliseconds, and two digits for the steps. */
const STEP_DIGITS = 36 ** 2;
/** Unix times in milliseconds are above this value, and plain message counters are below it. */
const FIRST_MS = 1e12;
/** In the offset of a legacy-cluster message, this prefix and a hash of the message replace the server id. */
export const LEGACY_PREFIX = "old-";
/** An offset: a number, which is a time or a counter, and a server id. */
const OFFSET = /^[0-9a-z]{1,16}@[\w-]{1,32}$/;

export class Log {
  /** The messages by room; namespace-wide ones are under `undefined`. A message to several rooms is charged to the first. */
  private readonly rooms = new Map<string | undefined, RoomLog>();
  private readonly messages = new Map<string, Message>();
  /** The offset of the last message of each server, by server id. */
  readonly newest = new Map<string, string>();
  /** The memory use of the messages. */
  bytes = 0;
  /** The arrival time of the last message. */
  lastAt = 0;
  /** Messages up to this time have expired. */
  forgottenAt = 0;
  /** The arrival time of the last evicted message. */
  private lostAt = 0;
  /** The last millisecond that was part of an offset, and its digits. */
  private ms = 0;
  private digits = "";

  constructor(
    private maxBytes: number,
    private readonly server: string,
  ) {}

  /** Sets the memory limit, and evicts messages to meet it. */
  limit(maxBytes: number): void {
    this.maxBytes = maxBytes;
    if (this.bytes > maxBytes) {
      this.evict();
    }
  }

  /** Appends a message. If it has no offset, it gets one with the id of this server. */
  keep(
    { rooms, except, payload, isLocal }: Omit<Message, "offset" | "at">,
    now: number,
    offset = "",
  ): Message {
    const at = Math.max(this.lastAt + 1 / STEPS_PER_MS, now);
    this.lastAt = at;
    const message: Message = {
      offset: offset || this.offsetAt(at),
      rooms,
      except,
      payload,
      at,
      isLocal,
    };
    this.messages.set(message.offset, message);
    const server = message.offset.slice(message.offset.indexOf("@") + 1);
    if (!server.startsWith(LEGACY_PREFIX)) {
      this.newest.set(server, message.offset);
    }
    if (message.payload) {
      const rooms = message.rooms.length > 0 ? message.rooms : [undefined];
      rooms.forEach((room) => this.roomLog(room).messages.push(message));
      this.roomLog(rooms[0]).bytes += size(message);
      this.bytes += size(message);
      if (this.bytes > this.maxBytes) {
        this.evict();
      }
    }
    return message;
  }

  has(offset: string): boolean {
    return this.messages.has(offset);
  }

  /** All messages, the oldest first. */
  all(): Iterable<Message> {
    return this.messages.values();
  }

  /** The messages for a client that arrived after a time, oldest first. It is in these rooms now, after these changes. */
  after(names: string[], at: number, changes: RoomChange[] = []): Message[] {
    const later = changes.filter(([, changedAt]) => changedAt > at);
    const found = new Set<Message>();
    for (const room of new Set([undefined, ...names, ...later.map(([name]) => name)])) {
      const messages = this.rooms.get(room)?.messages ?? [];
      for (let index = messages.length - 1; index >= 0 && messages[index].at > at; index--) {
        found.add(messages[index]);
      }
    }
    const own = new Set(names);
    const isIn = (room: string) => own.has(room);
    const selected: Message[] = [];
    // From the newest message back, with the rooms that the client had at its arrival.
    for (const message of [...found].sort((a, b) => b.at - a.at)) {
      while (later.length > 0 && later.at(-1)![1] >= message.at) {
        const [name, , isJoin] = later.pop()!;
        own[isJoin ? "delete" : "add"](name);
      }
      if ((message.rooms.length === 0 || message.rooms.some(isIn)) && !message.except.some(isIn)) {
        selected.push(message);
      }
    }
    return selected.reverse();
  }

  /**
   * The time up to which a client has every message, given its last offset. If that message is no longer here, the client received no newer one, so
   * it needs nothing that has expired or that arrived before `start`. Returns `undefined` if a message for the client may be lost.
   */
  position(names: string[], offset: string, start: number): number | undefined {
    const known = this.messages.get(offset)?.at;
    const at = Math.max(start, known ?? this.forgottenAt);
    const isLost = known === undefined && this.lostAt > at && readOffset(offset).at > at;
    return isLost || this.lostFor(names) > at ? undefined : at;
  }

  /** The arrival time of the last evicted message to these rooms. */
  lostFor(names: string[]): number {
    return Math.max(...[undefined, ...names].map((room) => this.rooms.get(room)?.lostAt ?? 0));
  }

  /** Records a permanent loss: the message never arrived, or there is no time to hand it over. */
  lose({ rooms, at }: Pick<Message, "rooms" | "at">): void {
    for (const room of rooms.length > 0 ? rooms : [undefined]) {
      const roomLog = this.roomLog(room);
      roomLog.lostAt = Math.max(roomLog.lostAt, at);
    }
  }

  /** Messages from another server were lost in transit. Only clients that connect from now on miss nothing. */
  loseAll(now: number): void {
    this.lastAt = Math.max(now, this.lastAt);
    this.lose({ rooms: [], at: this.lastAt });
  }

  /** Expires the messages up to a time. */
  forget(at: number): void {
    this.forgottenAt = at;
    this.newest.forEach((offset, server) => this.has(offset) || this.newest.delete(server));
    for (const [room, roomLog] of this.rooms) {
      const first = roomLog.messages.findIndex((message) => message.at > at);
      this.drop(room, roomLog, first < 0 ? roomLog.messages.length : first);
      if (roomLog.messages.length === 0 && roomLog.lostAt <= at) {
        this.rooms.delete(room);
      }
    }
  }

  private offsetAt(at: number): string {
    const ms = Math.floor(at);
    if (ms !== this.ms) {
      // Cached, because formatting a number in base 36 takes longer than all the rest.
      [this.ms, this.digits] = [ms, ms.toString(36)];
    }
    return `${this.digits}${(STEP_DIGITS + (at - ms) * STEPS_PER_MS).toString(36).slice(1)}@${this.server}`;
  }

  private roomLog(room: string | undefined): RoomLog {
    let roomLog = this.rooms.get(room);
    if (!roomLog) {
      roomLog = { messages: [], bytes: 0, lostAt: 0 };
      this.rooms.set(room, roomLog);
    }
    return roomLog;
  }

  /** Evicts the oldest messages of the rooms that use the most memory, down to the same size for each of them. */
  private evict(): void {
    const sizes = Float64Array.from(this.rooms.values(), ({ bytes }) => bytes).sort();
    // Down to 90 % of the limit, so that a full log does not evict on every message.
    let left = this.maxBytes * 0.9;
    let index = 0;
    while (sizes[index] * (sizes.length - index) < left) {
      left -= sizes[index++];
    }
    const share = left / (sizes.length - index);
    for (const [room, roomLog] of this.rooms) {
      let count = 0;
      for (let bytes = roomLog.bytes; bytes > share; count++) {
        bytes -= isChargedTo(room, roomLog.messages[count]) ? size(roomLog.messages[count]) : 0;
      }
      if (count > 0) {
        roomLog.lostAt = roomLog.messages[count - 1].at;
        this.lostAt = Math.max(this.lostAt, roomLog.lostAt);
        this.drop(room, roomLog, count);
      }
    }
    // Messages to several rooms were removed from the first room only.
    for (const roomLog of this.rooms.values()) {
      const lost = roomLog.messages.filter(({ payload }) => !payload);
      if (lost.length > 0) {
        roomLog.lostAt = Math.max(roomLog.lostAt, lost.at(-1)!.at);
        roomLog.messages = roomLog.messages.filter(({ payload }) => payload);
      }
    }
  }

  private drop(room: string | undefined, roomLog: RoomLog, count: number): void {
    for (const message of roomLog.messages.splice(0, count)) {
      if (message.payload && isChargedTo(room, message)) {
        roomLog.bytes -= size(message);
        this.bytes -= size(message);
        this.messages.delete(message.offset);
        // It may be in other rooms, too.
        message.payload = undefined;
      }
    }
  }
}

/** Whether a string from a client has the form of an offset. */
export function isOffset(text: string): boolean {
  return OFFSET.test(text);
}

/**
 * The server that sent a message, and the send time on that server's clock. Emitters put a small counter there instead, which also
 * grows with each message.
 */
export function readOffset(offset: string): { at: number; server: string } {
  const [digits, server] = offset.split("@");
  const number = parseInt(digits, 36);
  const ms = Math.floor(number / STEP_DIGITS);
  return { at: ms < FIRST_MS ? number : ms + (number % STEP_DIGITS) / STEPS_PER_MS, server };
}

/** Whether the memory of a message is charged to a room. */
function isChargedTo(room: string | undefined, { rooms }: Message): boolean {
  return rooms[0] === room;
}

/** The memory of a message: its body, 300 bytes for the objects, and 24 for each name. */
export function size({ payload, rooms, except }: Message): number {
  return (payload?.body.length ?? 0) + 300 + 24 * (rooms.length + except.length);
}
