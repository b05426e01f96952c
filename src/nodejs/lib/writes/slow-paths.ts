// Finds out why a busy room is not batched, and tells the engine, which logs each reason once and shows it in the status.

import { type Observer, isWebSocketOpen, observerOf, takesFrames } from "../internals/batching";
import { isBundled } from "../internals/classes";
import type { Socket } from "../internals/types";
import { SLOW_SHARE } from "./activity";
import type { Message } from "./batch";
import type { Outlet } from "./outlet";

/** A client that still polls after this long has not upgraded: engine.io gives an upgrade 10 s. */
const UPGRADE_MS = 30_000;
/** Most deployments have a few clients that poll or are old, and one of them can be a quarter of a small room. */
const MANY_CLIENTS = 5;
const MAX_NAME_LENGTH = 60;

interface Limitation {
  reason: string;
  remedy: string;
}

type Cause = Limitation | Observer;

const POLLING: Limitation = {
  reason: "many clients stay on long-polling",
  remedy: "allow WebSockets in the proxies, and in the option transports of servers and clients",
};
const OLD_CLIENTS: Limitation = {
  reason: "many clients use Socket.IO 2 or base64",
  remedy: "update the clients, and remove their option forceBase64",
};
const NO_FRAMES: Limitation = {
  reason: "the WebSocket transport takes no pre-encoded frames",
  remedy: "use Socket.IO 4.6 or newer, with its default wsEngine",
};
const COMPRESSED: Limitation = {
  reason: "perMessageDeflate compresses their messages for each client",
  remedy: "raise its threshold, or emit with compress(false)",
};
const RELAYED: Limitation = {
  reason: "a framework accepts the WebSockets, so other servers forward their messages one by one",
  remedy: "use sticky sessions, or clients with only the WebSocket transport",
};
const CHANGED: Limitation = {
  reason: "roomcast does not recognize the code of a library",
  remedy: "update roomcast, or install the version that its earlier warning names",
};

export class SlowPaths {
  constructor(private readonly report: (reason: string, remedy: string) => void) {}

  /** Reports the causes that keep a message from the batches of many members of a room. */
  explain(members: [Socket, Outlet][], message: Message): void {
    const counts = new Map<string, number>();
    const many = Math.ceil(members.length * SLOW_SHARE);
    for (const [socket, outlet] of members) {
      const cause = causeOf(socket, outlet, message);
      if (cause) {
        const key = "reason" in cause ? cause.reason : cause.action;
        counts.set(key, (counts.get(key) ?? 0) + 1);
        const isClientCause = cause === POLLING || cause === OLD_CLIENTS;
        if (counts.get(key) === (isClientCause ? Math.max(many, MANY_CLIENTS) : many)) {
          this.blame(cause);
        }
      }
    }
  }

  blame(cause: Cause): void {
    if ("reason" in cause) {
      return this.report(cause.reason, cause.remedy);
    }
    if (cause.isChanged) {
      return this.report(CHANGED.reason, CHANGED.remedy);
    }
    const { action, code } = cause;
    if (typeof code !== "function") {
      return this.report(
        `the application ${action}`,
        "remove only your own listeners, and replace no methods",
      );
    }
    const name = typeof code.name === "string" ? code.name.slice(0, MAX_NAME_LENGTH) : "";
    const subject = name ? `the function "${name}"` : "an anonymous function";
    if (action.startsWith("wraps") && isBundled()) {
      return this.report(
        `${subject} ${action}, or the bundled Socket.IO has changed that method`,
        "remove the wrapper if there is one, and otherwise mark socket.io as external",
      );
    }
    const remedy =
      "remove it; socket.onAnyOutgoing() observes messages and except() filters recipients, both with batches";
    this.report(`${subject} ${action}`, remedy);
  }
}

/** Returns nothing for ordinary cases, such as a connection that is about to upgrade or to close. */
function causeOf({ client, conn, handshake }: Socket, outlet: Outlet, message: Message): Cause | undefined {
  if (conn.transport.name === "polling") {
    return Date.now() - handshake.issued > UPGRADE_MS ? POLLING : undefined;
  }
  if (conn.readyState !== "open" || !isWebSocketOpen(conn)) {
    return undefined;
  }
  if (conn.protocol !== 4 || !conn.transport.supportsBinary) {
    return OLD_CLIENTS;
  }
  outlet.prepare();
  if (!takesFrames(conn)) {
    return NO_FRAMES;
  }
  const limitation = outlet.isRelayed
    ? RELAYED
    : message.isCompressedFrom(outlet.threshold)
      ? COMPRESSED
      : undefined;
  return outlet.packetObserver() ?? observerOf(client) ?? limitation;
}
