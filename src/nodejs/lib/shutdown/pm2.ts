// The settings of PM2 that decide whether a graceful shutdown can finish. PM2 passes an application's settings as variables.
//
// With `@socket.io/pm2` and any adapter, workers do not listen, so a reload waits the whole listen timeout for each. Its daemon also sends clients to
// a new worker before `setupWorker`, and these wait for their connect timeout.

import cluster from "node:cluster";
import { warn } from "../log";

/** Whether PM2 has started this very process. Its children inherit the variables. */
export function isUnderPm2(): boolean {
  const { pm_id: id, exec_mode: mode } = process.env;
  return Boolean(id) && process.send !== undefined && cluster.isWorker === (mode === "cluster_mode");
}

/** Warns if PM2 would kill this process before it has shut down. The process cannot report that when it happens. */
export function checkPm2(): void {
  // Also behind another program, such as npm. The workers of the application's own primary would repeat its warning.
  if (!process.env.pm_id || (cluster.isWorker && !isUnderPm2())) {
    return;
  }
  const { env, platform } = process;
  if (!Number(env.kill_timeout) && !Number(env.PM2_KILL_TIMEOUT)) {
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
