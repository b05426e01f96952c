// Writes shared frames to the stream of an idle WebSocket, past engine.io and `ws`. The connection goes through
// the same states and `drain` events as in a flush of engine.io.

import type { Connection, Stream, Transport } from "../internals/types";
import { nextTick } from "../timers";
import type { Packet } from "./batch";

/** Has no bytes. Its write completes after the earlier ones, or fails with them, and engine.io handles both. */
const BARRIER: Packet = { type: "noop", options: { wsPreEncodedFrame: [Buffer.alloc(0)] } };

export class DirectWriter {
  /** The connections whose writes were taken whole in this tick. */
  private written: Connection[] = [];

  /** `callUser` runs code that can call listeners of the application. */
  constructor(private readonly callUser: (code: () => void) => void) {}

  /** The connection must be idle and unobserved, and each packet pre-encoded in one buffer. */
  write(conn: Connection, stream: Stream, packets: readonly Packet[]): void {
    const { transport, server } = conn;
    transport.writable = false;
    if (!writeFrames(stream, packets)) {
      // Only roomcast listens. The backlog limit tracks the connection from here on.
      server.emit("flush", conn, packets);
      transport.send?.([BARRIER]);
    } else if (this.written.push(conn) === 1) {
      nextTick(() => this.complete());
    }
    conn.emit("drain");
    server.emit("drain", conn);
  }

  /** Makes the transports ready, in place of a callback for each write. */
  private complete(): void {
    const { written } = this;
    this.written = [];
    for (const { transport, writeBuffer } of written) {
      // engine.io has one listener of each event. With an empty queue they do nothing, for a twentieth of the cost of a delivery.
      if (
        writeBuffer.length === 0 &&
        transport.listenerCount("drain") === 1 &&
        transport.listenerCount("ready") === 1
      ) {
        transport.writable = true;
      } else {
        this.callUser(makeReady.bind(undefined, transport));
      }
    }
  }
}

/** Returns whether the kernel, or the forwarding stream, has taken all bytes. */
function writeFrames(stream: Stream, packets: readonly Packet[]): boolean {
  let next = 0;
  while (next < packets.length && stream.writeShared?.(framesOf(packets[next]))) {
    next += 1;
  }
  if (next === packets.length) {
    return stream.writableLength === 0;
  }
  const isIdleTls = stream.encrypted === true && stream.writableLength === 0 && !stream.writableCorked;
  if (next === packets.length - 1) {
    stream.write(framesOf(packets[next]));
  } else {
    stream.cork?.();
    packets.slice(next).forEach((packet) => stream.write(framesOf(packet)));
    stream.uncork();
  }
  // Node.js reports a finished TLS write up to a turn later, and a busy transport would drop the volatile messages of that turn.
  const isTaken = stream.writableLength === 0 || (isIdleTls && stream._handle?._parent?.writeQueueSize === 0);
  return isTaken && stream.writable;
}

function framesOf({ options }: Packet): Buffer {
  return options.wsPreEncodedFrame![0];
}

function makeReady(transport: Transport): void {
  if (transport._onSentLast) {
    transport._onSentLast();
  } else {
    transport.writable = true;
    transport.emit("drain");
    transport.emit("ready");
  }
}
