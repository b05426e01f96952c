// Tells the owner of a session whether a forwarding server may have ended it, as in a deploy. The client then reconnects.
//
// Membership cannot tell that: a server may stop forwarding before it announces its shutdown, or without doing so.

import type { Connection, Transport } from "../internals/types";
import { PipeSocket } from "./pipes";

/** The close codes of a client that leaves: normal closure, going away, and a close frame without a code (RFC 6455, section 7.4.1). */
export const GOODBYES = [1000, 1001, 1005];

/** The sessions that depend on a forwarding server. With long-polling, its shutdown looks like the client's departure. */
const dependent = new WeakSet<Connection>();
/** The sessions whose forwarding server has announced their end. */
const hungUp = new WeakSet<Connection>();

/** Whether a forwarding server may have caused the end of this session. */
export function isInterruptedByForwarder(session: Connection): boolean {
  return dependent.has(session) || hungUp.has(session);
}

/** Whether the forwarding server has announced the end of this session's WebSocket. */
export function isHungUpByForwarder(session: Connection): boolean {
  return hungUp.has(session);
}

/** Notes that another server has forwarded a request of this session. */
export function noteForwarded(session: Connection): void {
  if (session.transport?.name !== "polling" || dependent.has(session)) {
    return;
  }
  dependent.add(session);
  session.once("upgrade", ({ socket }: Transport) => {
    if (socket?._socket instanceof PipeSocket) {
      // Before engine.io's listener, which ends the session.
      socket.prependListener?.("close", (code) => GOODBYES.includes(code) && dependent.delete(session));
    } else {
      dependent.delete(session);
    }
  });
}

/** Notes that the forwarding server is about to end the WebSocket of this session, possibly with a close frame. */
export function noteHangUp(session: Connection): void {
  hungUp.add(session);
}
