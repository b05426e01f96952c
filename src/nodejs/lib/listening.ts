// Tells the engine whether any HTTP server of its Socket.IO servers accepts clients. If none does, the status routes report "not ready".

import cluster from "node:cluster";
import { recognizes } from "./internals/recognize";
import type { Engine, HttpServer, Server } from "./internals/types";
import { wrap } from "./internals/wrap";
import type { NativeNode } from "./native";

type Native = Pick<NativeNode, "setListening">;

/** The HTTP servers of each engine that accept clients. */
const accepting = new WeakMap<Native, Set<HttpServer>>();

export function reportListening(io: Server, native: Native): void {
  onAttached(io, (httpServer) => watchServer(httpServer, native));
}

/** Calls `listener` for the HTTP server that a Socket.IO server is attached to, and for each later one. */
export function onAttached(
  io: Server,
  listener: (httpServer: HttpServer, engine: Engine | undefined) => void,
): void {
  onBound(io, (engine) => {
    const { httpServer } = io;
    if (typeof httpServer?.listening === "boolean") {
      withoutLeakWarning(httpServer, () => listener(httpServer, engine));
    }
  });
}

/** Calls `listener` now, and for each engine.io server that a Socket.IO server is bound to later. */
export function onBound(io: Server, listener: (engine: Engine | undefined) => void): void {
  // `attach` calls this once it has set the HTTP server.
  wrap(io, "bind", (bind) => (engine) => {
    listener(engine);
    return bind(engine);
  });
  listener(io.engine);
}

/** roomcast's `connection` listeners do not count towards the limit at which Node.js warns of a leak. */
function withoutLeakWarning(httpServer: HttpServer, addListeners: () => void): void {
  const limit = httpServer.getMaxListeners();
  const before = httpServer.listenerCount("connection");
  httpServer.setMaxListeners(0);
  try {
    addListeners();
  } finally {
    httpServer.setMaxListeners(limit && limit + httpServer.listenerCount("connection") - before);
  }
}

function watchServer(httpServer: HttpServer, native: Native): void {
  const servers = accepting.get(native) ?? new Set<HttpServer>();
  accepting.set(native, servers);
  const report = (): void => native.setListening(servers.size > 0);
  const opened = (): void => {
    servers.add(httpServer);
    report();
  };
  httpServer.on("listening", opened);
  // The `close` event is too late: it waits for the last connection to end.
  wrap(httpServer, "close", (close) => (listener) => {
    httpServer.off("connection", opened);
    servers.delete(httpServer);
    report();
    return close(listener);
  });
  if (httpServer.listening) {
    opened();
  } else {
    // Another listener may hand over its connections.
    httpServer.once("connection", opened);
    // After the code that sets up the server.
    process.nextTick(() => (isStickyWorker() ? opened() : report()));
  }
}

/** A worker of `@socket.io/sticky` never listens: it gets its connections as messages from the primary. */
function isStickyWorker(): boolean {
  return (
    cluster.isWorker &&
    process.listeners("message").some((listener) => recognizes("stickyListener", listener))
  );
}
