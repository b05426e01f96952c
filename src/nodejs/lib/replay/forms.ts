// The forms of an event: for clients with and without replay, and in the log of connection state recovery. Outgoing listeners always see the
// plain event. (pure)

import { OFFSET } from "../client/cursor";
import { type Packets, type Payload, Received } from "../packets";

/** The reserved event name of the client protocol. */
export const REPLAY_EVENT = "~rc";
/** The empty control, which tells a page that its server has replay. */
export const GREETING = [REPLAY_EVENT, {}];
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
}

/** The last argument of a logged event, with its offset. An empty mark follows user data that looks like a mark. */
interface Mark {
  "~": string;
}

/** Builds the packet for clients with or without replay. Its `data` is the plain event, for `onAnyOutgoing` listeners. */
export function packetFor(packets: Packets, event: LocalEvent, hasReplay: boolean): Received {
  const plain = packets.event(event.payload, event.data, event.trailer);
  if (!hasReplay || event.offset === undefined) {
    return plain;
  }
  const payload = packets.extend(event.payload, [REPLAY_EVENT, event.offset], []);
  return new Rewritten(packets, plain, packets.append(payload, event.trailer));
}

/** The payload for the log of connection state recovery, without the trailer. Servers exchange their logs in this form. */
export function toRecoveryLog(packets: Packets, event: LocalEvent): Payload {
  const { payload, offset } = event;
  const needsMark = offset !== undefined || endsInMark(packets, event);
  return needsMark ? packets.extend(payload, [], [{ "~": offset ?? "" } satisfies Mark]) : payload;
}

/** Converts an event from the log of connection state recovery, which ends in the trailer. */
export function fromRecoveryLog(logged: unknown[], hasReplay: boolean): unknown[] {
  const mark = logged.at(-2);
  if (!isMark(mark)) {
    return logged;
  }
  const plain = [...logged.slice(0, -2), logged.at(-1)];
  return hasReplay && mark["~"] ? [REPLAY_EVENT, mark["~"], ...plain] : plain;
}

/** The application's event in a direct record of the engine; `undefined` for a control. */
export function fromDirect(data: unknown[]): unknown[] | undefined {
  return typeof data[1] === "string" ? data.slice(2) : undefined;
}

/** Whether the last argument looks like a mark. Decodes only payloads with a tilde near their end. */
function endsInMark(packets: Packets, { payload, data }: LocalEvent): boolean {
  if (data) {
    return isMark(data.at(-1));
  }
  const { body, attachments } = payload;
  const end = attachments.reduce((at, length) => at - length, body.length);
  return (
    body.subarray(Math.max(0, end - MARK_BYTES), end).includes(0x7e) && isMark(packets.decode(payload).at(-1))
  );
}

function isMark(value: unknown): value is Mark {
  const text = (value as Partial<Mark> | null | undefined)?.["~"];
  return typeof text === "string" && (text === "" || OFFSET.test(text)) && Object.keys(value!).length === 1;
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
