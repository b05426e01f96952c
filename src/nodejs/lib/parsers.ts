// Carries the packets of any Socket.IO parser between servers. (pure)
//
// The engine adds offsets to the argument lists of the two built-in formats, so a packet in another format travels inside such a list, as the
// *envelope* `["~rc.parser", BYTES]`. Clients get the enclosed packet unchanged. It is encoded again only if it needs an acknowledgement id or
// further arguments. A packet in a built-in format needs no envelope, whichever parser has produced it, so that Rust servers can deliver it.
//
// If a decoder cannot read its encoder's packets, or is asynchronous, values reach other servers as JSON and binary data. A parser that keeps the
// MessagePack framing but converts each argument works with neither replay nor connection state recovery.
//
// Clients of all servers get the same values. The Redis adapter converts them to MessagePack and back for other servers, which changes integers
// beyond 64 bits, boxed values and `undefined`.

import { isDeepStrictEqual } from "node:util";
import * as defaultParser from "socket.io-parser";
import { ACK, EVENT, type Encoded, Packets, type Payload, toBuffer } from "./packets";

const ENVELOPE = "~rc.parser";
/** The engine puts this name and an offset in front of a replayed event. */
const REPLAY = "~rc";
/** The name of an envelope ends within this many bytes of a payload. */
const HEAD_BYTES = 64;
/** Each part of an enclosed packet follows a byte that is 1 for text, and its length in 4 bytes. */
const PART_HEAD_BYTES = 5;
/** The kinds of values that the engine adds to events. */
const ADDED = [REPLAY, "origin.1", { "~": "origin.1", rejoined: [[null, 1]] }, null];

interface Encoder {
  encode(packet: object): Encoded;
}

/** Arguments that clients can only get through the parser. */
class Parsed implements Payload {
  constructor(
    readonly data: unknown[],
    /** The form between servers, or a function that produces it. */
    private wire: Payload | (() => Payload),
    /** The event for clients, without an acknowledgement id. */
    readonly parts?: Encoded,
  ) {}

  get body(): Buffer {
    return this.toWire().body;
  }

  get attachments(): number[] {
    return this.toWire().attachments;
  }

  private toWire(): Payload {
    return (this.wire = typeof this.wire === "function" ? this.wire() : this.wire);
  }
}

export class ParserPackets extends Packets {
  override readonly kind: Packets["kind"];
  /** Set if the parser frames its packets like a built-in one. Then servers exchange the argument lists as it has encoded them. */
  private readonly framed: Packets | undefined;
  /** Reads envelopes, and the events of sources without this parser. */
  private readonly plain: Packets;
  /** Whether arguments can be added to any encoded list. A custom parser may convert the arguments of some events. */
  private readonly canSplice: boolean;
  /** Whether clients can read the engine's values as it has encoded them. */
  private readonly readsAddedValues: boolean;
  /** The payloads in which a custom parser has turned out to convert nothing. */
  private readonly unconverted = new WeakSet<Payload>();

  constructor(parser: any, encoder: Encoder, nsp: string) {
    super(parser, encoder, nsp, "SocketIoText");
    const builtIn = (["SocketIoText", "SocketIoBytes"] as const).map(
      (kind) => new Packets(parser, encoder, nsp, kind),
    );
    const empty = attempt(() => encoder.encode({ type: EVENT, data: [], nsp: "/" }));
    this.framed = empty && builtIn.find((packets) => packets.cut(empty, EVENT));
    this.kind = this.framed?.kind ?? "SocketIoText";
    const isText = this.kind === "SocketIoText";
    this.plain = isText
      ? new Packets(defaultParser, new defaultParser.Encoder() as any, nsp, this.kind)
      : this.framed!;
    this.canSplice = !!this.framed && (!isText || isDefaultEncoder(encoder));
    // Any other decoder may fail on a default packet, and an asynchronous one does so where the error cannot be caught.
    this.readsAddedValues = this.canSplice || (!!this.framed && this.keepsAddedValues());
  }

  override encode(data: unknown[], type = EVENT): Payload {
    // Encoders may change the list.
    const payload = this.framed?.cut(this.encoder.encode({ type, data: data.slice(), nsp: "/" }), type);
    // An event that only looks like an envelope is enclosed, too.
    if (payload && envelopeAt(data) < 0) {
      return this.canSplice
        ? payload
        : new Parsed(data, payload, this.framed!.packet(type, payload, this.nsp));
    }
    const parts = this.encoder.encode({
      type,
      data: data.slice(),
      nsp: this.nsp,
      ...(type === ACK && { id: 0 }),
    });
    return new Parsed(data, () => this.enclose(parts, data), parts);
  }

  /** Encodes the acknowledgement of an event from another server, which cannot read an envelope unless it has sent one. */
  encodeAck(data: unknown[], event: Payload): Payload {
    return this.framed || this.mayBeEnvelope(event) ? this.encode(data, ACK) : this.plain.encode(data, ACK);
  }

  /** Prepares a payload from the engine. Throws if this server's parser cannot read it. */
  override open(payload: Payload): Payload {
    if (
      payload instanceof Parsed ||
      (this.canSplice ? !this.mayBeEnvelope(payload) : this.unconverted.has(payload))
    ) {
      return payload;
    }
    // A parser with the default framing may write more than JSON.
    const list = this.framed ? attempt(() => this.plain.decode(payload)) : this.plain.decode(payload);
    if (!list) {
      return payload;
    }
    const at = envelopeAt(list);
    if (at >= 0) {
      const parts = unpack(list[at + 1] as Buffer);
      const data = attempt(() => this.read(parts));
      if (!data) {
        throw new Error("the other server uses another Socket.IO parser, and all servers must use the same");
      }
      return new Parsed(
        [...list.slice(0, at), ...data, ...list.slice(at + 2)],
        payload,
        list.length === 2 ? parts : undefined,
      );
    }
    return this.canSplice
      ? payload
      : this.framed
        ? this.openFramed(payload, list)
        : new Parsed(list, payload);
  }

  override decode(payload: Payload): unknown[] {
    return (
      this.unlessSpliceable(payload) ??
      (this.canSplice ? this.framed!.decode(payload) : this.read(this.partsOf(payload)))
    );
  }

  decodeAck(payload: Payload): unknown[] {
    return this.framed && !this.mayBeEnvelope(payload) ? this.framed.decode(payload) : this.decode(payload);
  }

  override packet(type: number, payload: Payload, nsp: string, id?: number): Encoded {
    const opened = this.open(payload);
    if (!(opened instanceof Parsed)) {
      return this.framed!.packet(type, opened, nsp, id);
    }
    return (
      (id === undefined && opened.parts) ||
      this.encoder.encode({ type, data: opened.data.slice(), nsp, ...(id !== undefined && { id }) })
    );
  }

  override endsInText(payload: Payload): boolean {
    const data = this.unlessSpliceable(payload);
    return data ? typeof data.at(-1) === "string" : this.framed!.endsInText(payload);
  }

  override extend(payload: Payload, before: unknown[], after: unknown[]): Payload {
    const data = this.unlessSpliceable(payload);
    return data
      ? this.parsed([...before, ...data, ...after])
      : this.spliced(this.framed!.extend(payload, before, after));
  }

  override append(payload: Payload, argument: string | null | undefined): Payload {
    if (argument === undefined) {
      return payload;
    }
    const data = this.unlessSpliceable(payload);
    return data ? this.parsed([...data, argument]) : this.spliced(this.framed!.append(payload, argument));
  }

  private spliced(payload: Payload): Payload {
    if (!this.canSplice) {
      this.unconverted.add(payload);
    }
    return payload;
  }

  private parsed(data: unknown[]): Parsed {
    return new Parsed(data, () => this.encode(data));
  }

  /** The arguments of an event, unless others can be added without decoding it. */
  private unlessSpliceable(payload: Payload): unknown[] | undefined {
    const opened = this.open(payload);
    return opened instanceof Parsed ? opened.data : undefined;
  }

  /** For a custom parser with the default framing. `list` is the payload as the default parser reads it. */
  private openFramed(payload: Payload, list: unknown[]): Payload {
    const added = list[0] === REPLAY ? list.slice(0, 2) : [];
    const written = list.slice(added.length);
    const parts = this.partsOf(payload, added);
    const data = written.length > 0 ? attempt(() => this.read(parts)) : written;
    if (this.readsAddedValues && isDeepStrictEqual(data, written)) {
      this.unconverted.add(payload);
      return payload;
    }
    // Nothing marks the events of a source without this parser. Its decoder rejects them, or loses their values.
    const losesValues = () =>
      data!.includes(undefined) &&
      this.encoder.encode({ type: EVENT, data: data!.slice(), nsp: this.nsp })[0] !== parts[0];
    if (!data || losesValues()) {
      return new Parsed(list, payload);
    }
    return new Parsed([...added, ...data], payload, added.length === 0 ? parts : undefined);
  }

  /** A copy of a payload as a packet, without the arguments that the engine has `added` in front. */
  private partsOf({ body, attachments }: Payload, added: unknown[] = []): Encoded {
    const start = added.length > 0 ? JSON.stringify(added).length : 1;
    return this.plain.packet(
      EVENT,
      { body: Buffer.concat([Buffer.from("["), body.subarray(start)]), attachments },
      this.nsp,
    );
  }

  private keepsAddedValues(): boolean {
    const json = JSON.stringify(ADDED);
    const isWritten = attempt(
      () => this.encoder.encode({ type: EVENT, data: JSON.parse(json), nsp: "/" })[0] === EVENT + json,
    );
    return isWritten || attempt(() => JSON.stringify(this.read([EVENT + json]))) === json;
  }

  private mayBeEnvelope(payload: Payload): boolean {
    return (
      (this.kind === "SocketIoBytes" || payload.attachments.length === 1) &&
      payload.body.subarray(0, HEAD_BYTES).includes(ENVELOPE)
    );
  }

  private enclose(parts: Encoded, data: unknown[]): Payload {
    const bytes = pack(parts);
    if (this.kind === "SocketIoBytes") {
      // MessagePack: an array of a short string and binary data with a 32-bit length.
      const head = Buffer.from([0x92, 0xa0 | ENVELOPE.length, ...Buffer.from(ENVELOPE), 0xc6, 0, 0, 0, 0]);
      head.writeUInt32BE(bytes.length, head.length - 4);
      return { body: Buffer.concat([head, bytes]), attachments: [] };
    }
    // A server's decoder need not read what its encoder writes, nor do so at once. Then the values travel as with the default parser.
    const isEnclosed = envelopeAt(data) >= 0 || attempt(() => this.read(unpack(bytes)));
    return this.plain.encode(isEnclosed ? [ENVELOPE, bytes] : data);
  }
}

/** Applications and Socket.IO may have separate copies of the class. */
function isDefaultEncoder(encoder: object): boolean {
  const prototype = Object.getPrototypeOf(encoder);
  return (
    Object.hasOwn(prototype, "encodeAsString") &&
    Object.getPrototypeOf(prototype) === Object.prototype &&
    !Object.hasOwn(encoder, "encode")
  );
}

/** The index at which an argument list has an envelope, or -1. */
function envelopeAt(list: unknown[]): number {
  const at = list[0] === REPLAY ? 2 : 0;
  return list[at] === ENVELOPE ? at : -1;
}

function pack(parts: Encoded): Buffer {
  const pieces = parts.flatMap((part) => {
    const bytes = typeof part === "string" ? Buffer.from(part) : toBuffer(part);
    const head = Buffer.alloc(PART_HEAD_BYTES, Number(typeof part === "string"));
    head.writeUInt32LE(bytes.length, 1);
    return [head, bytes];
  });
  return Buffer.concat(pieces);
}

function unpack(packed: Buffer): Encoded {
  const parts: (string | Buffer)[] = [];
  for (let at = 0; at < packed.length;) {
    const end = at + PART_HEAD_BYTES + packed.readUInt32LE(at + 1);
    const bytes = packed.subarray(at + PART_HEAD_BYTES, end);
    parts.push(packed[at] ? bytes.toString() : bytes);
    at = end;
  }
  return parts as Encoded;
}

/** The result of a call into the parser, unless it throws. */
function attempt<T>(call: () => T): T | undefined {
  try {
    return call();
  } catch {
    return undefined;
  }
}
