// What the handovers of one server's namespaces share: the search for standbys, the report of lost sessions, and the end of the main namespace.
//
// A server can have thousands of namespaces, which all close within the drain timeout. So each choice and probe is made once for all of them.

import { type Host, RESPONSE_MS } from "./host";
import { performance, sleep } from "../timers";

/** How long the announcement of the standbys' server id may take, in milliseconds. Requests to that id reach no server until then. */
const ANNOUNCEMENT_MS = 3000;
/** The pause between two probes for that announcement, in milliseconds. */
const PROBE_MS = 20;

/** `ask` uses the main namespace, which every server has. */
export interface SuccessionHost extends Pick<Host, "ask" | "isAnyAlive"> {
  /** Whether this server shuts down. */
  isLeaving(): boolean;
  /** Whether this server has left the cluster while other servers remained. */
  hasLeftOthers(): boolean;
  /** Opens a standby on this server, if it has capacity, and returns its id. */
  openStandby(namespace: string): string | undefined;
  warn(text: string): void;
}

export class Succession {
  /** The running handovers of the other namespaces. */
  private readonly handovers = new Set<Promise<void>>();
  /** The server that opens the next standby. */
  private chosen: Promise<string | undefined> | undefined;
  /** The servers that have failed to open a standby. */
  private readonly failed = new Set<string>();
  /** Whether requests reach the standbys with this server id. */
  private readonly announcements = new Map<string, Promise<boolean>>();
  /** Why sessions are lost, and the remedy. */
  private cause: Promise<string | undefined> | undefined;

  constructor(private readonly host: SuccessionHost) {}

  /**
   * Opens a standby, and returns its id. `ask` uses the namespace that closes. In a shutdown, the standby is on another server. Otherwise the
   * namespace has ended with its last client, and Socket.IO's own adapter would forget its sessions. Only interrupted ones then get a standby.
   */
  async requestStandby(
    namespace: string,
    ask: Host["ask"],
    deadline: number,
    mayBeLocal: boolean,
  ): Promise<string | undefined> {
    if (!this.host.isLeaving()) {
      return mayBeLocal ? this.openLocalStandby(namespace) : undefined;
    }
    while (this.host.isLeaving() && performance.now() < deadline) {
      const server = await (this.chosen ??= this.choose(deadline));
      if (server === undefined) {
        this.chosen = undefined;
        return undefined;
      }
      const [standby] = await this.host.ask("standby", { namespace }, { server });
      if (standby && (await this.isAnnounced(standby, server, ask))) {
        return standby;
      }
      if (!this.failed.has(server)) {
        this.failed.add(server);
        this.chosen = undefined;
      }
    }
    return undefined;
  }

  /** Warns that no server has taken the sessions of a namespace, unless the whole cluster stops. */
  async reportLoss(namespace: string): Promise<void> {
    const cause = this.host.isLeaving() && (await (this.cause ??= this.findCause()));
    if (cause) {
      this.warn(namespace, cause);
    }
  }

  /** Makes `finish` wait for a handover. Its namespace may have been removed, so that `io.close()` does not wait for it. */
  track(handover: Promise<void>): Promise<void> {
    this.handovers.add(handover);
    return handover.finally(() => this.handovers.delete(handover));
  }

  /** Waits for the handovers of the other namespaces, which need the main one. */
  async finish(): Promise<void> {
    while (this.handovers.size > 0) {
      await Promise.allSettled(this.handovers);
    }
  }

  /** The other servers are no candidates, because the only one may be the forwarding server that shuts down. */
  private openLocalStandby(namespace: string): string | undefined {
    const standby = this.host.openStandby(namespace);
    if (standby === undefined) {
      this.warn(
        namespace,
        "it has ended with its last client, and this server cannot open a standby: turn off cleanupEmptyChildNamespaces",
      );
    }
    return standby;
  }

  private warn(namespace: string, cause: string): void {
    this.host.warn(
      `connection state recovery loses sessions of ${JSON.stringify(namespace.slice(0, 80))}, and possibly of other namespaces, because ${cause}`,
    );
  }

  private async choose(deadline: number): Promise<string | undefined> {
    const isUntried = (server: string) => !this.failed.has(server);
    const waitMs = deadline - performance.now();
    const able = await this.host.ask("standby", {}, { waitMs, isEnough: (able) => able.some(isUntried) });
    return able.find(isUntried);
  }

  private isAnnounced(standby: string, server: string, ask: Host["ask"]): Promise<boolean> {
    const announcement = this.announcements.get(standby) ?? this.awaitAnnouncement(standby, server, ask);
    this.announcements.set(standby, announcement);
    return announcement;
  }

  private async awaitAnnouncement(standby: string, server: string, ask: Host["ask"]): Promise<boolean> {
    const end = performance.now() + ANNOUNCEMENT_MS;
    while ((await ask("heir", {}, { server: standby })).length === 0) {
      // The standby's server may have begun to close.
      if (performance.now() > end || (await this.host.ask("heir", {}, { server })).length === 0) {
        return false;
      }
      await sleep(PROBE_MS);
    }
    return true;
  }

  private async findCause(): Promise<string | undefined> {
    const { host } = this;
    let unresponsive: string[] = [];
    const miss = (servers: string[]) => (unresponsive = servers);
    const remaining = await host.ask(
      "heir",
      {},
      { waitMs: RESPONSE_MS, isEnough: ({ length }) => length > 0, miss },
    );
    if (host.hasLeftOthers()) {
      return "this server has left the cluster before their handover: raise ROOMCAST_DRAIN_TIMEOUT, and drain after io.close()";
    }
    if (remaining.length > 0) {
      return "no other server has accepted them: open dynamic namespaces on every server with io.of(name)";
    }
    return host.isAnyAlive(unresponsive) ? "the other servers do not respond" : undefined;
  }
}
