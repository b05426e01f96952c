// A connection within this process. Node.js 18 has no `stream.duplexPair`.

import { Duplex } from "node:stream";

/** One end of a connection with backpressure. When it is destroyed, the other end reads its remaining data and ends, and its writes are dropped. */
export class MemorySocket extends Duplex {
  private peer!: MemorySocket;
  /** Completes the write that waits for the other end to read. */
  private onRead: (() => void) | undefined;

  static pair(): [MemorySocket, MemorySocket] {
    const first = new MemorySocket();
    const second = new MemorySocket();
    first.peer = second;
    second.peer = first;
    return [first, second];
  }

  /** Never times out: only the network connection behind it can tell a slow client from a stalled one. */
  setTimeout(): void {}

  override _read(): void {
    const { onRead } = this.peer;
    this.peer.onRead = undefined;
    onRead?.();
  }

  override _write(chunk: Buffer, _encoding: string, done: () => void): void {
    if (this.peer.destroyed || chunk.length === 0 || this.peer.push(chunk)) {
      done();
    } else {
      this.onRead = done;
    }
  }

  override _final(done: () => void): void {
    this.peer.push(null);
    done();
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    this.peer.push(null);
    this._read();
    done(error);
  }
}
