// Tells the engine when a Socket.IO server has an HTTP server, and when that listens. In between, the status routes report "not ready".

import cluster from "node:cluster";
import type { Server } from "node:net";
import type { NativeNode } from "./native";

interface SocketIoServer {
  httpServer?: Server;
  bind(engine: unknown): unknown;
}

export function reportListening(io: SocketIoServer, native: Pick<NativeNode, "setListening">): void {
  const watch = ({ httpServer }: SocketIoServer): void => {
    if (httpServer?.listening) {
      native.setListening(true);
    } else if (httpServer?.listening === false) {
      httpServer.once("listening", () => native.setListening(true));
      // Another listener may hand over its connections.
      httpServer.once("connection", () => native.setListening(true));
      // After the code that sets up the server.
      process.nextTick(() => native.setListening(isStickyWorker()));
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

/** A worker of `@socket.io/sticky` never listens: it gets its connections as messages from the primary. */
function isStickyWorker(): boolean {
  return cluster.isWorker && process.listeners("message").some((listener) => String(listener).includes("sticky:connection"));
}
