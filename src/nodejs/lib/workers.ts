// Names the application of a PM2 or `node:cluster` worker. The engine joins the workers that have the same name.

import cluster from "node:cluster";

/** A worker's place for one of its servers. The first server of each worker joins the first of the others, and so on. */
export interface WorkerSlot {
  key: string;
  /** Marks the slot as taken, once its server has started. */
  take(): void;
  free(): void;
}

/** Shared by all copies of this package in the process. */
const TAKEN = Symbol.for("roomcast.workerSlots");

/** The first free slot for a server of this cluster. `undefined` if the process is no worker. */
export function findWorkerSlot(clusterName = process.env.ROOMCAST_CLUSTER || "roomcast"): WorkerSlot | undefined {
  if (!cluster.isWorker) {
    return undefined;
  }
  const taken = ((process as { [TAKEN]?: Set<string> })[TAKEN] ??= new Set());
  for (let ordinal = 0; ; ordinal++) {
    const key = JSON.stringify(["nodejs", ...application(), clusterName.toLowerCase(), ordinal]);
    if (!taken.has(key)) {
      return { key, take: () => taken.add(key), free: () => taken.delete(key) };
    }
  }
}

function application(): unknown[] {
  const [, script, ...args] = process.argv;
  // PM2's daemon is the primary of all its applications, and a reload can change their arguments.
  const { exec_mode: mode, namespace, name } = process.env;
  return [process.ppid, script, mode === "cluster_mode" ? [namespace, name] : args];
}
