// Names the application of a worker. The engine joins the workers that have the same name.
//
// Without settings, several `createAdapter()` calls in a worker form separate clusters, in the order of the calls. With seeds or
// `findWorkers: "name"`, they form one, unless each has its own `cluster` name. Services that differ only in their environment count as one
// application, and one worker warns if their ports differ. `findWorkers: true` turns that warning off.

import cluster from "node:cluster";
import { tmpdir } from "node:os";
import { isAbsolute, sep } from "node:path";
import { threadId } from "node:worker_threads";
import type { Server } from "socket.io";
import { recognizes } from "./internals/recognize";
import { readVariable } from "./environment";
import { warn } from "./log";

/** A worker's place for one of its servers. The first server of each worker joins the first of the others, and so on. */
export interface WorkerSlot {
  key: string;
  /** Whether the process manager says that each worker has its own port. */
  hasOwnPort: boolean;
  /** Marks the slot as taken, once its server has started. */
  take(): void;
  free(): void;
}

/** Shared by all copies of this package in the process. */
const TAKEN = Symbol.for("roomcast.workerSlots");

let hasWarned = false;
let hasWarnedOfPrimary = false;

/** The key for `findWorkers: "name"`, which Python's named managers have, too. The engine adds the cluster name. */
export function keyOfName(clusterName = readVariable("ROOMCAST_CLUSTER")): string {
  // The engine ignores quotes and spaces. With the default name, unrelated applications would join.
  if (!/\w/.test(clusterName ?? "")) {
    throw new TypeError(
      'findWorkers: "name" needs the name of your application: set the option cluster, or ROOMCAST_CLUSTER',
    );
  }
  return "named";
}

/** What this process runs, for the engine's warning about copies that are apart. The processes of one `group` are joined. */
export function describeScript(): { key: string; group: string; remedy: string } | undefined {
  const { JEST_WORKER_ID, VITEST_WORKER_ID, pm_exec_path: path } = process.env;
  const script = recognizes("pm2Fork", process.argv[1] ?? "") ? path : process.argv[1];
  // With `--eval`, that is an argument. The workers of a test runner have its script, whichever test they run.
  if (!script || !isAbsolute(script) || JEST_WORKER_ID || VITEST_WORKER_ID || hasUnjoinedInstances()) {
    return undefined;
  }
  // The command of a package, such as a framework, may run any application.
  const project = script.split(sep).includes("node_modules") ? [process.cwd(), process.argv[2]] : [];
  return {
    // With different temporary folders, the remedy would not join them.
    key: JSON.stringify([script, ...project, tmpdir()]),
    group: JSON.stringify(isWorker() ? application() : [process.pid, threadId]),
    remedy:
      'give createAdapter a cluster name and findWorkers: "name". If they are unrelated, the option findWorkers: false hides this warning',
  };
}

/** The first free slot for a server of this cluster. `undefined` if the process is no worker. */
export function findWorkerSlot(
  clusterName = readVariable("ROOMCAST_CLUSTER") ?? "roomcast",
): WorkerSlot | undefined {
  if (!isWorker()) {
    return undefined;
  }
  const taken = ((process as { [TAKEN]?: Set<string> })[TAKEN] ??= new Set());
  const hasOwnPort = isForkInstance() || (isClusterInstance() && Boolean(process.env.increment_var));
  for (let ordinal = 0; ; ordinal++) {
    const key = JSON.stringify(["nodejs", ...application(), clusterName.toLowerCase(), ordinal]);
    if (!taken.has(key)) {
      return { key, hasOwnPort, take: () => taken.add(key), free: () => taken.delete(key) };
    }
  }
}

/**
 * For a server without settings. Warns if PM2 runs other instances that are not joined, because they may be unrelated: those behind another program,
 * such as `npm start` or the application's own primary, and those of `pm2 scale` in fork mode, which look like those of `pm2 start --force`.
 */
export function warnOfOtherInstances(): void {
  if (hasUnjoinedInstances() && !hasWarned) {
    hasWarned = true;
    warn(
      "roomcast cannot find the other instances of this PM2 application, so broadcasts reach only some clients: let PM2 run the script itself, with " +
        'its option instances, or give createAdapter a cluster name and findWorkers: "name", ' +
        "or set ROOMCAST_SECRET, ROOMCAST_LISTEN and ROOMCAST_SEEDS. The option findWorkers: false hides this warning",
    );
  }
}

/** For a broadcast of a server without settings. One that was created before the fork also exists in the primary, where it has no clients. */
export function warnIfInPrimary(server: Server): void {
  if (!cluster.isPrimary || hasWarnedOfPrimary || server.httpServer?.listening) {
    return;
  }
  if (Object.keys(cluster.workers ?? {}).length > 0) {
    hasWarnedOfPrimary = true;
    warn(
      "a broadcast of the node:cluster primary does not reach the clients of its workers: give createAdapter a cluster name and " +
        'findWorkers: "name" in all of them. The option findWorkers: false hides this warning',
    );
  }
}

function hasUnjoinedInstances(): boolean {
  const { exec_mode: mode, instance_var: variable } = process.env;
  const hasOthers =
    Boolean(mode) && (hasSeveralInstances() || Number(process.env[variable || "NODE_APP_INSTANCE"]) > 0);
  return hasOthers && !isForkInstance() && !isClusterInstance();
}

function isWorker(): boolean {
  return cluster.isWorker || isForkInstance();
}

/** Whether PM2 itself has started this process as one of several in fork mode. The variables are no evidence, because child processes inherit them. */
function isForkInstance(): boolean {
  return (
    !cluster.isWorker &&
    process.env.exec_mode === "fork_mode" &&
    hasSeveralInstances() &&
    recognizes("pm2Fork", process.argv[1] ?? "")
  );
}

function hasSeveralInstances(): boolean {
  return (process.env.instances || "1") !== "1";
}

function isClusterInstance(): boolean {
  return cluster.isWorker && process.env.exec_mode === "cluster_mode";
}

function application(): unknown[] {
  const [, script, ...args] = process.argv;
  // PM2's daemon is the primary of all its applications, and a reload can change their arguments.
  const { exec_mode: mode, namespace, name, pm_exec_path: path } = process.env;
  if (isForkInstance()) {
    return [process.ppid, path, [namespace, name, args]];
  }
  return [process.ppid, script, mode === "cluster_mode" ? [namespace, name] : args];
}
