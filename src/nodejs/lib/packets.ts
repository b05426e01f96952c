// What Socket.IO packets carry, as servers of a cluster send it to each other: the text of the arguments with binary data behind
// it, or MessagePack. Packets for clients are made of it without reading it.

export const EVENT = 2;
export const ACK = 3;
/** What the MessagePack parser writes before and after the arguments, in the main namespace. */
const BEFORE: Record<number, string> = { [EVENT]: "\x83\xa4type\x02\xa4data", [ACK]: "\x83\xa4type\x03\xa4data" };
const AFTER = "\xa3nsp\xa1/";

/** The arguments of an event or of an acknowledgement. */
export interface Payload {
  body: Buffer;
  /** The lengths of the binary data at the end of `body`. */
  attachments: number[];
  /** The text, when it is at hand. */
  text?: string;
}

/** Text alone. Its bytes are made when they are needed, which is seldom. */
class Text implements Payload {
  constructor(readonly text: string) {}

  get body(): Buffer {
    return Buffer.from(this.text);
  }

  get attachments(): number[] {
    return [];
  }
}

/** What `encoder.encode` makes: a text and binary data, or one buffer. */
export type Encoded = [string | Buffer, ...Buffer[]];

/**
 * An event whose arguments are read when somebody looks at them. A class: each object with a getter of its own would have a shape
 * of its own, which V8 keeps for long, with everything that the getter knows.
 */
export class Received {
  readonly type = EVENT;
  id: number | undefined = undefined;

  constructor(
    private readonly packets: Packets,
    public nsp: string,
    private readonly payload: Payload,
    private args?: unknown[],
  ) {}

  get data(): unknown[] {
    return (this.args ??= this.packets.decode(this.payload));
  }

  encoded(): Encoded {
    return this.packets.packet(EVENT, this.payload, this.nsp, this.id);
  }
}

export class Packets {
  constructor(
    private readonly parser: any,
    protected readonly encoder: { encode(packet: object): Encoded },
    protected readonly nsp: string,
    /** As other servers call it. */
    readonly kind: "SocketIoText" | "SocketIoBytes",
  ) {}

  /** Encodes arguments. */
  encode(data: unknown[], type = EVENT): Payload {
    return this.cut(this.encoder.encode({ type, data, nsp: "/" }), type)!;
  }

  /** Prepares a payload from the engine: see `ParserPackets`. */
  open(payload: Payload): Payload {
    return payload;
  }

  /** The arguments of a packet for the main namespace, unless it has another format. */
  cut([first, ...rest]: Encoded, type: number): Payload | undefined {
    if (this.kind === "SocketIoBytes") {
      const bytes = typeof first === "string" || rest.length > 0 ? Buffer.alloc(0) : toBuffer(first);
      const isList = bytes[12] >> 4 === 9 || bytes[12] === 0xdc || bytes[12] === 0xdd;
      const isKnown = isList && bytes.toString("latin1", 0, 12) === BEFORE[type] && bytes.toString("latin1", bytes.length - 6) === AFTER;
      // Between {type, data: and , nsp: "/"}.
      return isKnown ? { body: bytes.subarray(12, bytes.length - 6), attachments: [] } : undefined;
    }
    const head = rest.length ? `${type + 3}${rest.length}-[` : `${type}[`;
    if (typeof first !== "string" || !first.startsWith(head) || !first.endsWith("]") || rest.some((part) => typeof part === "string")) {
      return undefined;
    }
    const text = first.slice(head.length - 1);
    if (rest.length === 0) {
      return new Text(text);
    }
    const buffers = rest.map(toBuffer);
    return {
      text,
      body: Buffer.concat([Buffer.from(text), ...buffers]),
      attachments: buffers.map((buffer) => buffer.length),
    };
  }

  /** Makes an event for clients here. */
  event(payload: Payload, data?: unknown[], offset?: string | null): Received {
    if (offset !== undefined) {
      payload = this.append(payload, offset);
      data = data && [...data, offset];
    }
    return new Received(this, this.nsp, payload, data);
  }

  /** Whether the last argument is a text, or there is none after the name of the event. */
  endsInText(payload: Payload): boolean {
    if (this.kind === "SocketIoBytes") {
      return typeof this.decode(payload).at(-1) === "string";
    }
    const { body, attachments } = payload;
    const end = attachments.reduce((at, length) => at - length, body.length);
    return body.toString("latin1", end - 2, end) === '"]';
  }

  /** Adds arguments at both ends: at most 15 at each, without binary data. */
  extend(payload: Payload, before: unknown[], after: unknown[]): Payload {
    const { attachments } = payload;
    if (this.kind === "SocketIoText") {
      const length = () => attachments.reduce((at, length) => at - length, payload.body.length);
      const inner = (payload.text ?? payload.body.toString("utf8", 0, length())).trim().slice(1, -1);
      const start = before.length > 0 ? `${JSON.stringify(before).slice(0, -1)},` : "[";
      const text = start + inner + (after.length > 0 ? `,${JSON.stringify(after).slice(1)}` : "]");
      return attachments.length > 0 ? { text, body: Buffer.concat([Buffer.from(text), payload.body.subarray(length())]), attachments } : new Text(text);
    }
    // The head of a list of MessagePack says how many there are: in 4 bits, 16 or 32.
    const { body } = payload;
    const [head] = body;
    const start = head < 0xdc ? 1 : head === 0xdc ? 3 : 5;
    const count = (head < 0xdc ? head & 15 : body.readUIntBE(1, start - 1)) + before.length + after.length;
    const list = Buffer.from([0xdd, 0, 0, 0, 0]);
    list.writeUInt32BE(count, 1);
    const items = (values: unknown[]) => (values.length > 0 ? [this.encode(values).body.subarray(1)] : []);
    return { body: Buffer.concat([list, ...items(before), body.subarray(start), ...items(after)]), attachments };
  }

  /** Adds an argument: clients take the offset of a message from there. */
  append(payload: Payload, argument: string | null | undefined): Payload {
    if (argument === undefined) {
      return payload;
    }
    if (payload instanceof Text) {
      return new Text(`${payload.text.slice(0, -1)},${JSON.stringify(argument)}]`);
    }
    let { body, attachments, text } = payload;
    if (this.kind === "SocketIoText") {
      text ??= body.toString("utf8", 0, attachments.reduce((at, length) => at - length, body.length));
      return { body, attachments, text: `${text.slice(0, -1)},${JSON.stringify(argument)}]` };
    }
    return this.extend(payload, [], [argument]);
  }

  /** Reads arguments. */
  decode(payload: Payload): unknown[] {
    // A copy: what the user keeps does not hold everything that came with it.
    const copy = payload instanceof Text ? payload : { ...payload, body: Buffer.from(payload.body) };
    return this.read(this.packet(ACK, copy, "/"));
  }

  /** Reads the arguments of a packet. */
  protected read(parts: Encoded): unknown[] {
    const decoder = new this.parser.Decoder();
    // The limits are for what clients send. They are the options that are numbers, and newer versions of the parser have more of them.
    for (const [name, value] of Object.entries(decoder.opts ?? {})) {
      if (typeof value === "number") {
        decoder.opts[name] = Infinity;
      }
    }
    let data: unknown[] | undefined;
    decoder.on("decoded", (packet: { data: unknown[] }) => (data = packet.data));
    parts.forEach((part) => decoder.add(part));
    if (!Array.isArray(data)) {
      throw new Error("the data of a packet is incomplete");
    }
    return data;
  }

  /** @internal */
  packet(type: number, payload: Payload, nsp: string, id?: number): Encoded {
    const place = nsp === "/" ? "" : `${nsp},`;
    if (payload instanceof Text) {
      return [`${type}${place}${id ?? ""}${payload.text}`];
    }
    const { body, attachments, text } = payload;
    if (this.kind === "SocketIoBytes") {
      return [this.around(type, body, nsp, id)];
    }
    let at = attachments.reduce((at, length) => at - length, body.length);
    const kind = attachments.length ? `${type + 3}${attachments.length}-` : `${type}`;
    const head = `${kind}${place}${id ?? ""}`;
    return [head + (text ?? body.toString("utf8", 0, at)), ...attachments.map((length) => body.subarray(at, (at += length)))];
  }

  /** MessagePack for {type, data, nsp} or {type, data, nsp, id}. */
  private around(type: number, data: Buffer, nsp: string, id?: number): Buffer {
    const name = Buffer.from(nsp);
    const length = name.length < 32 ? [0xa0 | name.length] : [0xd9, name.length];
    const parts = [
      Buffer.from([id === undefined ? 0x83 : 0x84]),
      Buffer.from("\xa4type", "latin1"),
      Buffer.from([type]),
      Buffer.from("\xa4data", "latin1"),
      data,
      Buffer.from("\xa3nsp", "latin1"),
      Buffer.from(length),
      name,
    ];
    if (id !== undefined) {
      const number = Buffer.from([0xa2, 0x69, 0x64, 0xce, 0, 0, 0, 0]);
      number.writeUInt32BE(id, 4);
      parts.push(number);
    }
    return Buffer.concat(parts);
  }
}

export function toBuffer(data: ArrayBuffer | ArrayBufferView): Buffer {
  return ArrayBuffer.isView(data)
    ? Buffer.from(data.buffer, data.byteOffset, data.byteLength)
    : Buffer.from(data);
}
