// A replay can put megabytes into the buffers of the system and of proxies at once. On a slow link, the next ping would wait behind them, and both
// sides would take the other for dead. So pings travel between the messages: each one restarts the client's timeout, and its pong the server's.
//
// Long-polling needs none, because a replay's flow control keeps each response short.

/** A link must carry this many bytes within `pingTimeout`. */
const PING_EVERY_BYTES = 64 << 10;

/** The members of an engine.io socket that this file uses. */
export interface PingedConnection {
  protocol?: number;
  transport: { name?: string };
  on(event: "packetCreate", listener: (packet: { data?: string | ArrayBufferView | ArrayBuffer }) => void): unknown;
  sendPacket?(type: "ping"): void;
}

const pinged = new WeakSet<PingedConnection>();

export function interleavePings(conn: PingedConnection): void {
  // In the older protocol, it is the client that pings.
  if (conn.protocol !== 4 || pinged.has(conn)) {
    return;
  }
  pinged.add(conn);
  let bytes = 0;
  // Live messages count too, because they queue behind the replay.
  conn.on("packetCreate", ({ data = "" }) => {
    if (bytes >= PING_EVERY_BYTES && conn.transport.name !== "polling") {
      bytes = 0;
      conn.sendPacket?.("ping");
    }
    bytes += typeof data === "string" ? data.length : data.byteLength;
  });
}
