// Decides when a node leaves the cluster during `io.close()`, and delivers the messages that the application emits after that.
//
// The node stays until the running HTTP requests have finished, but at most for the drain timeout, because it has to hand its replay log over
// before the process is killed. From then until `io.close()` returns, messages go through a temporary emitter.

import type { Warnings } from "../warnings";
import { LONGEST_MS, clearTimeout, nextTurn, setTimeout } from "../timers";

/** The memory of a queued message without its payload, in bytes. */
const MESSAGE_BYTES = 200;

/** The parts of a node or emitter that a departure uses. */
interface DepartureHost {
  readonly options: { queueBytes: number };
  readonly warnings: Warnings;
  readonly isLinked: boolean;
  linked(keepsRunning: boolean): Promise<void>;
  drain(): Promise<void>;
  flushed(): Promise<void>;
  exit(): void;
  hasLostAny(): boolean;
  dropped(error: unknown): void;
}

export class Departure<Host extends DepartureHost> {
  /** Whether the node drains as soon as the HTTP requests have finished. */
  isDue = false;
  /** One promise for each pending `io.close()`, which resolves when its HTTP requests have finished or timed out. */
  private readonly closing = new Set<Promise<void>>();
  /** Set when the node has begun to drain, if other servers remain. */
  private startEmitter: (() => Host) | undefined;
  private emitter: Host | undefined;
  /** Late messages wait here for the end of the drain, so that they do not overtake earlier ones. */
  private queue: ((emitter: Host) => void)[] = [];
  private queuedBytes = 0;
  /** Set when a late message was dropped. */
  private hasLost = false;

  constructor(
    private readonly node: Host,
    readonly timeoutMs: number,
  ) {}

  /** Whether an `io.close()` is pending. */
  get isClosing(): boolean {
    return this.closing.size > 0;
  }

  /** Whether messages have to go through `sendLate`. */
  get isLate(): boolean {
    return this.startEmitter !== undefined && this.isClosing;
  }

  /** Accompanies one `io.close()`. Resolves after its adapters and its HTTP requests, when the other servers have all late messages. */
  async close(adapters: Promise<void>, requests: Promise<void>): Promise<void> {
    const waited = this.withTimeout(requests);
    this.closing.add(waited);
    try {
      await adapters;
      if (this.isDue) {
        await Promise.all(this.closing);
        await this.node.drain();
      }
      await requests;
      if (this.isLate) {
        await this.node.drain();
        this.flush();
      }
      if (this.emitter) {
        await this.withTimeout(this.emitter.linked(false));
      }
    } finally {
      this.closing.delete(waited);
    }
    if (!this.isClosing) {
      this.stopEmitter();
    }
    if (this.hasLost) {
      // Node.js prints warnings in a later tick, and the application may exit next.
      await nextTurn();
    }
  }

  /** Called when the node begins to drain. */
  leave(startEmitter: () => Host): void {
    this.startEmitter = startEmitter;
  }

  /** Calls `send` with the emitter, after the drain. */
  sendLate(payloadBytes: number, send: (emitter: Host) => void): void {
    const queuedBytes = this.queuedBytes + payloadBytes + MESSAGE_BYTES;
    if (queuedBytes > this.node.options.queueBytes) {
      this.hasLost = true;
      return this.node.dropped(
        new Error("this server is leaving the cluster, and the memory of queueBytes is used up"),
      );
    }
    this.queuedBytes = queuedBytes;
    if (this.queue.push(send) === 1) {
      void this.node.drain().then(() => this.flush());
    }
  }

  /** Passes the queued messages to the emitter. The node must have stopped. */
  flush(): void {
    this.queuedBytes = 0;
    for (const send of this.queue.splice(0)) {
      try {
        this.emitter ??= this.startEmitter!();
        send(this.emitter);
      } catch (error) {
        this.hasLost = true;
        this.node.dropped(error);
      }
    }
  }

  /** Resolves when the other servers have the late messages so far. `undefined` if there are none. */
  flushed(): Promise<void> | undefined {
    if (this.queue.length === 0 && !this.emitter && !this.hasLost) {
      return undefined;
    }
    return this.node.drain().then(async () => {
      this.flush();
      await this.emitter?.flushed();
      if (this.hasLost) {
        throw new Error("messages were dropped");
      }
    });
  }

  private stopEmitter(): void {
    const { emitter } = this;
    this.emitter = undefined;
    if (emitter?.isLinked) {
      // This blocks, so the application cannot emit between the last acknowledgement and the end of `io.close()`.
      emitter.exit();
      this.hasLost ||= emitter.hasLostAny();
    } else if (emitter) {
      this.hasLost = true;
      this.node.warnings.warn(
        "late",
        "messages emitted during io.close() are lost, because no server was found within ROOMCAST_DRAIN_TIMEOUT",
      );
    }
    void emitter?.drain();
  }

  /** Resolves when `promise` settles, or after the drain timeout. */
  private withTimeout(promise: Promise<void>): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, Math.min(this.timeoutMs, LONGEST_MS));
      const end = () => {
        clearTimeout(timer);
        resolve();
      };
      promise.then(end, end);
    });
  }
}
