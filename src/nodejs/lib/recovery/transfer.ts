// The JSON format in which servers transfer messages and sessions.
//
// The field names are part of the wire protocol, and must not change.

import { getNative } from "../native";
import type { Session } from "./host";
import type { Log, Message, RoomChange } from "./log";

export interface TransferBatch {
  from: string;
  entries: WireMessage[];
  sessions: WireSession[];
  /** The last offset of each server in the sender's log. Only set if messages may reach the receiver late. */
  seen?: string[];
}

/** A message. */
export interface WireMessage {
  offset: string;
  rooms: string[];
  except: string[];
  /** In base64. Absent when only the offset matters. */
  body?: string;
  attachments?: number[];
  /** How long ago the message arrived, in milliseconds. */
  age: number;
  /** The arrival time, on the clock of the server that sends the batch. */
  at?: number;
}

/** A session that moves to another server. */
export interface WireSession {
  session: Session;
  names: string[];
  /** The remaining time in which the client may reconnect, in milliseconds. */
  left: number;
  /** The client needs nothing older than this. On the same clock as `at`. */
  start?: number;
  /** The arrival time of the last evicted message for the client. */
  lostAt?: number;
  /** How many times the client has reconnected. */
  returns?: number;
  /** The newest offsets of emitters, up to which the client needs nothing beyond this transfer. */
  emitters?: string[];
  /** Set if a server has ended the connection. */
  isInterrupted?: true;
  /** The client's recent joins and leaves. */
  changes?: RoomChange[];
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

/** A placeholder for a message of which only the offset matters. */
export function offsetOnly({ offset, at }: Pick<Message, "offset" | "at">): Message {
  return { offset, rooms: [], except: [], at };
}

/** The size of a value as JSON, in bytes; 0 if it cannot be serialized, or is too deep for a server event and so could fail its whole batch. */
export function jsonBytes(data: unknown): number {
  try {
    const json = Buffer.from(JSON.stringify(data) ?? "");
    return getNative().serverEventFault("session", false, json) ? 0 : json.length;
  } catch {
    return 0;
  }
}
