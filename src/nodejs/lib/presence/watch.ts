// A subscription to the presence of one room. The engine holds the list; a watch takes its changes whenever the engine signals them.

import { EventEmitter } from "node:events";
import type { NativeNamespace, NativeWatch } from "../native";
import { callUser } from "../node";
import { GRACE_MS } from "../serving";
import type { Warnings } from "../warnings";
import { clearTimeout, setTimeout } from "../timers";

/** @internal The parts of the adapter that a watch uses. */
export interface WatchHost {
  readonly nsp: { name: string };
  readonly node: { warnings: Warnings };
  readonly native: Pick<NativeNamespace, "watch"> | undefined;
  readonly isClosed: boolean;
  readonly requestsTimeout: number;
  /** The open watches, by the number under which the engine signals them. */
  readonly watches: Map<number, Watch>;
  lastWatch: number;
}

/** A watch on one room. */
export abstract class Watch extends EventEmitter {
  /** The servers that had not reported their clients when the watch began. Their clients arrive later, as changes. */
  missing: string[] = [];
  /** @internal Resolves when the first snapshot is complete. */
  readonly ready: Promise<void>;
  private readonly native: NativeWatch;
  private readonly number: number;
  private settle!: (error?: Error) => void;

  /** @internal */
  constructor(
    /** @internal */
    protected readonly adapter: WatchHost,
    name: string,
    onlySize: boolean,
    maxWaitMs: number,
  ) {
    super();
    const { requestsTimeout, watches } = adapter;
    const native = adapter.native;
    if (!native || adapter.isClosed) {
      throw new Error(
        `cannot watch presence in the namespace ${adapter.nsp.name}: it is closed, or not in the cluster`,
      );
    }
    this.number = ++adapter.lastWatch;
    const waitMs = Math.min(Math.ceil(Math.max(requestsTimeout, 0) || 0), maxWaitMs);
    this.native = native.watch(name, onlySize, this.number, waitMs);
    watches.set(this.number, this);
    this.ready = new Promise((resolve, reject) => {
      // Keeps the process alive while the caller awaits the first snapshot.
      const keepAlive = setTimeout(() => {}, waitMs + GRACE_MS);
      this.settle = (error) => {
        clearTimeout(keepAlive);
        if (error) {
          reject(error);
        } else {
          resolve();
        }
      };
    });
  }

  /** Ends the watch. `io.close()` does it, too. The event `close` follows. */
  close(): void {
    if (!this.adapter.watches.delete(this.number)) {
      return;
    }
    this.native.close();
    this.settle(new Error("the server was closed before the first presence list was complete"));
    callUser(() => this.emit("close"));
  }

  /** @internal Handles a signal from the engine. */
  handle({ missing, isOver }: { missing?: string[]; isOver?: boolean }): void {
    if (isOver) {
      this.close();
      return;
    }
    if (missing) {
      this.missing = missing;
    }
    this.changed(this.native, !!missing);
    if (missing) {
      this.settle();
    }
  }

  /** @internal Fetches and applies the pending changes. */
  protected abstract changed(native: NativeWatch, isFirst: boolean): void;
}

/** @internal Warns of an exception in an application callback. It runs for every client, so the warning is rate-limited. */
export function warnOf(adapter: WatchHost, name: string, error: unknown): void {
  const text = error instanceof Error ? (error.stack ?? error.message) : String(error);
  adapter.node.warnings.warn(
    `presence ${name}`,
    `a client is omitted from a presence list, because \`${name}\` threw: ${text}`,
  );
}
