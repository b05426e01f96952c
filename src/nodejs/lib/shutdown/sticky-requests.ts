// The running HTTP requests of a worker behind `@socket.io/sticky`. Its HTTP server does not count the connections that it gets from the primary, so
// it would report that it has closed while they are still in use.

import type { Server, ServerResponse } from "node:http";
import { warn } from "../log";
import { isSticky } from "./sticky";
import { performance, sleep } from "../timers";

/** How often the requests are checked, in milliseconds. */
const POLL_MS = 10;

export class StickyRequests {
  private readonly running = new Set<ServerResponse>();

  watch(httpServer: Server, engine: any): void {
    // `setupWorker` has been called by the time of the first connection.
    httpServer.prependOnceListener("connection", () => {
      if (isSticky(engine)) {
        httpServer.prependListener("request", (_, response) => {
          this.running.add(response);
          response.once("close", () => this.running.delete(response));
        });
      }
    });
  }

  /** Waits for the requests that are running now. Later ones do not count, because the primary may never stop sending them. */
  async finish(timeoutMs: number): Promise<void> {
    const end = performance.now() + timeoutMs;
    const responses = [...this.running];
    while (responses.some((response) => this.running.has(response))) {
      if (performance.now() >= end) {
        return warn(
          "io.close() no longer waits for running HTTP requests: end them before it, or raise ROOMCAST_DRAIN_TIMEOUT",
        );
      }
      await sleep(POLL_MS);
    }
  }
}
