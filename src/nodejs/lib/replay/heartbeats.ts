// A replay can put megabytes into the buffers of the system and of proxies at once. On a slow link, the next ping would wait behind them, and both
// sides would take the other for dead. So pings travel between the messages: each one restarts the client's timeout, and its pong the server's.
//
// Long-polling needs none, because a replay's flow control keeps each response short.

import type { Connection } from "../internals/types";
import type { Packet } from "../writes/batch";

/** A link must carry this many bytes within `pingTimeout`. */
const PING_EVERY_BYTES = 64 << 10;

/** Counts the bytes that a connection has queued since its last ping. */
export class Pings {
  private bytes = 0;

  /** `listener` counts the packets that pass `packetCreate`. */
  constructor(readonly listener: (packet: Packet) => void) {}

  count(bytes: number): void {
    this.bytes += bytes;
  }

  /** Whether the caller has to queue a ping now, if it cannot do so within the next `aheadBytes`. */
  isDue(aheadBytes: number): boolean {
    return this.bytes + aheadBytes >= PING_EVERY_BYTES;
  }

  /** The same, and restarts the count if so. */
  takeDue(aheadBytes = 0): boolean {
    const isDue = this.isDue(aheadBytes);
    this.bytes = isDue ? 0 : this.bytes;
    return isDue;
  }
}

const pinged = new WeakMap<object, Pings>();

/** For writes that bypass `packetCreate`. A connection with a counter has one listener of that event. */
export function pingsOf(conn: object): Pings | undefined {
  return pinged.get(conn);
}

export function interleavePings(conn: Connection): void {
  // In the older protocol, it is the client that pings.
  if (conn.protocol !== 4 || pinged.has(conn)) {
    return;
  }
  // Live messages count too, because they queue behind the replay.
  const pings: Pings = new Pings(({ data = "" }) => {
    if (conn.transport.name !== "polling" && pings.takeDue()) {
      conn.sendPacket?.("ping");
    }
    pings.count(typeof data === "string" ? data.length : data.byteLength);
  });
  pinged.set(conn, pings);
  conn.on("packetCreate", pings.listener);
}
