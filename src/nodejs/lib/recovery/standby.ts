// Standbys: the successors for a dynamic namespace that only a closing server has open.
//
// A standby is an adapter without clients, which neither Socket.IO nor the application knows. Opening the real namespace instead would skip the
// application's check of its name. A standby stores sessions and logs their messages, until they expire or some server opens the real namespace.
// It has its own server id, so that other servers, also older ones, take sessions from it as from any server.

import { HAND_OVER_MS, type Host, RESPONSE_MS } from "./host";
import { clearInterval, performance, setInterval, sleep } from "../timers";

/** How often each standby is checked for whether it is still needed, in milliseconds. */
const CHECK_MS = 1000;
/** How long the announcement of a new standby's id may take, in milliseconds. Requests to that id reach no server until then. */
const ANNOUNCEMENT_MS = 3000;
/** The pause between two probes for that announcement, in milliseconds. */
const PROBE_MS = 20;

export interface Standby {
  readonly host: Pick<Host, "serverId" | "servers" | "ask">;
  isEmpty(): boolean;
  /** Hands its sessions over, and leaves the cluster. */
  close(): Promise<void>;
}

/** The Socket.IO server of the standbys. `ask` uses the main namespace, which every server has. */
export interface StandbyHost extends Pick<Host, "serverId" | "ask"> {
  /** Whether this server shuts down. */
  isLeaving(): boolean;
  /** Whether enough namespaces remain for the application. */
  hasCapacity(): boolean;
  open(namespace: string): Standby;
  warn(text: string): void;
}

interface Entry {
  standby: Standby;
  /** Until this time, an empty standby waits for its sessions. On the `performance` clock. */
  awaitedUntil: number;
}

/** The standbys of one Socket.IO server, and its requests for standbys on other servers. */
export class Standbys {
  /** By namespace. */
  private readonly entries = new Map<string, Entry>();
  /** The running handovers of this server's other namespaces. */
  private readonly handovers = new Set<Promise<void>>();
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

  /**
   * Opens a standby on another server, and returns its id. `ask` uses the namespace that closes. A namespace that ends with its last client gets no
   * standby before a shutdown, because Socket.IO's own adapter forgets its sessions too.
   */
  async request(namespace: string, ask: Host["ask"], deadline: number): Promise<string | undefined> {
    const { host } = this;
    if (!host.isLeaving()) {
      return undefined;
    }
    const tried = new Set<string>();
    const findUntried = (servers: string[]) => servers.find((server) => !tried.has(server));
    while (performance.now() < deadline) {
      const server = findUntried(await host.ask("standby", {}, { isEnough: (able) => !!findUntried(able) }));
      if (server === undefined) {
        break;
      }
      tried.add(server);
      const [standby] = await host.ask("standby", { namespace }, { server });
      if (standby && (await isAnnounced(standby, ask))) {
        return standby;
      }
    }
    // The end of the whole cluster is no reason for a warning.
    const remaining = await host.ask(
      "heir",
      {},
      { waitMs: RESPONSE_MS, isEnough: ({ length }) => length > 0 },
    );
    if (remaining.length > 0) {
      host.warn(
        `the clients of ${JSON.stringify(namespace.slice(0, 80))} start new sessions, because no other server has this namespace open or can store ` +
          "its sessions: call io.of(name) on every server",
      );
    }
    return undefined;
  }

  /** Delays `close` until this handover has ended. Its namespace may have been removed, so that `io.close()` does not wait for it. */
  track(handover: Promise<void>): Promise<void> {
    this.handovers.add(handover);
    return handover.finally(() => this.handovers.delete(handover));
  }

  /** Closes all standbys, and waits for all handovers, which need the main namespace. */
  async close(): Promise<void> {
    this.isClosed = true;
    this.entries.forEach((entry, namespace) => this.end(namespace, entry));
    // `io.close()` closes the other namespaces after the main one, in the same turn.
    do {
      await Promise.allSettled(this.handovers);
    } while (this.handovers.size > 0);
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
    void this.track(standby.close());
  }
}

async function isAnnounced(server: string, ask: Host["ask"]): Promise<boolean> {
  const end = performance.now() + ANNOUNCEMENT_MS;
  while ((await ask("heir", {}, { server })).length === 0) {
    if (performance.now() > end) {
      return false;
    }
    await sleep(PROBE_MS);
  }
  return true;
}
