// Forwarded connections without socket descriptors: streams over in-memory pipes to the engine. `bridge/forwarding/pipes.rs` is the other half.

import { Duplex } from "node:stream";
import type { NativePipe } from "../native";
import { clearInterval, setImmediate, setInterval } from "../timers";

/** On Windows, Node.js neither opens the descriptor of a socket nor reveals one. Tests turn `hasDescriptors` off to use pipes elsewhere. */
export const platform = { hasDescriptors: process.platform !== "win32" };

export type Readiness = "readable" | "writable";

/** The memory for all reads. It holds the whole buffer of a pipe. */
const memory = Buffer.alloc(64 << 10);
/** The interval of the timer that only keeps the process alive, in milliseconds. */
const KEEP_ALIVE_MS = 3_600_000;

/** What a socket reports to its node. */
interface PipeHost {
  /** Whether the socket keeps the process alive. */
  setActive(isActive: boolean): void;
  /** The socket is destroyed. */
  forget(): void;
}

/** The open pipes of one node. */
export class Pipes {
  private lastNumber = 0;
  private readonly sockets = new Map<number, PipeSocket>();
  /** The numbers of the sockets that keep the process alive. The engine's wake-ups do not. */
  private readonly active = new Set<number>();
  private keepAlive: NodeJS.Timeout | undefined;

  /** Calls `onIdle` when the last socket has closed. */
  constructor(private readonly onIdle: () => void) {}

  get isIdle(): boolean {
    return this.sockets.size === 0;
  }

  /** Opens a socket for the pipe that `connect` creates with the given number, if it creates one. */
  open(connect: (number: number) => NativePipe | null | undefined): PipeSocket | undefined {
    const number = ++this.lastNumber;
    const pipe = connect(number);
    if (!pipe) {
      return undefined;
    }
    const socket = new PipeSocket(pipe, {
      setActive: (isActive) => this.setActive(number, isActive),
      forget: () => this.forget(number),
    });
    this.sockets.set(number, socket);
    return socket;
  }

  /** Handles a signal in a callback of its own, like the I/O of an OS socket: it runs application code, which may throw or read the queue. */
  signal(number: number, readiness: Readiness): void {
    setImmediate(() => this.sockets.get(number)?.onReady(readiness));
  }

  private forget(number: number): void {
    this.sockets.delete(number);
    this.setActive(number, false);
    if (this.isIdle) {
      this.onIdle();
    }
  }

  private setActive(number: number, isActive: boolean): void {
    if (isActive) {
      this.active.add(number);
      this.keepAlive ??= setInterval(() => {}, KEEP_ALIVE_MS);
    } else if (this.active.delete(number) && this.active.size === 0) {
      clearInterval(this.keepAlive);
      this.keepAlive = undefined;
    }
  }
}

/** A pipe as a stream with backpressure. Like a `net.Socket`, it ends its own direction at EOF. */
export class PipeSocket extends Duplex {
  /** Whether the pipe may be read: at first, and once after each signal. */
  private isPipeReadable = true;
  /** Whether the stream waits for data. */
  private wantsData = false;
  /** The rest of a write that waits for room in the pipe. */
  private unwritten: { data: Buffer; done: () => void } | undefined;
  private isReferenced = true;

  constructor(
    private readonly native: NativePipe,
    private readonly host: PipeHost,
  ) {
    super({ allowHalfOpen: false });
  }

  ref(): this {
    this.isReferenced = true;
    this.reportActivity();
    return this;
  }

  unref(): this {
    this.isReferenced = false;
    this.reportActivity();
    return this;
  }

  /** Never times out: the engine ends a connection that stalls. */
  setTimeout(): this {
    return this;
  }

  setNoDelay(): this {
    return this;
  }

  setKeepAlive(): this {
    return this;
  }

  /** Empty, as for a Unix socket. */
  address(): object {
    return {};
  }

  onReady(readiness: Readiness): void {
    if (readiness === "readable") {
      this.isPipeReadable = true;
      this.readPipe();
    } else if (this.unwritten) {
      this.writePipe(this.unwritten.data, this.unwritten.done);
    }
  }

  override _read(): void {
    this.wantsData = true;
    this.reportActivity();
    this.readPipe();
  }

  override _write(chunk: Buffer, _encoding: string, done: () => void): void {
    this.writePipe(chunk, done);
  }

  override _final(done: () => void): void {
    this.native.shutDown();
    done();
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    this.native.close();
    this.host.forget();
    // A closed pipe discards the rest, which completes the write.
    this.onReady("writable");
    done(error);
  }

  private readPipe(): void {
    if (!this.wantsData || !this.isPipeReadable || this.destroyed) {
      return;
    }
    this.isPipeReadable = false;
    const length = this.native.read(memory);
    if (length === 0) {
      return;
    }
    this.wantsData = false;
    if (length === null) {
      this.push(null);
      // So that `end` is emitted even if nothing consumes the stream.
      this.read(0);
    } else if (this.push(Buffer.from(memory.subarray(0, length)))) {
      this.wantsData = true;
    }
    this.reportActivity();
  }

  private writePipe(data: Buffer, done: () => void): void {
    const length = this.native.write(data);
    this.unwritten = length < data.length ? { data: data.subarray(length), done } : undefined;
    this.reportActivity();
    if (!this.unwritten) {
      done();
    }
  }

  /** Like an OS socket, it keeps the process alive only while it waits to read or to write. */
  private reportActivity(): void {
    this.host.setActive(
      this.isReferenced && !this.destroyed && (this.wantsData || this.unwritten !== undefined),
    );
  }
}
