// Messages and sessions as servers give them to each other, in JSON. (pure)
//
// The names of the fields are released. Servers of 0.1.0 ignore most optional fields, and do not send them.

import type { Session } from "./host";
import type { Log, Message } from "./log";

export interface TransferBatch {
  from: string;
  entries: WireMessage[];
  sessions: WireSession[];
  /** Whether this is only what one of several servers knows of the client. */
  isPart?: boolean;
  /** Whether a message may be missing in this part. */
  isIncomplete?: boolean;
  /** The last offset of each server in the log of the sender. Only set if messages may come late to the receiver. */
  seen?: string[];
}

/** A message. */
export interface WireMessage {
  offset: string;
  rooms: string[];
  except: string[];
  /** In base64. None when only the offset matters. */
  body?: string;
  attachments?: number[];
  /** How long ago the message came, in milliseconds. */
  age: number;
  /** When it came, on the clock of the server that the parcel comes from. */
  at?: number;
}

/** A session that moves to another server. */
export interface WireSession {
  session: Session;
  names: string[];
  /** For how long the client may still come back, in milliseconds. */
  left: number;
  /** The client needs nothing older than this. On the same clock as `at`. */
  start?: number;
  /** When the last message for the client came that was dropped to save memory. */
  lostAt?: number;
  /** How many times the client came back. */
  returns?: number;
  /** For a copy: when it was updated, on the clock of its server. */
  toldAt?: number;
}

export function pack(messages: Message[], now: number): WireMessage[] {
  return messages.map(({ offset, rooms, except, at, payload }) => ({
    offset,
    rooms,
    except,
    at,
    age: now - at,
    body: payload?.body.toString("base64"),
    attachments: payload?.attachments,
  }));
}

/** Adds messages to a log, in their order. */
export function unpack(entries: WireMessage[], log: Log, now: number): void {
  for (const { body, attachments = [], age, at, offset, rooms, except } of entries) {
    const payload = body === undefined ? undefined : { body: Buffer.from(body, "base64"), attachments };
    log.keep({ rooms, except, payload }, at ?? now - age, offset);
  }
}

/** Puts together what several servers know of a client, which got `last` as its last message. */
export function mergeParts(from: string, parts: TransferBatch[], last: WireMessage): TransferBatch {
  // The times of different servers cannot be compared, but the ages can.
  const entries = parts.flatMap(({ entries }) => entries).map((entry) => ({ ...entry, at: undefined }));
  const missed = [...new Map(entries.map((entry) => [entry.offset, entry])).values()].sort((a, b) => b.age - a.age);
  return {
    from,
    entries: [last, ...missed],
    // The last one counts. Servers that stood still may have old copies, also of a server where the client was before.
    sessions: parts
      .flatMap(({ sessions }) => sessions)
      .sort((a, b) => (a.returns ?? 0) - (b.returns ?? 0) || (a.toldAt ?? 0) - (b.toldAt ?? 0)),
  };
}

/** A message of which only the offset matters. */
export function offsetOnly({ offset, at }: Pick<Message, "offset" | "at">): Message {
  return { offset, rooms: [], except: [], at };
}

/** The bytes of something as JSON; 0 if JSON cannot hold it. */
export function jsonBytes(data: unknown): number {
  try {
    return Buffer.byteLength(JSON.stringify(data) ?? "");
  } catch {
    return 0;
  }
}
