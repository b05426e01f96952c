// Consecutive broadcasts as one engine.io packet, which all clients with the same broadcasts share. (pure)

import { type Part, fromFrames, toFrames } from "./frames";

/** The size limit of a batch. */
export const BATCH_BYTES = 32 << 10;
/** A larger message is a batch of its own. This bounds the cost of the copies if no two clients have the same messages. */
const JOINED_BYTES = 1 << 10;
/** A message with more bytes or characters is not batched. At three bytes per character, it stays below `BATCH_BYTES`. */
const MESSAGE_LENGTH = 10 << 10;
/** The most that framing adds to a part of such a message. */
const HEADER_BYTES = 5;

export interface Packet {
  type: string;
  data?: Part;
  options: { compress?: boolean; wsPreEncodedFrame?: Buffer[] };
}

/** When a connection with compression leaves a message to engine.io. */
export type Compression = "never" | "from threshold" | "always";

let lastMessage = 0;

/** Appending for one client creates another batch, which refers to this one until it is written. */
export class Batch implements Packet {
  readonly type = "message";
  /** The last message that was appended, and the index of the result there. A reference would let a stalled client retain later batches. */
  nextMessage = 0;
  nextIndex = 0;
  private joined: Packet["options"] | undefined;
  private unpacked: Packet[] | undefined;

  constructor(
    private before: Batch | undefined,
    private frames: Buffer,
    /** The bytes that may still be appended. */
    public freeBytes: number,
  ) {}

  /** The transport reads this when it writes the batch. */
  get options(): Packet["options"] {
    if (this.before) {
      this.frames = Buffer.concat(this.buffers());
      this.before = undefined;
    }
    return (this.joined ??= { wsPreEncodedFrame: [this.frames] });
  }

  /** Whether a transport or an observer has taken its content. */
  get isSealed(): boolean {
    return this.joined !== undefined || this.unpacked !== undefined;
  }

  /** Appends for all clients that have this batch. It must be the last packet of each, and not sealed. */
  extend(frames: Buffer): void {
    this.before = new Batch(this.before, this.frames, 0);
    this.frames = frames;
    this.freeBytes -= frames.length;
  }

  /** The memory that it holds, in the order of the wire. */
  buffers(): Buffer[] {
    const buffers = [this.frames];
    for (let batch = this.before; batch; batch = batch.before) {
      buffers.push(batch.frames);
    }
    return buffers.reverse();
  }

  /** The ordinary packets that it stands for. */
  unpack(): Packet[] {
    return (this.unpacked ??= this.buffers()
      .flatMap(fromFrames)
      .map((data) => ({ type: "message", options: { compress: true }, data })));
  }
}

/** A broadcast, while it is appended to the batches of its recipients. */
export class Message {
  readonly bytes: number;
  /** The batch with only this message. */
  readonly alone: Batch;
  /** That batch as a whole write. */
  readonly packets: readonly Packet[];
  private readonly number = ++lastMessage;
  private readonly results: Batch[] = [];
  private knownDataBytes: number | undefined;

  private constructor(
    readonly parts: Part[],
    private readonly frames: Buffer,
    private readonly compression: Compression,
  ) {
    this.bytes = frames.length;
    this.alone = new Batch(undefined, frames, this.bytes > JOINED_BYTES ? 0 : BATCH_BYTES - this.bytes);
    this.packets = [this.alone];
  }

  /** Returns nothing if the parts are too large, or of a type that only the transport knows. `frames` are theirs, if they are at hand. */
  static of(parts: Part[], compression: Compression, frames?: Buffer): Message | undefined {
    const length = parts.reduce((sum, part) => sum + HEADER_BYTES + lengthOf(part), 0);
    return length <= MESSAGE_LENGTH ? new Message(parts, frames ?? toFrames(parts), compression) : undefined;
  }

  /** The size of its parts, without framing. */
  get dataBytes(): number {
    return (this.knownDataBytes ??= this.parts.reduce((sum, part) => sum + bytesOf(part), 0));
  }

  /** Whether a connection with this threshold compresses a part. A text has one more byte, for its Engine.IO type. */
  isCompressedFrom(threshold: number): boolean {
    if (threshold === Infinity || this.compression === "never") {
      return false;
    }
    return (
      this.compression === "always" ||
      (this.bytes >= threshold &&
        this.parts.some((part) => bytesOf(part) + (typeof part === "string" ? 1 : 0) >= threshold))
    );
  }

  fits(batch: Batch): boolean {
    return this.bytes <= batch.freeBytes && this.bytes <= JOINED_BYTES;
  }

  /** Appends this to every batch that ends in `previous` or in what was appended in this way. Returns false if one of them is full or sealed. */
  follow(previous: Message): boolean {
    const batches = [previous.alone, ...previous.results];
    const fits = batches.every((batch) => this.fits(batch) && !batch.isSealed);
    if (fits) {
      batches.forEach((batch) => batch.extend(this.frames));
    }
    return fits;
  }

  /** Returns the same result for all clients that have this batch. */
  after(batch: Batch): Batch {
    if (batch.nextMessage !== this.number) {
      batch.nextMessage = this.number;
      batch.nextIndex = this.results.push(new Batch(batch, this.frames, batch.freeBytes - this.bytes)) - 1;
    }
    return this.results[batch.nextIndex];
  }
}

function bytesOf(part: Part): number {
  return typeof part === "string" ? Buffer.byteLength(part) : part.byteLength;
}

function lengthOf(part: Part): number {
  if (typeof part === "string") {
    return part.length;
  }
  return ArrayBuffer.isView(part) || part instanceof ArrayBuffer ? part.byteLength : Infinity;
}
