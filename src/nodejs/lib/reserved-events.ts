// Keeps applications from emitting roomcast's own events. A client takes those for the server's protocol, so an application that relays events
// under their own names would let one client steer the others.
//
// Such an emit is dropped with a warning. An exception would let any client end the process of that application: Socket.IO throws for its own
// reserved names too, but its parser never accepts those from a client.

import type { Namespace, Socket } from "./internals/types";
import { wrap } from "./internals/wrap";
import { nextTick } from "./timers";
import { Warnings } from "./warnings";

/** The engine has the same rule, in `quic/wire/events.rs`. */
const OWN_PREFIX = "~rc";
const REASON = `event names that begin with "${OWN_PREFIX}" are reserved for roomcast`;

type Emit = (this: Socket, event: unknown, ...args: unknown[]) => boolean;

const warnings = new Warnings();

export function isOwnEvent(event: unknown): event is `~rc${string}` {
  return typeof event === "string" && event.startsWith(OWN_PREFIX);
}

/** Returns whether an emit has to be dropped, and then warns. */
export function dropsEvent(event: unknown): boolean {
  const isReserved = isOwnEvent(event);
  if (isReserved) {
    warnings.warn("reserved", `dropped the event ${JSON.stringify(event.slice(0, 80))}: ${REASON}`);
  }
  return isReserved;
}

/** Guards the sockets of a namespace from their first middleware on. */
export function guardSockets(nsp: Namespace): void {
  wrap(nsp, "run", (run) => (socket, done) => {
    guardSocket(socket);
    run(socket, done);
  });
}

/** `socket.emit` bypasses the adapter. Call it before the application has the socket. */
export function guardSocket(socket: Socket): void {
  // All sockets share one function, so a client costs no closure.
  const own: Emit | undefined = Object.getOwnPropertyDescriptor(socket, "emit")?.value;
  if (own !== sharedEmit) {
    Object.defineProperty(socket, "emit", {
      value: own ? guarded(own) : sharedEmit,
      writable: true,
      configurable: true,
    });
  }
}

function guarded(own?: Emit): Emit {
  return function (event, ...args) {
    if (!dropsEvent(event)) {
      // Looked up on each call, because instrumentation may replace the prototype method.
      return (own ?? Object.getPrototypeOf(this).emit).call(this, event, ...args);
    }
    const ack = args.at(-1);
    // As for an event that its client ignores, only a callback with a timeout is called.
    if (typeof ack === "function" && this.flags?.timeout !== undefined) {
      nextTick(() => ack.call(this, new Error(REASON)));
    }
    // They would apply to the next emit.
    this.flags = {};
    return true;
  };
}

const sharedEmit = guarded();
