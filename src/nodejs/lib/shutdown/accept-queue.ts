// Closes the port of an HTTP server without resetting the connections in its accept queue. A proxy has already sent requests over them.
//
// With `SO_REUSEPORT`, a connection that arrives in the instant of the close can still be reset. When the last worker of `node:cluster` or PM2 closes
// the port, such a connection can stay unanswered in the primary. That is a race in round-robin scheduling, which `NODE_CLUSTER_SCHED_POLICY=none`
// rules out, at the cost of a less even distribution.

import cluster from "node:cluster";
import { Socket } from "node:net";
import type { HttpServer } from "../internals/types";
import { getNative } from "../native";

/** Calls `close`, and then serves the connections that were waiting. */
export function closePort(server: HttpServer, close: () => void): void {
  const fd = server._handle?.fd ?? -1;
  const { closeListener } = getNative();
  // Workers share their port. Windows has no descriptors, and those of Deno and Bun are other numbers.
  if (
    !closeListener ||
    fd < 0 ||
    cluster.isWorker ||
    "deno" in process.versions ||
    "bun" in process.versions
  ) {
    return close();
  }
  for (const accepted of closeListener(fd, close)) {
    const socket = new Socket({ fd: accepted, readable: true, writable: true, allowHalfOpen: true });
    server._connections!++;
    server.emit("connection", Object.assign(socket, { server, _server: server }));
  }
}
