// Gives `io.close()` the same shutdown order in every version of Socket.IO. The HTTP server reports `close` only after the adapters have closed.

import type { Server } from "node:http";
import type { Node } from "./node";

/**
 * Makes `io.close()` deliver the received messages, free the port before clients are disconnected, and wait for the adapters. By itself, Socket.IO
 * keeps the port until the adapters have closed, and versions before 4.7.5 neither close them nor return a promise.
 */
export function closeInOrder(io: any, node: Node): void {
  const close = io.close.bind(io);
  io.close = async (listener?: (error?: Error) => void): Promise<void> => {
    node.catchUp();
    // Collected now, because a namespace may be removed with its last client.
    const namespaces = new Set<any>(io._nsps.values());
    let end = () => {};
    if (io.httpServer) {
      freePort(io.httpServer, new Promise((resolve) => (end = resolve)));
    }
    const closed = new Promise<void>((resolve, reject) => {
      const over = (error?: Error) => {
        resolve();
        listener?.(error);
      };
      Promise.resolve(close(over)).catch(reject);
    });
    const adapters = closeAdapters(io, namespaces);
    // Socket.IO closes the HTTP server right after the adapters.
    void adapters.then(() => setImmediate(end));
    await Promise.all([closed, adapters]);
  };
}

/** Closes the adapters of these namespaces, and of any namespace that a handler opens in the meantime. */
async function closeAdapters(io: any, namespaces: Set<any>): Promise<void> {
  const closed = new Set<any>();
  while (namespaces.size > 0) {
    await Promise.allSettled(Array.from(namespaces, ({ adapter }) => adapter.close()));
    namespaces.forEach((namespace) => closed.add(namespace));
    namespaces = new Set([...io._nsps.values()].filter((namespace) => !closed.has(namespace)));
  }
}

/** Frees the port of an HTTP server. Applications may exit on its `close` event, so that event is delayed until `end` resolves. */
function freePort(httpServer: Server, end: Promise<void>): void {
  const { close, emit, listening }: any = httpServer;
  httpServer.emit = (event: string, ...args: unknown[]) => {
    if (event !== "close") {
      return emit.call(httpServer, event, ...args);
    }
    httpServer.emit = emit;
    void end.then(() => httpServer.emit(event));
    return true;
  };
  if (listening) {
    // Socket.IO would get an error, because the server is closed already.
    httpServer.close = (listener) => {
      httpServer.close = close;
      httpServer.closeIdleConnections?.();
      return listener ? httpServer.once("close", listener) : httpServer;
    };
    close.call(httpServer);
  }
}
