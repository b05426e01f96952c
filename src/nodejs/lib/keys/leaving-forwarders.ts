// Gives a keyed session the reason `forced close` if it ends because a server that forwards it shuts down. To the holder, that would otherwise
// look like the client's own departure.

import type { IncomingMessage } from "node:http";
import { GOODBYES, isHungUpByForwarder } from "../forwarding/interruptions";
import { PipeSocket } from "../forwarding/pipes";
import type { Connection as Session } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeKeys } from "../native";

/** The reasons of engine.io for a connection that has ended or gone silent. */
const LOST = ["transport close", "transport error", "ping timeout"];

export class LeavingForwarders {
  /** The servers that have forwarded the last poll, POST and WebSocket of each session. */
  private readonly forwarders = new WeakMap<Session, Map<string | undefined, number>>();

  constructor(private readonly native: Pick<NativeKeys, "isLeaving">) {}

  /** Call it for each session of a key. */
  add(session: Session, handshake: IncomingMessage): void {
    const forwarders = new Map<string | undefined, number>();
    this.forwarders.set(session, forwarders);
    const isForced = (): boolean => forwarders.values().some((it) => this.native.isLeaving(it));
    const watchWebSocket = (): void => {
      const { socket } = session.transport;
      // From now on, only the server that forwards the WebSocket matters.
      ["GET", "POST"].forEach((method) => forwarders.delete(method));
      if (!(socket?._socket instanceof PipeSocket)) forwarders.clear();
      socket?.prependListener?.("close", (code) => {
        if (GOODBYES.includes(code) && !isHungUpByForwarder(session)) forwarders.clear();
      });
    };
    wrap(
      session,
      "onClose",
      (onClose) =>
        (reason, ...rest) =>
          LOST.includes(reason) && isForced() ? onClose("forced close") : onClose(reason, ...rest),
    );
    // engine.io has bound the original method to the first transport.
    const first = session.transport;
    first.prependOnceListener("close", () => {
      if (session.transport === first && isForced()) session.onClose("forced close");
    });
    this.note(session, handshake);
    if (first.name === "websocket") {
      watchWebSocket();
    } else {
      session.once("upgrade", watchWebSocket);
    }
  }

  /** Notes the server that has forwarded a request of a session, if any has. */
  note(session: Session, { socket, method, headers }: IncomingMessage): void {
    const forwarders = this.forwarders.get(session);
    const forwarder = forwarders && socket instanceof PipeSocket ? socket.forwarder() : null;
    if (forwarder !== null) {
      forwarders?.set(headers.upgrade === undefined ? method : "websocket", forwarder);
    }
  }
}
