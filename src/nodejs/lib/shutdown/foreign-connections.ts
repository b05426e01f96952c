// Ends the connections that another listener of an HTTP server has upgraded, such as those of hot reload, GraphQL subscriptions or Yjs. They
// never end by themselves, so a closed HTTP server would wait for them until the shutdown's deadline.

import type { Socket } from "node:net";
import type { NodeProcess, NodeSocket } from "../internals/types";
import { inform } from "../log";
import { clearInterval, setInterval } from "../timers";

/** How long the application has to close such a connection, and how long its client then has to close the other side, in milliseconds. */
const GRACE_MS = 500;

/** The upgraded connections of Socket.IO, which have their own way to end. */
const own = new WeakSet<object>();
/** The open connections of each HTTP server, since a Socket.IO server was attached to it. */
const known = new WeakMap<object, ReadonlySet<Socket>>();

export function noteOwnUpgrade(socket: object | null | undefined): void {
  if (socket) own.add(socket);
}

export function noteConnections(httpServer: object, open: ReadonlySet<Socket>): void {
  known.set(httpServer, known.get(httpServer) ?? open);
}

/** Ends the foreign connections of an HTTP server until `closed` settles. */
export function endForeignConnections(httpServer: object, closed: Promise<unknown>): void {
  const ending = new WeakSet<Socket>();
  const timer = setInterval(() => {
    const foreign = [...connectionsOf(httpServer)].filter(isForeign);
    const found = foreign.filter((socket) => !ending.has(socket));
    foreign.filter((socket) => ending.has(socket)).forEach((socket) => socket.destroy());
    // Unlike `destroy`, this sends what the application has written. Its next write fails, and it may have no listener for that.
    found.forEach((socket) => ending.add(socket.on("error", () => {}).end()));
    if (found.length > 0) {
      inform(`closed ${found.length} upgraded connections of other listeners on the HTTP server`);
    }
  }, GRACE_MS).unref();
  const stop = (): void => clearInterval(timer);
  closed.then(stop, stop);
}

/** Node.js releases the parser of a connection when it is upgraded. */
function isForeign(socket: Socket): boolean {
  return (socket as NodeSocket).parser === null && !own.has(socket) && !socket.destroyed;
}

/** Only the process lists the connections that were upgraded before Socket.IO was attached, as in an API route of Next.js. */
function connectionsOf(httpServer: object): Set<Socket> {
  const handles = ((process as NodeProcess)._getActiveHandles?.() ?? []) as Socket[];
  const earlier = handles.filter((handle) => (handle as NodeSocket).server === httpServer);
  return new Set([...(known.get(httpServer) ?? []), ...earlier]);
}
