// `closeOnSignal`: checks its arguments, and turns them into steps of the process's shutdown.

import { Server as NetServer } from "node:net";
import { isMainThread } from "node:worker_threads";
import { type Slices, closeInSlices } from "../clients";
import { hasSocketIo, httpServersOf, prepareClose } from "./closing";
import { refuseClients } from "./connections";
import { endForeignConnections } from "./foreign-connections";
import { handlersOf } from "./handlers";
import type { HttpServer } from "../internals/types";
import { warn } from "../log";
import type { Node } from "../node";
import { joinShutdown } from "./process";
import { LONGEST_MS, clearTimeout, setTimeout } from "../timers";

/** The options of `closeOnSignal`. It passes those of `Slices` to `closeInSlices`. */
export interface ShutdownOptions extends Slices {
  /** Called and awaited first, while the clients are still connected and new ones are refused. Send a notice, or read the sockets here. */
  beforeDisconnect?: (() => unknown) | undefined;
  /** Called and awaited when the clients are disconnected, before `io.close()`. It can still emit. End event streams and other servers here. */
  beforeClose?: (() => unknown) | undefined;
  /** Called and awaited last, when all servers have closed and all workers have exited. Close databases and flush logs here. */
  afterClose?: (() => unknown) | undefined;
  /**
   * How long a socket's listener that returns no promise counts as running, in milliseconds. Set it if a framework hides the promises of its handlers.
   * @default 0
   */
  handlerMs?: number | undefined;
  /**
   * How long the whole shutdown may take, in milliseconds. After that, the process warns and exits with code 1. A primary waits 1 s longer.
   * @default 28000
   */
  deadlineMs?: number | undefined;
}

interface SocketIoServer {
  engine: any;
  httpServer?: object;
  of(name: string): { adapter: any };
  close(listener?: () => void): unknown;
}

const DURATIONS_AND_COUNTS = ["clientsPerSlice", "intervalMs", "timeoutMs", "deadlineMs", "handlerMs"];
const HOOKS = ["beforeDisconnect", "beforeClose", "afterClose"];

/** The Socket.IO servers that close on a signal. */
const servers = new Set<SocketIoServer>();

/**
 * Shuts the process down gracefully on SIGTERM, SIGINT or PM2's `shutdown` message: calls `closeInSlices` and `io.close()`, and exits. In a primary
 * of `node:cluster`, it also stops the workers and waits for them. Call it once for each Socket.IO server; the process exits when all have closed.
 *
 * @example
 * closeOnSignal(io, { afterClose: () => database.end() });
 *
 * @param target - a Socket.IO server, an HTTP server whose requests emit, or the module `node:cluster` in a primary that has no server
 */
export function closeOnSignal(
  target: SocketIoServer | { readonly listening: boolean } | { readonly isPrimary: boolean },
  options: ShutdownOptions = {},
): void {
  const io = isServer(target) ? target : undefined;
  const httpServer = target instanceof NetServer ? (target as HttpServer) : undefined;
  if (!io && !httpServer && typeof (target as { isPrimary?: unknown } | undefined)?.isPrimary !== "boolean") {
    throw new TypeError(
      "expected a Socket.IO server: write `closeOnSignal(io)`, or `closeOnSignal(cluster)` in a primary that has none",
    );
  }
  checkOptions(options);
  if (!isMainThread) {
    throw new Error(
      "a worker thread receives no signals: send it a message, on which it calls `closeInSlices(io)` and `io.close()`",
    );
  }
  const {
    beforeDisconnect,
    beforeClose,
    afterClose,
    deadlineMs = 28_000,
    handlerMs = 0,
    ...slices
  } = options;
  if (io) {
    servers.add(io);
    handlersOf(io).hiddenMs = handlerMs;
  }
  joinShutdown({
    deadlineMs,
    beforeDisconnect: beforeDisconnect && (() => callWithLastClients(beforeDisconnect)),
    disconnect: io && (() => closeInSlices(io, slices)),
    beforeClose,
    close: io ? () => closeServer(io) : httpServer && prepareHttpClose(httpServer),
    drain: io && (() => nodeOf(io)?.drain()),
    afterClose,
  });
}

function isServer(target: any): target is SocketIoServer {
  return typeof target?.of === "function" && typeof target.close === "function";
}

/** Mistakes show at the start, not at the first shutdown. */
function checkOptions(options: ShutdownOptions): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(
      "expected an object of options: for your own clean-up, write `closeOnSignal(io, { afterClose })`",
    );
  }
  for (const [name, value] of Object.entries(options)) {
    if (HOOKS.includes(name)) {
      if (value !== undefined && typeof value !== "function") {
        throw new TypeError(`invalid ${name}: expected a function, not ${value}`);
      }
    } else if (!DURATIONS_AND_COUNTS.includes(name)) {
      throw new TypeError(
        `unknown option ${name}: expected one of ${[...HOOKS, ...DURATIONS_AND_COUNTS].join(", ")}`,
      );
    } else if (value !== undefined && (typeof value !== "number" || !(value >= 0))) {
      throw new TypeError(`invalid ${name}: expected a number that is not negative, not ${value}`);
    }
  }
}

/** No client can connect to any of the servers after `hook` has begun, so it sees them all. */
function callWithLastClients(hook: () => unknown): unknown {
  for (const io of servers) {
    nodeOf(io)?.leave();
    if (io.engine) refuseClients(io);
  }
  return hook();
}

function closeServer(io: SocketIoServer): Promise<void> {
  if (httpServersOf(io).some((httpServer) => httpServer !== io.httpServer && httpServer.listening)) {
    warn(
      "`io.close()` closes only the last HTTP server that a Socket.IO server was attached to: give each HTTP server its own " +
        "`new Server(httpServer, { adapter })` with the same adapter, and call `closeOnSignal` for each",
    );
  }
  const closed = closeAndLeave(io);
  if (io.httpServer) {
    endForeignConnections(io.httpServer, closed);
  }
  return closed;
}

/** A Socket.IO server that is attached by the time of the shutdown closes its HTTP server itself. */
function prepareHttpClose(httpServer: HttpServer): () => Promise<void> {
  const close = prepareClose(httpServer);
  return async () => {
    if (![...servers].some((io) => io.httpServer === httpServer)) {
      if (hasSocketIo(httpServer)) {
        warn("the clients of Socket.IO keep this HTTP server open: call `closeOnSignal(io)` too");
      }
      const closed = close([...new Set([...servers].flatMap((io) => nodeOf(io) ?? []))]);
      endForeignConnections(httpServer, closed);
      await closed;
    }
  };
}

async function closeAndLeave(io: SocketIoServer): Promise<void> {
  const node = nodeOf(io);
  if (!node) {
    // A server that is alone may have another adapter. Then `io.close()` can return before the requests have finished.
    return new Promise((resolve, reject) => void Promise.resolve(io.close(() => resolve())).catch(reject));
  }
  // `io.close()` does not drain a node that the application has created, and an endless request must not prevent the handover of its replay log.
  const timer = setTimeout(
    () => node.departure.isDue || void node.drain(),
    Math.min(node.departure.timeoutMs, LONGEST_MS),
  );
  try {
    await io.close();
  } finally {
    clearTimeout(timer);
  }
}

function nodeOf(io: SocketIoServer): Node | undefined {
  const { adapter } = io.of("/");
  // Not `instanceof`, because the adapter may come from another copy of this package.
  return adapter.node?.departure ? adapter.node : undefined;
}
