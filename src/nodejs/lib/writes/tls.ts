// Node.js reports a finished TLS write just before the immediates of a turn, and batches are written in an immediate. So the transport would be
// busy for all of the next turn, and drop its volatile messages. Here it is ready as soon as the kernel has the batch, as it is without TLS.

import type { Connection, Stream } from "../internals/types";

export class TlsFlusher {
  /** Whether the transport was made ready for a write that it has not reported yet. */
  private isAhead = false;

  private constructor(
    private readonly conn: Connection,
    private readonly stream: Stream,
  ) {
    const { transport } = conn;
    // The late report must not make the transport ready during a newer write. engine.io sets `writable` between these two events.
    let isWriting = false;
    transport.on("drain", () => {
      isWriting = this.isAhead && !transport.writable;
      this.isAhead = false;
    });
    transport.prependListener("ready", () => (transport.writable &&= !isWriting));
  }

  /** Returns nothing for a connection without TLS. */
  static of(conn: Connection): TlsFlusher | undefined {
    const stream = conn.transport.socket?._socket;
    return stream?.encrypted ? new TlsFlusher(conn, stream) : undefined;
  }

  flush(): void {
    const { conn, stream } = this;
    const { transport } = conn;
    const wasIdle = transport.writable && stream.writableLength === 0;
    conn.flush();
    if (
      wasIdle &&
      !transport.writable &&
      !stream.writableCorked &&
      stream._handle?._parent?.writeQueueSize === 0
    ) {
      this.isAhead = true;
      transport.writable = true;
    }
  }
}
