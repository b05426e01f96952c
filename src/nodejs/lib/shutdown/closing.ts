// Gives `io.close()` the same shutdown order in every version of Socket.IO. The HTTP server reports `close` only after the node has drained.

import type { IncomingMessage, ServerResponse } from "node:http";
import { closePort } from "./accept-queue";
import { clientsOf } from "./connections";
import { handlersOf } from "./handlers";
import { abandonPolls, awaitConfirmations, prepareHangUp } from "./hang-up";
import type { HttpServer, Namespace, Server } from "../internals/types";
import { wrap, wrapNextCall } from "../internals/wrap";
import { onAttached } from "../listening";
import type { Node } from "../node";
import { QuietConnections, REQUEST_MS } from "./quiet-connections";
import { repelClients, takeOverClients } from "./sticky";
import { StickyRequests } from "./sticky-requests";
import { nextTurn, performance } from "../timers";

/** The event of a closed HTTP server whose last connection has ended. Unlike `close`, it is not delayed. */
const EMPTIED = "roomcast:emptied";
/** The default of the drain timeout, in milliseconds. */
const DRAIN_MS = 5000;

/** The HTTP servers that each Socket.IO server was attached to, and those of all Socket.IO servers. */
const attached = new WeakMap<object, HttpServer[]>();
const withSocketIo = new WeakSet<HttpServer>();

export function httpServersOf(io: object): HttpServer[] {
  return attached.get(io) ?? [];
}

export function hasSocketIo(httpServer: HttpServer): boolean {
  return withSocketIo.has(httpServer);
}

/**
 * Makes `io.close()` deliver the received messages, free the port before clients are disconnected, and wait for the adapters. By itself, Socket.IO
 * keeps the port until the adapters have closed, and versions before 4.7.5 neither close them nor return a promise.
 */
export function closeInOrder(io: Server, node: Node): void {
  const quiet = new QuietConnections();
  const sticky = new StickyRequests();
  onAttached(io, (httpServer, engine) => {
    attached.set(io, [...httpServersOf(io), httpServer]);
    withSocketIo.add(httpServer);
    quiet.watch(httpServer, engine);
    sticky.watch(httpServer, engine);
    // After the code that sets up the server.
    process.nextTick(() => takeOverClients(io.engine));
  });
  wrap(io, "close", (close) => async (listener?: (error?: Error) => void): Promise<void> => {
    node.catchUp();
    repelClients(io.engine);
    const clients = io.engine ? clientsOf(io.engine) : [];
    clients.forEach(prepareHangUp);
    const released = node.keys?.releaseWith(clients);
    // Collected now, because a namespace may be removed with its last client.
    const namespaces = new Set<Namespace>(io._nsps.values());
    const { promise: ended, resolve: end } = Promise.withResolvers<void>();
    if (io.httpServer) {
      freePort(io.httpServer, ended, quiet);
    }
    const { promise: adapters, resolve: onAdaptersClosed } = Promise.withResolvers<void>();
    // The HTTP server does not know the WebSockets that other servers forward.
    const confirmations = adapters.then(() => awaitConfirmations(io.engine));
    const latest = performance.now() + node.departure.timeoutMs;
    const requests = Promise.all([
      // After the adapters, because Socket.IO has then started all disconnect handlers.
      adapters.then(() => handlersOf(io).finish(latest)),
      finishRequests(io.httpServer),
      sticky.finish(node.departure.timeoutMs),
      confirmations,
      released,
    ]).then(() => {});
    // The rest of a shutdown may take as long: once for requests, and once for the drain.
    quiet.endUntil(requests, 2 * node.departure.timeoutMs);
    const departed = node.departure.close(adapters, requests).finally(end);
    const closed = new Promise<void>((resolve, reject) => {
      // Without an HTTP server, Socket.IO calls this right after the adapters.
      const over = async (error?: Error) => {
        await ended;
        resolve();
        listener?.(error);
      };
      // Socket.IO throws if it was never attached to an HTTP server. Then only the adapters have to close.
      Promise.resolve(io.engine ? close(over) : over()).catch(reject);
    });
    // Socket.IO closes the HTTP server right after the adapters.
    void closeAdapters(io, namespaces)
      .then(() => nextTurn())
      .then(onAdaptersClosed);
    await Promise.all([closed.finally(() => ended), departed]);
    abandonPolls(io.engine);
  });
}

/**
 * Watches an HTTP server that has no Socket.IO server, and returns a function that closes it as `io.close()` would. The nodes deliver what its
 * running requests emit.
 */
export function prepareClose(httpServer: HttpServer): (nodes: Node[]) => Promise<void> {
  const quiet = new QuietConnections();
  quiet.watch(httpServer, undefined);
  return async (nodes) => {
    const { promise: ended, resolve: end } = Promise.withResolvers<void>();
    freePort(httpServer, ended, quiet);
    // `freePort` expects the call that Socket.IO makes.
    httpServer.close();
    const requests = finishRequests(httpServer);
    quiet.endUntil(requests, 2 * Math.max(DRAIN_MS, ...nodes.map(({ departure }) => departure.timeoutMs)));
    await Promise.all([
      requests,
      ...nodes.map(({ departure }) => departure.close(Promise.resolve(), requests)),
    ]);
    end();
  };
}

/** After `freePort`, waits until the HTTP server has no connections. Keep-alive connections end after their running request. */
async function finishRequests(httpServer: HttpServer | undefined): Promise<void> {
  if (!httpServer?._connections) {
    return;
  }
  const { keepAliveTimeout } = httpServer;
  const endKeepAlive = (_: IncomingMessage, response: ServerResponse) => (response.shouldKeepAlive = false);
  httpServer.prependListener("request", endKeepAlive);
  // Calling `closeIdleConnections` repeatedly would truncate responses that are still being written.
  httpServer.keepAliveTimeout = REQUEST_MS;
  const { promise, resolve } = Promise.withResolvers<void>();
  httpServer.on(EMPTIED, resolve).on("listening", resolve);
  await promise;
  httpServer.off(EMPTIED, resolve).off("listening", resolve).off("request", endKeepAlive);
  if (keepAliveTimeout !== REQUEST_MS) {
    // Otherwise another Socket.IO server has the original value.
    httpServer.keepAliveTimeout = keepAliveTimeout;
  }
}

/** Closes the adapters of these namespaces, and of any namespace that a handler opens in the meantime. */
async function closeAdapters(io: Server, namespaces: Set<Namespace>): Promise<void> {
  const closed = new Set<Namespace>();
  while (namespaces.size > 0) {
    await Promise.allSettled(Array.from(namespaces, ({ adapter }) => adapter.close()));
    namespaces.forEach((namespace) => closed.add(namespace));
    namespaces = new Set([...io._nsps.values()].filter((namespace) => !closed.has(namespace)));
  }
}

/** Frees the port of an HTTP server. Applications may exit on its `close` event, so that event is delayed until `end` resolves. */
function freePort(httpServer: HttpServer, end: Promise<void>, quiet: QuietConnections): void {
  const { closeIdleConnections, listening } = httpServer;
  let hasEnded = false;
  let isDelayed = false;
  wrap(httpServer, "emit", (emit) => (event: string, ...args: unknown[]) => {
    if (event !== "close" || hasEnded) {
      return emit(event, ...args);
    }
    // The event comes twice if the application has closed the HTTP server, too.
    isDelayed = true;
    emit(EMPTIED);
    return true;
  });
  void end.then(() => {
    hasEnded = true;
    if (isDelayed) {
      httpServer.emit("close");
    }
  });
  // Bun does not report its connections.
  const endIdle = httpServer._connections ? () => quiet.endIdle() : closeIdleConnections;
  if (listening) {
    // `close` calls it, also when another Socket.IO server closes the same HTTP server.
    httpServer.closeIdleConnections = endIdle;
    void end.then(() => (httpServer.closeIdleConnections = closeIdleConnections));
    closePort(httpServer, () => httpServer.close());
    // Socket.IO would get an error, because the server is closed already.
    wrapNextCall(httpServer, "close", () => (listener) => {
      endIdle?.call(httpServer);
      return listener ? httpServer.once("close", listener) : httpServer;
    });
  }
}
