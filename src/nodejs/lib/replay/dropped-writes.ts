// uWebSockets.js drops messages while a socket's buffer is above `maxBackpressure`, and engine.io ignores that. A later message would move the
// page's cursor past the dropped ones. So after the first drop nothing more is written, and the page reconnects and gets a replay.

import { hangUp } from "../shutdown/hang-up";
import type { Connection } from "../internals/types";
import { setImmediate } from "../timers";

/** The result of `send` in uWebSockets.js for a dropped message. */
const DROPPED = 2;

const guarded = new WeakSet<Connection>();

/** Closes the connection when its WebSocket drops a message, also after an upgrade from long-polling. */
export function closeOnDrop(conn: Connection, onDrop: () => void): void {
  if (guarded.has(conn)) {
    return;
  }
  guarded.add(conn);
  const guard = (): void => {
    const { socket } = conn.transport;
    if (!socket?.getBufferedAmount) {
      return;
    }
    const send = socket.send.bind(socket);
    socket.send = (...args) => {
      const status = send(...args);
      if (status === DROPPED) {
        socket.send = () => DROPPED;
        onDrop();
        // Not during the write: the `disconnect` handlers would run inside a broadcast.
        setImmediate(() => hangUp(conn, true, { hasLostMessages: true }));
      }
      return status;
    };
  };
  guard();
  conn.once("upgrade", guard);
}
