// Engine.IO messages as a WebSocket server sends them (RFC 6455, section 5.2), encoded once for all clients. (pure)

import { toBuffer } from "../packets";

/** One Engine.IO message of an encoded Socket.IO packet. */
export type Part = string | ArrayBuffer | ArrayBufferView;

const TEXT = 0x81;
const BINARY = 0x82;

/** In one buffer: the frame of `ws` has two, which costs each client more. */
export function textFrame(text: string): Buffer {
  const length = Buffer.byteLength(text);
  const frame = allocate(TEXT, length);
  frame.write(text, frame.length - length);
  return frame;
}

export function toFrames(parts: Part[]): Buffer {
  const frames = parts.map((part) =>
    typeof part === "string" ? textFrame(`4${part}`) : binaryFrame(toBuffer(part)),
  );
  return frames.length === 1 ? frames[0] : Buffer.concat(frames);
}

/** The inverse of `toFrames`, for parts below 64 KiB. */
export function fromFrames(frames: Buffer): Part[] {
  const parts: Part[] = [];
  for (let at = 0; at < frames.length;) {
    const isShort = frames[at + 1] < 126;
    const start = at + (isShort ? 2 : 4);
    const end = start + (isShort ? frames[at + 1] : frames.readUInt16BE(at + 2));
    parts.push(frames[at] === TEXT ? frames.toString("utf8", start + 1, end) : frames.subarray(start, end));
    at = end;
  }
  return parts;
}

function binaryFrame(data: Buffer): Buffer {
  const frame = allocate(BINARY, data.length);
  frame.set(data, frame.length - data.length);
  return frame;
}

/** A frame with its header, and room for the payload. */
function allocate(type: number, length: number): Buffer {
  const start = length < 126 ? 2 : length < 1 << 16 ? 4 : 10;
  const frame = Buffer.allocUnsafe(start + length);
  frame[0] = type;
  if (start === 2) {
    frame[1] = length;
  } else if (start === 4) {
    frame[1] = 126;
    frame.writeUInt16BE(length, 2);
  } else {
    frame[1] = 127;
    frame.writeBigUInt64BE(BigInt(length), 2);
  }
  return frame;
}
