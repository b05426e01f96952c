// Periodically compares the membership of both clusters. This is how roomcast servers discover each other through the legacy cluster. A
// warning needs two consecutive observations: by then a restarting server is back, and a stopping one has left both clusters.

import type { Node } from "../node";
import type { Joined } from "./legacy-roles";

/** How often to look at the old cluster, in milliseconds: at first after this time, and then ever more seldom. */
const FIRST_LOOK_MS = 10;
const LOOK_MS = 10_000;

export interface MonitorHost {
  node: Pick<Node, "lookAt" | "members">;
  /** The ids of the servers that run `alongside`. Each check updates the set. */
  joinedNames: Set<string>;
  /** Counts the legacy servers, and lists the servers with `alongside`. Rejects after the request timeout. */
  countLegacy(): Promise<{ old: number; joined: Joined[] }>;
  /** The number of servers that roomcast links, including this one. */
  countLinked(): Promise<number>;
  /** Sends a cutover probe through both clusters. */
  probe(): void;
}

export class ClusterMonitor {
  private timer: NodeJS.Timeout | undefined;

  constructor(private readonly host: MonitorHost) {}

  start(): void {
    this.schedule(FIRST_LOOK_MS, undefined, 0);
  }

  stop(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
  }

  /** Schedules the next check. `lastWarning` has been observed in `times` consecutive checks. */
  private schedule(intervalMs: number, lastWarning: string | undefined, times: number): void {
    const { host } = this;
    const { node, joinedNames } = host;
    const timer = setTimeout(async () => {
      const known = [...joinedNames];
      const census = await host.countLegacy().catch(() => undefined);
      const linked = await host.countLinked();
      if (this.timer !== timer) {
        // Stopped in the meantime.
        return;
      }
      if (census) {
        const addresses = census.joined.map(({ address }) => address);
        node.lookAt("alongside", addresses);
        // Ids that probes have added during this check are newer than its result.
        known.forEach((name) => joinedNames.delete(name));
        node.members().filter(({ address }) => addresses.includes(address)).forEach(({ id }) => joinedNames.add(id));
      }
      host.probe();
      const warning = census && newsOf(census.old, census.joined.length, linked);
      times = warning === lastWarning ? times + 1 : 1;
      if (warning && times === 2) {
        process.emitWarning(warning);
      }
      this.schedule(Math.min(intervalMs * 4, LOOK_MS), warning, intervalMs < LOOK_MS ? 0 : times);
    }, intervalMs).unref();
    this.timer = timer;
  }
}

/** What to warn of. `old` servers are only in the old cluster, `joined` ones in both, and roomcast links `linked`. */
function newsOf(old: number, joined: number, linked: number): string | undefined {
  if (joined > linked) {
    const text = `\`alongside\` runs on ${joined} servers, but roomcast links this one to ${linked - 1} others`;
    return `${text}. Keep \`alongside\` until all are linked: check that all have the same secret and cluster name, and that UDP is let through`;
  }
  if (old === 0) {
    const text = "all servers of the cluster are on roomcast now: `alongside` can be removed";
    return `${text}, unless other programs still emit through the old cluster`;
  }
  if (joined < linked) {
    return `servers on roomcast without \`alongside\`: ${linked - joined}. Their clients and those of old servers miss each other's messages`;
  }
}
