// The settings of PM2 that decide whether a graceful shutdown can finish. PM2 passes an application's settings as variables.
//
// With `@socket.io/pm2` and any adapter, workers do not listen, so a reload waits the whole listen timeout for each. Its daemon also sends clients to
// a new worker before `setupWorker`, and these wait for their connect timeout.

import cluster from "node:cluster";
import { warn } from "../log";

/** PM2's default kill timeout, in milliseconds. */
const KILL_MS = 1600;

/** Whether PM2 has started this very process. Its children inherit the variables. */
export function isUnderPm2(): boolean {
  const { pm_id: id, exec_mode: mode } = process.env;
  return Boolean(id) && process.send !== undefined && cluster.isWorker === (mode === "cluster_mode");
}

/** How much more than its default PM2 allows for a shutdown, in milliseconds. It also kills the children of its application. */
export function pm2SpareMs(): number {
  return process.env.pm_id ? (killTimeoutMs() || KILL_MS) - KILL_MS : Infinity;
}

function killTimeoutMs(): number {
  return Number(process.env.kill_timeout) || Number(process.env.PM2_KILL_TIMEOUT);
}

/** Warns if PM2 would kill this process before it has shut down. The process cannot report that when it happens. */
export function checkPm2(): void {
  // Also behind another program, such as npm. The workers of the application's own primary would repeat its warning.
  if (!process.env.pm_id || (cluster.isWorker && !isUnderPm2())) {
    return;
  }
  const { env, platform } = process;
  if (!killTimeoutMs()) {
    warn(
      "PM2 kills this process 1.6 s into a graceful shutdown: start it with --kill-timeout 30000, or set kill_timeout in its ecosystem file",
    );
  }
  if (platform === "win32" && env.shutdown_with_message !== "true" && !env.PM2_KILL_USE_MESSAGE) {
    warn(
      "on Windows, PM2 kills this process without a graceful shutdown: start it with --shutdown-with-message",
    );
  }
}
