// The forms in which clients receive an event, by replay protocol version. Outgoing listeners always see the plain event. (pure)

import { isMark } from "../client";
import { type Packets, type Payload, Received } from "../packets";

/** The version of the replay protocol that a client speaks; 0 for a client that has not asked for replay. */
export type Version = 0 | 1 | 2;

/** The reserved event name of version 2. */
export const REPLAY_EVENT = "~rc";
/** The empty control, which tells a version-2 page that its server speaks this version. */
export const GREETING = [REPLAY_EVENT, {}];
/** Follows user data that looks like a mark, so that a version-1 page removes this argument instead. */
export const ESCAPE = { "~": "" };
/** A mark at the end of a payload begins within this many bytes of the end. */
const MARK_BYTES = 64;

/** An event for clients of this server. */
export interface LocalEvent {
  /** The event as the application emitted it. */
  payload: Payload;
  /** The decoded payload, if it is at hand. */
  data?: unknown[];
  /** The replay offset. Only kept messages have one. */
  offset?: string;
  /** The replay clients that the engine withholds the message from; `true` stands for all. */
  held?: string[] | true;
  /** The last argument that connection state recovery adds. */
  trailer?: string | null;
  /** The id of the acknowledgement. */
  id?: number;
}

/** Builds the packet for clients of one version. Its `data` is the plain event, for `onAnyOutgoing` listeners. */
export function packetFor(packets: Packets, event: LocalEvent, version: Version): Received {
  const plain = packets.event(event.payload, event.data, event.trailer);
  const payload = payloadFor(packets, event, version);
  const packet =
    payload === event.payload ? plain : new Rewritten(packets, plain, packets.append(payload, event.trailer));
  packet.id = event.id;
  return packet;
}

/** The payload for clients of one version, without the trailer. */
export function payloadFor(packets: Packets, event: LocalEvent, version: Version): Payload {
  const { payload, offset } = event;
  if (offset !== undefined && version !== 0) {
    return version === 1
      ? packets.extend(payload, [], [{ "~": offset }])
      : packets.extend(payload, [REPLAY_EVENT, offset], []);
  }
  return version === 1 && endsInMark(packets, event) ? packets.extend(payload, [], [ESCAPE]) : payload;
}

/** Converts an event from the log of connection state recovery, which holds the version-1 form followed by the trailer. */
export function fromRecoveryLog(logged: unknown[], version: Version): unknown[] {
  const mark = logged.at(-2) as typeof ESCAPE;
  if (version === 1 || !isMark(mark)) {
    return logged;
  }
  const plain = [...logged.slice(0, -2), logged.at(-1)];
  return version === 2 && mark["~"] ? [REPLAY_EVENT, mark["~"], ...plain] : plain;
}

/** The application's event in a direct record of the engine; `undefined` for a control. */
export function fromDirect(data: unknown[], version: Version): unknown[] | undefined {
  if (version === 2) {
    return typeof data[1] === "string" ? data.slice(2) : undefined;
  }
  return isMark(data.at(-1)) ? data.slice(0, -1) : undefined;
}

/** Whether the last argument looks like a mark. Decodes only payloads with a tilde near their end. */
export function endsInMark(packets: Packets, { payload, data }: LocalEvent): boolean {
  if (data) {
    return isMark(data.at(-1));
  }
  const { body, attachments } = payload;
  const end = attachments.reduce((at, length) => at - length, body.length);
  return (
    body.subarray(Math.max(0, end - MARK_BYTES), end).includes(0x7e) && isMark(packets.decode(payload).at(-1))
  );
}

/** A packet whose wire form differs from the form that listeners see. */
class Rewritten extends Received {
  constructor(
    packets: Packets,
    private readonly plain: Received,
    payload: Payload,
  ) {
    super(packets, plain.nsp, payload);
  }

  override get data(): unknown[] {
    return this.plain.data;
  }
}
