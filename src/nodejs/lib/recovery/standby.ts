// Standbys: the successors for a dynamic namespace that closes on the only server that has it open.
//
// A standby is an adapter without clients, which neither Socket.IO nor the application knows. Opening the real namespace instead would skip the
// application's check of its name. A standby stores sessions and logs their messages, until they expire or some server opens the real namespace.
// The standbys of a server share a second server id, so other servers take sessions from them as from any server.
//
// Emits to a parent namespace do not reach a standby, and `serverCount()` includes it for about a second after a client returns.

import { HAND_OVER_MS, type Host } from "./host";
import { clearInterval, performance, setInterval } from "../timers";

/** How often each standby is checked for whether it is still needed, in milliseconds. */
const CHECK_MS = 1000;

export interface Standby {
  readonly host: Pick<Host, "serverId" | "servers" | "ask">;
  isEmpty(): boolean;
  /** Hands its sessions over, and leaves the cluster. */
  close(): Promise<void>;
}

export interface StandbyHost extends Pick<Host, "serverId"> {
  /** Whether enough namespaces remain for the application. */
  hasCapacity(): boolean;
  open(namespace: string): Standby;
}

interface Entry {
  standby: Standby;
  /** Until this time, an empty standby waits for its sessions. On the `performance` clock. */
  awaitedUntil: number;
}

/** The standbys of one Socket.IO server. */
export class Standbys {
  /** By namespace. */
  private readonly entries = new Map<string, Entry>();
  private timer: NodeJS.Timeout | undefined;
  private isClosed = false;

  constructor(private readonly host: StandbyHost) {}

  /** Serves `standby`. Without a namespace, it only responds if this server can open one. */
  serve({ namespace }: { namespace?: string }): string | undefined {
    if (this.isClosed || !this.host.hasCapacity()) {
      return undefined;
    }
    if (namespace === undefined) {
      return this.host.serverId;
    }
    const standby = this.entries.get(namespace)?.standby ?? this.host.open(namespace);
    this.entries.set(namespace, { standby, awaitedUntil: performance.now() + HAND_OVER_MS });
    this.timer ??= setInterval(() => this.check(), CHECK_MS).unref();
    return standby.host.serverId;
  }

  /** Closes all standbys, and refuses new ones. */
  close(): void {
    this.isClosed = true;
    this.entries.forEach((entry, namespace) => this.end(namespace, entry));
  }

  private check(): void {
    this.entries.forEach((entry, namespace) => {
      const { standby, awaitedUntil } = entry;
      if (standby.isEmpty() && performance.now() > awaitedUntil) {
        this.end(namespace, entry);
      } else if (standby.host.servers() > 1) {
        // Only a real namespace responds. Two standbys would otherwise hand their sessions to each other.
        void standby.host
          .ask("holder", {}, { waitMs: CHECK_MS })
          .then(({ length }) => length > 0 && this.end(namespace, entry));
      }
    });
  }

  private end(namespace: string, { standby }: Entry): void {
    if (this.entries.get(namespace)?.standby !== standby) {
      return;
    }
    this.entries.delete(namespace);
    if (this.entries.size === 0) {
      clearInterval(this.timer);
      this.timer = undefined;
    }
    void standby.close();
  }
}
