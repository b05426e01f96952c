// Holds the batches of one connection, and writes them. On the wire, they follow engine.io's `writeBuffer`, and precede every later packet.

import {
  type Observer,
  directStreamOf,
  isWebSocketOpen,
  observerOf,
  takesFrames,
} from "../internals/batching";
import { isChanged } from "../internals/recognize";
import type { Client, Connection } from "../internals/types";
import { type Pings, pingsOf } from "../replay/heartbeats";
import { AdminCounters, isAdminListener } from "./admin-ui";
import { BATCH_BYTES, Batch, type Message, type Packet } from "./batch";
import { allowSharedFrames } from "./deflate";
import type { DirectWriter } from "./direct";
import { textFrame } from "./frames";

const PING: Packet = { type: "ping", options: { wsPreEncodedFrame: [textFrame("2")] } };

interface OutletHost {
  readonly turn: number;
  readonly direct: DirectWriter;
  /** Calls `release` by the end of the turn. */
  hold(outlet: Outlet): void;
}

export class Outlet {
  readonly conn: Connection;
  /** The size from which its messages are compressed, in bytes. */
  threshold = Infinity;
  /** Whether the last hop writes the messages of a batch one by one. */
  isRelayed = false;
  /** The Admin UI's listeners of `packetCreate`, when the newest batch began. */
  adminListeners = 0;
  private adminCounters: AdminCounters | undefined;
  private isPrepared = false;
  private beforePacket: (() => void) | undefined;
  /** The packets that wait for this server. Applications take the length of `writeBuffer` for the number that wait for the client. */
  private held: Packet[] | undefined;
  /** The newest batch. It grows only in its own turn, so that clients that fall behind at different times share their later batches. */
  private batch: Batch | undefined;
  private turn = 0;
  /** `conn.write` when that batch began. */
  private write: unknown;
  private pings: Pings | undefined;
  private awaitsRelease = false;
  /** `removed` if the application has removed the listener that keeps the order. */
  private hooks: "none" | "installed" | "removed" = "none";

  constructor(
    private readonly host: OutletHost,
    private readonly client: Client,
  ) {
    this.conn = client.conn;
  }

  /** Queues a message of a busy room without writing it. Returns false if the connection needs ordinary packets. */
  append(message: Message): boolean {
    if (message.isCompressedFrom(this.threshold)) {
      return false;
    }
    if (!this.grow(message)) {
      if (!this.takes(message)) {
        return false;
      }
      this.hook();
      this.begin(message);
    }
    if (!this.awaitsRelease) {
      this.awaitsRelease = true;
      this.host.hold(this);
    }
    return true;
  }

  /** Writes a message at once, or holds it while the transport is corked. Returns false if the connection is busy or needs ordinary packets. */
  send(message: Message): boolean {
    const { writable } = this.conn.transport;
    if (writable === false || !this.takes(message)) {
      return false;
    }
    const stream = this.held || this.pings?.isDue(BATCH_BYTES) ? undefined : directStreamOf(this.conn);
    if (stream) {
      this.count(message);
      this.host.direct.write(this.conn, stream, message.packets);
      return true;
    }
    if (!this.grow(message)) {
      this.begin(message);
    }
    if (writable) {
      this.flush();
    } else {
      this.hook();
    }
    return true;
  }

  get countsBytes(): boolean {
    return this.pings !== undefined;
  }

  /** Writes all that waits, unless the transport is busy. engine.io then writes it when the transport is ready. */
  flush(): void {
    const { conn, held } = this;
    if (!held) {
      return conn.flush();
    }
    this.batch = undefined;
    const stream = directStreamOf(conn);
    if (stream) {
      this.held = undefined;
      return this.host.direct.write(conn, stream, held);
    }
    this.handOver();
    // Nothing may follow a close frame.
    if (isWebSocketOpen(conn)) {
      conn.flush();
    }
  }

  /** Ends the hold, at the end of the turn or before a close. */
  release(): void {
    this.batch = undefined;
    this.awaitsRelease = false;
    if (this.held || isWebSocketOpen(this.conn)) {
      this.flush();
    }
  }

  /** Replaces the held and queued batches with ordinary packets, for a new observer. */
  unpack(): void {
    this.handOver();
    const queue = this.conn.writeBuffer;
    const packets = queue.splice(0).flatMap((packet) => (packet instanceof Batch ? packet.unpack() : packet));
    packets.forEach((packet) => queue.push(packet));
  }

  /** Adapts to the connection's WebSocket, as soon as it has one. */
  prepare(): void {
    const { conn } = this;
    if (!this.isPrepared && conn.transport.name === "websocket") {
      this.isPrepared = true;
      this.threshold = allowSharedFrames(conn) ?? Infinity;
      this.isRelayed = conn.transport.socket?._socket?.isRelayed === true;
    }
  }

  /** Looks through the listeners of `packetCreate`. Notes those that only count, and returns an unknown one. */
  packetObserver(): Observer | undefined {
    const { conn, hooks } = this;
    if (hooks === "removed") {
      return { action: 'has removed the "packetCreate" listeners of socket.conn', code: undefined };
    }
    this.adminListeners = 0;
    if (conn.listenerCount("packetCreate") === (hooks === "installed" ? 1 : 0)) {
      return undefined;
    }
    this.pings ??= pingsOf(conn);
    const { server } = this.client;
    for (const code of conn.listeners("packetCreate")) {
      if (code === this.beforePacket || code === this.pings?.listener) {
        continue;
      }
      if (!isAdminListener(server, code)) {
        return { action: 'listens to "packetCreate" on socket.conn', code, isChanged: isChanged(code) };
      }
      this.adminCounters ??= AdminCounters.of(server!);
      this.adminListeners += 1;
    }
    return undefined;
  }

  private takes(message: Message): boolean {
    this.prepare();
    return (
      takesFrames(this.conn) &&
      !message.isCompressedFrom(this.threshold) &&
      !this.packetObserver() &&
      !observerOf(this.client)
    );
  }

  /** Does the work of the listeners that the message bypasses. */
  private count(message: Message): void {
    this.pings?.count(message.bytes);
    if (this.adminListeners > 0) {
      this.adminCounters!.add(message, this.adminListeners);
    }
  }

  /** Appends to the newest batch, if that is still the last packet. */
  private grow(message: Message): boolean {
    const { batch, conn } = this;
    if (!batch || this.turn !== this.host.turn || conn.write !== this.write || !message.fits(batch)) {
      return false;
    }
    const queue = this.held ?? conn.writeBuffer;
    const last = queue.length - 1;
    if (last < 0 || queue[last] !== batch) {
      return false;
    }
    queue[last] = this.batch = message.after(batch);
    this.count(message);
    return true;
  }

  private begin(message: Message): void {
    // Only between batches, because each client needs its pings at other positions.
    if (this.pings?.takeDue(BATCH_BYTES)) {
      this.push(PING);
    }
    this.push((this.batch = message.alone));
    this.count(message);
    this.turn = this.host.turn;
    this.write = this.conn.write;
  }

  private push(packet: Packet): void {
    if (this.held) {
      this.held.push(packet);
    } else if (this.conn.transport.writable === false) {
      this.conn.writeBuffer.push(packet);
    } else {
      this.held = [packet];
    }
  }

  /** Leaves the held packets to engine.io's next flush. */
  private handOver(): void {
    if (this.held) {
      this.held.forEach((packet) => this.conn.writeBuffer.push(packet));
      this.held = this.batch = undefined;
    }
  }

  private hook(): void {
    if (this.hooks !== "none") {
      return;
    }
    this.hooks = "installed";
    const { conn } = this;
    // `close(true)` discards the queue, and `close()` would take effect later than without batches.
    this.releaseBefore(conn, "close");
    // A hang-up ends the transport without closing its WebSocket.
    this.releaseBefore(conn.transport, "close");
    // Applications close the WebSocket itself to send a close code.
    this.releaseBefore(conn.transport.socket!, "close");
    this.releaseBefore(conn.transport.socket!, "terminate");
    this.beforePacket = (): void => this.handOver();
    conn.on("packetCreate", this.beforePacket);
    conn.on("removeListener", (_, listener) => {
      if (listener === this.beforePacket) {
        this.hooks = "removed";
        this.handOver();
      }
    });
    conn.on("newListener", (event) => (event === "packetCreate" || event === "flush") && this.unpack());
  }

  private releaseBefore(target: object, name: string): void {
    const method: unknown = Reflect.get(target, name);
    if (typeof method === "function") {
      Reflect.set(target, name, (...args: unknown[]): unknown => {
        if (this.held || this.awaitsRelease) {
          this.release();
        }
        return method.apply(target, args);
      });
    }
  }
}
