// Keeps sockets that have gone out of all rooms. Socket.IO keeps the rooms of a client that leaves during a middleware until that has finished.
// Versions without `Socket._cleanup`, such as 4.4, keep them for ever, also after a refusal, and let a disconnected socket join further rooms.

import type { Connection, Namespace, Socket } from "./internals/types";
import { wrap } from "./internals/wrap";

/** The sockets of each connection that are in a middleware. */
const connecting = new WeakMap<Connection, Set<Socket>>();

export function preventGhosts(nsp: Namespace): void {
  wrap(nsp, "run", (run) => (socket, done) => {
    if (!socket.leaveAll) {
      return run(socket, done);
    }
    // A recovered socket shares its id with its successor, and Socket.IO's own cleanup stores its rooms for that one.
    const waiting = nsp._fns?.length && !socket.recovered ? connectingOn(socket.conn).add(socket) : undefined;
    run(socket, (error) => {
      waiting?.delete(socket);
      done(error);
      if (!socket._cleanup) {
        // Socket.IO connects or rejects the socket in the next tick.
        process.nextTick(() => (socket.connected ? banishAtDisconnect(socket) : banish(socket)));
      }
    });
  });
}

function connectingOn(conn: Connection): Set<Socket> {
  const known = connecting.get(conn);
  if (known) {
    return known;
  }
  const sockets = new Set<Socket>();
  connecting.set(conn, sockets);
  conn.once("close", () => sockets.forEach(banish));
  return sockets;
}

function banishAtDisconnect(socket: Socket): void {
  wrap(socket, "_onclose", (disconnect) => (...args) => {
    try {
      return disconnect(...args);
    } finally {
      banish(socket);
    }
  });
}

function banish(socket: Socket): void {
  socket.join = () => {};
  socket.leaveAll();
}
