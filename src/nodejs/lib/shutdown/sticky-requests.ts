// The running HTTP requests of a worker behind `@socket.io/sticky`. Its HTTP server does not count the connections that it gets from the primary, so
// it would report that it has closed while they are still in use.

import type { Server } from "node:http";
import { warn } from "../log";
import { Scope, Work } from "../scope";
import { isSticky } from "./sticky";

export class StickyRequests {
  private scope = new Scope();

  watch(httpServer: Server, engine: any): void {
    // `setupWorker` has been called by the time of the first connection.
    httpServer.prependOnceListener("connection", () => {
      if (isSticky(engine)) {
        httpServer.prependListener("request", (_, response) => {
          const work = new Work([this.scope]);
          response.once("close", () => work.end());
        });
      }
    });
  }

  /** Waits for the requests that are running now. Later ones do not count, because the primary may never stop sending them. */
  async finish(timeoutMs: number): Promise<void> {
    const { scope } = this;
    this.scope = new Scope();
    if ((await scope.finish(timeoutMs)).length > 0) {
      warn(
        "io.close() no longer waits for running HTTP requests: end them before it, or raise ROOMCAST_DRAIN_TIMEOUT",
      );
    }
  }
}
