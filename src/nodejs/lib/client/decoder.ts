// Handles the packets that a client's decoder refuses. Socket.IO closes the connection for them, and each replay would send a kept message again.

import { parseOffset } from "./cursor";
import { type EventData, REFUSED, REPLAY_EVENT } from "./state";

/** The type of the Socket.IO packet for an event. */
export const EVENT = 2;
/** The property of a manager that holds its `DecoderGuard`, also for other copies of this module. */
const GUARD = Symbol.for("roomcast.decoderGuard");
/** The start of a kept message of the default parser: the number of attachments, the namespace, and the offset. */
const TEXT_START = /^(?:2|5(\d+)-)(?:(\/[^,]*),)?\["~rc","([^"]*)",/;
/** The start of a kept message in MessagePack, up to the length of its offset. The namespace precedes or follows the data. */
const PACKED_START =
  /^\x83\xa4type.(?:\xa3nsp\xd9?.(\/[ -~]*))?\xa4data(?:[\x93-\x9f]|\xdc..|\xdd....)\xa3~rc([\xa0-\xbf])/s;
const PACKED_END = /\xa3nsp\xd9?.(\/[ -~]*)$/s;
/** The number of bytes or characters that are searched at each end of a packet. */
const SEARCH_LENGTH = 512;

/** The members of a manager that the guard uses. */
export interface DecodingManager {
  engine?: { close(): unknown };
  opts: { parser?: unknown };
  /** A client that stands in for the official one may have none. */
  decoder?: { add(part: unknown): any; destroy(): void; on(event: string, listener: () => void): unknown };
  [GUARD]?: DecoderGuard;
  ondecoded(packet: { type: number; nsp: string; data: EventData }): void;
  onclose(reason: string, error: unknown): void;
}

/** A kept message, as far as it can be read without the decoder. */
interface KeptMessage {
  nsp: string;
  attachments: number;
  /** The event that replaces it: `REFUSED` with the message's offset. */
  data: EventData;
}

/** Returns the guard of a manager, and installs it on the first call. */
export function guardDecoder(manager: DecodingManager): DecoderGuard {
  return (manager[GUARD] ??= new DecoderGuard(manager));
}

/** Replaces a refused message with a placeholder if its offset is legible. Any other refused packet still ends the connection. */
export class DecoderGuard {
  /** For each namespace with `keepUp`, the function to call when a refused packet ends the connection. */
  readonly sockets = new Map<string, (mayBeKept: boolean) => void>();
  /** The connection that the following fields describe. */
  private engine: unknown;
  /** The first part of the packet that is being decoded, and the number of its parts so far. */
  private head: unknown;
  private parts = 0;
  /** The number of attachments of a refused message that have yet to arrive. */
  private skipped = 0;

  constructor(private readonly manager: DecodingManager) {
    const { decoder } = manager;
    if (!decoder) return;
    const add = decoder.add.bind(decoder);
    decoder.on("decoded", () => this.reset());
    decoder.add = (part) => {
      if (this.engine !== manager.engine) this.reset();
      if (this.skipped > 0) return void (this.skipped -= 1);
      if (this.parts++ === 0) this.head = part;
      try {
        return add(part)?.catch?.((error: unknown) => this.rejected(error));
      } catch (error) {
        this.refused(error);
      }
    };
  }

  /** Notifies all sockets that a refused packet ends the connection. */
  interrupt(mayBeKept: boolean): void {
    this.sockets.forEach((notify) => notify(mayBeKept));
  }

  private reset(): void {
    this.engine = this.manager.engine;
    this.head = undefined;
    this.parts = this.skipped = 0;
  }

  private refused(error: unknown): void {
    const { manager, head, parts } = this;
    // Older clients call the application's listeners from within the decoder.
    if (parts === 0) throw error;
    this.reset();
    const message = typeof head === "string" ? identifyText(head) : identifyPacked(head as ArrayBuffer);
    if (message && parts <= message.attachments + 1 && this.sockets.has(message.nsp)) {
      console.warn(
        `keepUp: skipped a message in the namespace ${message.nsp} that the parser refuses (${error})`,
      );
      // The decoder still holds the earlier parts.
      if (parts > 1) manager.decoder?.destroy();
      this.skipped = message.attachments + 1 - parts;
      // The manager queues decoded packets, so the placeholder keeps the place of the message.
      return manager.ondecoded({ type: EVENT, nsp: message.nsp, data: message.data });
    }
    // A custom parser can hide an offset.
    const mayBeKept = typeof head !== "string" || Boolean(manager.opts.parser);
    this.interrupt(mayBeKept);
    if (!mayBeKept) throw error;
    // Older clients would read on after an exception, and the cursor would pass the packet.
    const { engine } = manager;
    manager.onclose("parse error", error);
    engine?.close();
  }

  /** The connection outlives the failure of an asynchronous decoder, so no replay repeats the packet. */
  private rejected(error: unknown): never {
    this.sockets.forEach((_, nsp) => this.manager.ondecoded({ type: EVENT, nsp, data: [REFUSED] }));
    throw error;
  }
}

function identifyText(text: string): KeptMessage | undefined {
  const start = TEXT_START.exec(text);
  if (!start) return undefined;
  const [, attachments = 0, nsp = "/", offset] = start;
  const data = [REPLAY_EVENT, offset, REFUSED];
  return parseOffset(offset) && { nsp, attachments: Number(attachments), data };
}

function identifyPacked(packet: ArrayBuffer): KeptMessage | undefined {
  const bytes = new Uint8Array(packet);
  const text = String.fromCharCode(...bytes.subarray(0, SEARCH_LENGTH));
  const start = PACKED_START.exec(text);
  if (!start) return undefined;
  const nsp = start[1] ?? PACKED_END.exec(String.fromCharCode(...bytes.subarray(-SEARCH_LENGTH)))?.[1];
  const offset = text.slice(start[0].length).slice(0, start[2].charCodeAt(0) & 0x1f);
  return nsp && parseOffset(offset)
    ? { nsp, attachments: 0, data: [REPLAY_EVENT, offset, REFUSED] }
    : undefined;
}
