// Tells the engine whether any HTTP server of its Socket.IO servers accepts clients. If none does, the status routes report "not ready".

import cluster from "node:cluster";
import type { Server } from "node:net";
import type { NativeNode } from "./native";

interface SocketIoServer {
  httpServer?: Server;
  bind(engine: unknown): unknown;
}

type Engine = Pick<NativeNode, "setListening">;

/** The HTTP servers of each engine that accept clients. */
const accepting = new WeakMap<Engine, Set<Server>>();

export function reportListening(io: SocketIoServer, native: Engine): void {
  const watch = ({ httpServer }: SocketIoServer): void => {
    if (typeof httpServer?.listening === "boolean") {
      watchServer(httpServer, native);
    }
  };
  // `attach` calls this once it has set the HTTP server.
  const { bind } = io;
  io.bind = (engine) => {
    watch(io);
    return bind.call(io, engine);
  };
  watch(io);
}

function watchServer(httpServer: Server, native: Engine): void {
  const servers = accepting.get(native) ?? new Set<Server>();
  accepting.set(native, servers);
  const report = (): void => native.setListening(servers.size > 0);
  const opened = (): void => {
    servers.add(httpServer);
    report();
  };
  httpServer.on("listening", opened);
  // The `close` event is too late: it waits for the last connection to end.
  const close = httpServer.close.bind(httpServer);
  httpServer.close = (listener) => {
    httpServer.off("connection", opened);
    servers.delete(httpServer);
    report();
    return close(listener);
  };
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
  return cluster.isWorker && process.listeners("message").some((listener) => String(listener).includes("sticky:connection"));
}
