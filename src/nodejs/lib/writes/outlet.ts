// Puts batches into the write buffer of one connection. Order, backpressure and closing stay with engine.io.

import { isObserved, isWebSocketOpen, takesFrames } from "../internals/batching";
import type { Client, Connection } from "../internals/types";
import { type Pings, pingsOf } from "../replay/heartbeats";
import { BATCH_BYTES, Batch, type Message, type Packet } from "./batch";
import { textFrame } from "./frames";
import { TlsFlusher } from "./tls";

const PING: Packet = { type: "ping", options: { wsPreEncodedFrame: [textFrame("2")] } };

interface OutletHost {
  readonly turn: number;
  /** Calls `release` by the end of the turn. */
  hold(outlet: Outlet): void;
}

export class Outlet {
  readonly conn: Connection;
  /** The newest batch. It grows only in its own turn, so that clients that fall behind at different times share their later batches. */
  private batch: Batch | undefined;
  private turn = 0;
  /** `conn.write` when that batch began. */
  private write: unknown;
  private pings: Pings | undefined;
  private tls: TlsFlusher | undefined;
  private isHeld = false;
  private isHooked = false;

  constructor(
    private readonly host: OutletHost,
    private readonly client: Client,
  ) {
    this.conn = client.conn;
  }

  /** Queues a message without writing it. Returns false if the connection needs ordinary packets. */
  append(message: Message): boolean {
    const { batch, conn } = this;
    const queue = conn.writeBuffer;
    const last = queue.length - 1;
    if (
      last >= 0 &&
      queue[last] === batch &&
      this.turn === this.host.turn &&
      conn.write === this.write &&
      message.fits(batch)
    ) {
      queue[last] = this.batch = message.after(batch);
    } else if (!this.begin(message)) {
      return false;
    }
    this.pings?.count(message.bytes);
    return true;
  }

  get countsBytes(): boolean {
    return this.pings !== undefined;
  }

  /** Writes the queue, unless the transport is busy. engine.io then writes it when the transport is ready. */
  release(): void {
    this.batch = undefined;
    this.isHeld = false;
    // Nothing may follow a close frame.
    if (isWebSocketOpen(this.conn)) {
      (this.tls ?? this.conn).flush();
    }
  }

  /** Replaces the queued batches with ordinary packets, for a new observer. */
  unpack(): void {
    const queue = this.conn.writeBuffer;
    const packets = queue.splice(0).flatMap((packet) => (packet instanceof Batch ? packet.unpack() : packet));
    packets.forEach((packet) => queue.push(packet));
  }

  private begin(message: Message): boolean {
    const { conn } = this;
    this.pings ??= pingsOf(conn);
    if (!takesFrames(conn) || isObserved(this.client, this.pings ? 1 : 0)) {
      return false;
    }
    if (!this.isHooked) {
      this.hook();
    }
    // Only between batches, because each client needs its pings at other positions.
    if (this.pings?.takeDue(BATCH_BYTES)) {
      conn.writeBuffer.push(PING);
    }
    conn.writeBuffer.push((this.batch = message.alone));
    this.turn = this.host.turn;
    this.write = conn.write;
    if (!this.isHeld) {
      this.isHeld = true;
      this.host.hold(this);
    }
    return true;
  }

  private hook(): void {
    const { conn } = this;
    this.isHooked = true;
    this.tls = TlsFlusher.of(conn);
    // `close(true)` discards the queue, and `close()` would take effect later than without batches.
    this.releaseBefore(conn, "close");
    // Applications close the WebSocket itself to send a close code.
    this.releaseBefore(conn.transport.socket!, "close");
    this.releaseBefore(conn.transport.socket!, "terminate");
    conn.on("newListener", (event) => (event === "packetCreate" || event === "flush") && this.unpack());
  }

  private releaseBefore(target: object, name: string): void {
    const method: unknown = Reflect.get(target, name);
    if (typeof method === "function") {
      Reflect.set(target, name, (...args: unknown[]): unknown => {
        if (this.isHeld) {
          this.release();
        }
        return method.apply(target, args);
      });
    }
  }
}
