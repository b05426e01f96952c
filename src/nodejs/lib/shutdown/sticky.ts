// Keeps `@socket.io/sticky` from sending new clients to a worker that refuses them.
//
// By default, its primary picks the worker with the fewest sessions, which is the one that drains. A worker has no way to opt out, but the primary
// counts whatever the worker reports. So the worker reports placeholder sessions until it no longer has the lowest count.
//
// With `round-robin` or `random`, the worker refuses its share of new clients, and they retry.

import cluster from "node:cluster";
import type { EventEmitter } from "node:events";
import { recognizes } from "../internals/recognize";
import { warn } from "../log";
import { performance, sleep } from "../timers";

/** The placeholders that cover the usual difference between workers. Each is a message to the primary. */
const MARGIN = 100;
/** The placeholders that are added when a client is sent here all the same. */
const STEP = 1000;
/** The shortest time between two steps, in milliseconds. Clients that the primary assigned before a step say nothing about its effect. */
const PAUSE_MS = 100;
/** Bounds the messages where they cannot help: with another balancing method, or when all workers drain. */
const MAX_STEPS = 20;
/** The messages sent in one millisecond. A primary that is busy for longer can discard the first bytes of a connection that it is passing on. */
const BATCH = 20;
/** The code with which engine.io reports a refused handshake. */
const FORBIDDEN = 4;

type Engine = EventEmitter & { clientsCount: number };

/** For each engine.io server that repels clients, the function that withdraws its placeholders. */
const repelling = new Map<object, () => void>();
/** The placeholders that the primary has yet to be told of. Negative for those to withdraw. */
let unreported = 0;
let isReporting = false;

/** Makes the primary prefer the other workers. Does nothing unless `setupWorker` was called for this engine.io server. */
export function repelClients(engine: Engine | undefined): void {
  if (!isSticky(engine) || repelling.has(engine)) {
    return;
  }
  // Each client that moves lowers this worker's count by one, and raises another's by one.
  const initial = 2 * engine.clientsCount + MARGIN;
  let steps = 0;
  let lastStepAt = performance.now();
  const onRefused = ({ code }: { code?: number }): void => {
    if (code !== FORBIDDEN || isReporting || performance.now() < lastStepAt + PAUSE_MS) {
      return;
    }
    if (steps === MAX_STEPS) {
      engine.off("connection_error", onRefused);
      return warn(
        "@socket.io/sticky keeps sending new clients to this worker, which is closing and refuses them: " +
          'use loadBalancingMethod "least-connection", and keep another worker running',
      );
    }
    steps += 1;
    lastStepAt = performance.now();
    void report(STEP);
  };
  engine.on("connection_error", onRefused);
  repelling.set(engine, () => {
    repelling.delete(engine);
    engine.off("connection_error", onRefused);
    void report(-initial - steps * STEP);
  });
  void report(initial);
}

/** Undoes `repelClients`. */
export function attractClients(engine: object): void {
  repelling.get(engine)?.();
}

/** Undoes `repelClients` for earlier engine.io servers, if this new one takes over the worker's clients. */
export function takeOverClients(engine: Engine | undefined): void {
  if (isSticky(engine) && !repelling.has(engine)) {
    repelling.forEach((withdraw) => withdraw());
  }
}

/** Whether `setupWorker` was called for this engine.io server. */
export function isSticky(engine: Engine | undefined): engine is Engine {
  return (
    cluster.isWorker &&
    Boolean(engine?.listeners?.("connection").some((listener) => recognizes("stickyListener", listener)))
  );
}

/** Changes this worker's count in the primary. The first batch is sent at once. */
async function report(change: number): Promise<void> {
  unreported += change;
  if (isReporting) {
    return;
  }
  isReporting = true;
  while (unreported !== 0 && process.connected) {
    const count = Math.min(Math.abs(unreported), BATCH);
    // With one id for all, the primary stores a single entry. No real session has an id of this form.
    const message = {
      type: unreported > 0 ? "sticky:connection" : "sticky:disconnection",
      data: `roomcast:closing:${process.pid}`,
    };
    unreported -= Math.sign(unreported) * count;
    for (let sent = 0; sent < count; sent++) {
      // Without a callback, a closed channel would be an uncaught error.
      process.send?.(message, () => {});
    }
    await sleep(1, { ref: false });
  }
  isReporting = false;
}
