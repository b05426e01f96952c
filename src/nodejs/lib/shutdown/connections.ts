// Lists the connections of a Socket.IO server, and holds or refuses new ones while it starts, drains or is displaced. Open sessions are still served.

import cluster from "node:cluster";
import type { Http2ServerRequest } from "node:http2";
import { NO_PACKET } from "./hang-up";
import type { Connection, Engine, Server } from "../internals/types";
import { wrap } from "../internals/wrap";
import { attractClients, repelClients } from "./sticky";
import { performance, sleep } from "../timers";

/** The start of a new server. */
export interface Start {
  isOver(): boolean;
  /** Lets a handshake wait for the end, and resolves with whether it may go on. */
  admit(): Promise<boolean>;
}

/** The values of `allowRequest` that refuse all clients, and the engines that apply them to accepted WebSockets. */
const refusals = new WeakSet<object>();
const guarded = new WeakSet<object>();
/** The start of each engine of a new server. */
const starts = new WeakMap<object, Start>();
/** The WebSocket close code "try again later". */
const TRY_AGAIN = 1013;
/** The `readyState` of an open WebSocket. */
const OPEN = 1;
const CLOSING = "the server is closing";
const STARTING = "the server is not ready";
/** The longest wait for long-polling clients to fetch the end of their session, and how often it is checked, in milliseconds. */
const LAST_POLL_MS = 1000;
const CHECK_MS = 10;

/** Makes a Socket.IO server refuse new clients, until its HTTP server listens again or the returned function is called. */
export function refuseClients(io: object): () => void {
  const { engine, httpServer } = io as Server & { engine: Engine };
  const { allowRequest } = engine.opts;
  const restore = (): void => {
    engine.opts.allowRequest = allowRequest;
    if (!refusals.has(allowRequest)) {
      attractClients(engine);
    }
  };
  if (!refusals.has(allowRequest)) {
    httpServer?.prependOnceListener("listening", restore);
  }
  const refuse = (req: any, callback: unknown): unknown => refuseRequest(engine, CLOSING, req, callback);
  engine.opts.allowRequest = refuse;
  refusals.add(refuse);
  guardWebSockets(engine);
  repelClients(engine);
  return () => {
    // Otherwise a later call refuses clients for its own reason.
    if (engine.opts.allowRequest === refuse) {
      restore();
    }
  };
}

/** Makes the handshakes of an engine.io server wait for the start of a new server, or fail. */
export function holdWhileStarting(engine: Engine, start: Start): void {
  const { allowRequest } = engine.opts;
  const allow = (req: any, callback: any): unknown => {
    if (allowRequest) {
      return allowRequest(req, callback);
    }
    return typeof callback === "function" ? callback(null, true) : Promise.resolve();
  };
  engine.opts.allowRequest = (req: any, callback: any): unknown => {
    if (start.isOver()) {
      return allow(req, callback);
    }
    if (typeof callback === "function" && !engine.onWebSocket) {
      // A request of uWebSockets.js is valid only until its handler returns.
      return refuseRequest(engine, STARTING, req, callback);
    }
    if (typeof callback === "function" && !req.res) {
      // Without a listener, an error would end the process.
      req.socket.on("error", () => {});
    }
    return awaitStart(engine, start).then((isAdmitted) => {
      if (!req.socket?.destroyed) {
        return isAdmitted ? allow(req, callback) : refuseRequest(engine, STARTING, req, callback);
      }
    });
  };
  starts.set(engine, start);
  guardWebSockets(engine);
}

/** Resolves with whether a handshake may go on. The server may have begun to close meanwhile. */
async function awaitStart(engine: Engine, start: Start): Promise<boolean> {
  return (await start.admit()) && !refusals.has(engine.opts.allowRequest);
}

/** An `allowRequest` that refuses. */
function refuseRequest(engine: Engine, reason: string, req: any, callback: unknown): unknown {
  if (typeof callback !== "function") {
    // `@socket.io/bun-engine` also calls this for the requests of open sessions, and awaits a promise.
    return new URL(req.url).searchParams.has("sid") ? Promise.resolve() : Promise.reject(reason);
  }
  if (!engine.onWebSocket) {
    // On uWebSockets.js.
    return callback(reason, false);
  }
  // On status 503, load balancers retry on another server. engine.io would respond with 403, and the client would wait.
  const { res, socket } = req;
  if (!res) {
    // Without a listener, an error would end the process.
    socket.on("error", () => {});
    socket.end("HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", () =>
      socket.destroy(),
    );
  } else if (!res.headersSent) {
    res.shouldKeepAlive = false;
    res.writeHead(503).end(reason);
    // With HTTP/2, a browser would send each retry over the same session, and so to this server. Its running requests still finish.
    (req as Partial<Http2ServerRequest>).stream?.session?.close();
  }
  // As engine.io does.
  engine.emit("connection_error", { req, code: 4, message: "Forbidden", context: { message: reason } });
}

/**
 * In a worker, waits until the closed sessions have ended, but not beyond `latest` on the clock of `performance`. A long-polling client that is between
 * two polls is about to send another. If the primary of `node:cluster` passes that connection on just as the last worker closes the port, it neither
 * serves nor closes it, and the client notices only at its ping timeout.
 */
export async function awaitLastPolls(engine: any, latest: number): Promise<void> {
  const end = Math.min(performance.now() + LAST_POLL_MS, latest);
  const isPolling = ({ transport }: Connection): boolean => transport?.name === "polling";
  while (cluster.isWorker && performance.now() < end && clientsOf(engine).some(isPolling)) {
    await sleep(CHECK_MS);
  }
}

/** A framework that accepts WebSockets itself passes them to `onWebSocket`, which does not ask `allowRequest`. */
function guardWebSockets(engine: Engine): void {
  if (guarded.has(engine)) {
    return;
  }
  guarded.add(engine);
  wrap(engine, "onWebSocket", (accept) => (req, socket, webSocket) => {
    const isRefusing = refusals.has(engine.opts.allowRequest);
    const start = starts.get(engine);
    if (req._query?.sid || (!isRefusing && (!start || start.isOver()))) {
      return accept(req, socket, webSocket);
    }
    webSocket.on("error", () => {});
    const refuse = (): void => {
      // The official client ignores a close before the handshake until its timeout, but retries at once after a message that is no packet.
      webSocket.send(NO_PACKET);
      webSocket.close(TRY_AGAIN);
    };
    if (isRefusing || !start) {
      return refuse();
    }
    void awaitStart(engine, start).then((isAdmitted) => {
      if (webSocket.readyState === OPEN) {
        return isAdmitted ? accept(req, socket, webSocket) : refuse();
      }
    });
  });
}

/** The clients of an engine.io server. `@socket.io/bun-engine` keeps them in a map. */
export function clientsOf(engine: object): Connection[] {
  const { clients } = engine as Engine;
  return clients instanceof Map ? [...clients.values()] : Object.values(clients);
}
