// Periodically compares the membership of both clusters. This is how roomcast servers discover each other through the legacy cluster. A
// warning needs two consecutive observations: by then a restarting server is back, and a stopping one has left both clusters.
//
// A server without seeds that starts while the broker is down therefore stays isolated until the broker is back.

import { warn } from "../log";
import type { Node } from "../node";
import type { DualServer } from "./legacy-roles";
import { clearTimeout, setTimeout } from "../timers";

/** The delay of the first check, in milliseconds. The interval then grows up to `MAX_INTERVAL_MS`. */
const FIRST_CHECK_MS = 10;
const MAX_INTERVAL_MS = 10_000;

export interface MonitorHost {
  node: Pick<Node, "lookAt" | "members">;
  /** The ids of the servers that run `alongside`. Each check updates the set. */
  dualIds: Set<string>;
  /** The number of servers in the legacy cluster, including this one. Unlike `countLegacy`, it does not wait for a silent server. */
  legacySize(): Promise<number>;
  /** Counts the legacy servers, and lists the servers with `alongside`. Rejects after the request timeout. */
  countLegacy(): Promise<{ legacy: number; dual: DualServer[] }>;
  /** The number of servers that roomcast links, including this one. */
  countLinked(): Promise<number>;
  /** Sends a cutover probe through both clusters. */
  probe(): void;
}

export class ClusterMonitor {
  /** Whether any check has found another server in the legacy cluster, with or without `alongside`. */
  hasLegacyPeers = false;
  private timer: NodeJS.Timeout | undefined;

  constructor(private readonly host: MonitorHost) {}

  start(): void {
    this.schedule(FIRST_CHECK_MS, undefined, 0);
  }

  stop(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
  }

  /** Schedules the next check. `lastWarning` has been observed in `times` consecutive checks. */
  private schedule(intervalMs: number, lastWarning: string | undefined, times: number): void {
    const { host } = this;
    const { node, dualIds } = host;
    const timer = setTimeout(async () => {
      if (!this.hasLegacyPeers) {
        host.legacySize().then(
          (size) => (this.hasLegacyPeers ||= size > 1),
          () => {},
        );
      }
      const known = [...dualIds];
      const census = await host.countLegacy().catch(() => undefined);
      const linked = await host.countLinked();
      if (this.timer !== timer) {
        // Stopped in the meantime.
        return;
      }
      if (census) {
        const addresses = census.dual.map(({ address }) => address);
        node.lookAt("alongside", addresses);
        // Ids that probes have added during this check are newer than its result.
        known.forEach((name) => dualIds.delete(name));
        node
          .members()
          .filter(({ address }) => addresses.includes(address))
          .forEach(({ id }) => dualIds.add(id));
      }
      host.probe();
      const warning = census && warningFor(census.legacy, census.dual.length, linked);
      times = warning === lastWarning ? times + 1 : 1;
      if (warning && times === 2) {
        warn(warning);
      }
      this.schedule(
        Math.min(intervalMs * 4, MAX_INTERVAL_MS),
        warning,
        intervalMs < MAX_INTERVAL_MS ? 0 : times,
      );
    }, intervalMs).unref();
    this.timer = timer;
  }
}

/** The warning for a census, if any. `legacy` servers are only in the legacy cluster, `dual` ones in both, and roomcast links `linked`. */
function warningFor(legacy: number, dual: number, linked: number): string | undefined {
  if (dual > linked) {
    const text = `\`alongside\` runs on ${dual} servers, but roomcast links this one to ${linked - 1} others`;
    return `${text}. Keep \`alongside\` until all are linked: check that all have the same secret and cluster name, and that UDP is not blocked. Separately started processes on one machine need \`findWorkers: "name"\``;
  }
  if (legacy === 0) {
    const text = "all servers of the cluster are on roomcast now: `alongside` can be removed";
    return `${text}, unless other programs still emit through the old cluster`;
  }
  if (dual < linked) {
    return `servers on roomcast without \`alongside\`: ${linked - dual}. Their clients and those of old servers miss each other's messages`;
  }
}
