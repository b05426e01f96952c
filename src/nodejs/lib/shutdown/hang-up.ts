// Ends a session so that every client has its last messages, and reconnects. engine.io's own ways fail with two official clients: the Java client
// ignores a WebSocket close frame until its ping timeout, and python-socketio's client takes a close packet in a poll's response as final.

import { randomBytes } from "node:crypto";
import { noteOwnUpgrade } from "./foreign-connections";
import type { Connection, Transport, WebSocket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { inform } from "../log";
import { clearTimeout, setTimeout } from "../timers";

/** A message that is no Engine.IO packet. Clients treat it as a broken connection. */
export const NO_PACKET = "the server is closing";
/** How long a client may take to read its last messages and close its side, in milliseconds. `ws` has the same limit. */
const CLOSE_MS = 30_000;
/** How long a client may take to confirm its last messages, in milliseconds. `hang_up.rs` has the reason. Unlike there, a shorter drain timeout does not lower it. */
export const CONFIRM_MS = 5000;
/** The close packet at the end of a payload, and the packet that only ends a poll. */
const CLOSE = "\x1e1";
export const NOOP = "6";

const prepared = new WeakSet<Connection>();
/** The sessions that have lost messages. */
const broken = new WeakSet<Connection>();
/** The confirmations that each engine.io server waits for. */
const confirmations = new WeakMap<object, Set<Promise<void>>>();
/** The long-polling transports that each engine.io server has hung up, until they have closed. */
const closingPolls = new WeakMap<object, Set<Transport>>();
/** The clients that have not confirmed in time, since the last line in the log. */
let unconfirmed = 0;

/**
 * Closes a session after its queued messages, or at once with `discard`.
 *
 * @param hasLostMessages - whether messages for the client were dropped. Its WebSocket then ends without a confirmation.
 */
export function hangUp(session: Connection, discard?: boolean, { hasLostMessages = false } = {}): void {
  if (hasLostMessages) {
    broken.add(session);
  }
  prepareHangUp(session);
  session.close(discard);
}

/** Makes the session end like `hangUp`, whoever closes it. */
export function prepareHangUp(session: Connection): void {
  if (prepared.has(session)) {
    return;
  }
  prepared.add(session);
  const { transport } = session;
  if (transport?.name === "polling") {
    // A session that the application has closed gets no more events.
    if (session.readyState === "open") receiveWhileClosing(session);
    session.once("upgrade", () => omitCloseFrame(session));
    const { server = session } = session;
    const polls = closingPolls.get(server) ?? new Set();
    closingPolls.set(server, polls.add(transport));
    transport.once("close", () => polls.delete(transport));
    // JavaScript clients reconnect after a close packet, and report it as `transport close`. A `t` with letters identifies them,
    // and roomcast's own Python and Java clients, which also reconnect.
    if (session.protocol === 4 && !/[^\d.]/.test(String(session.request?._query?.t ?? ""))) {
      omitClosePacket(transport);
    }
  } else {
    omitCloseFrame(session);
  }
}

/** Whether this server ends the session so that its client reconnects. */
export function isHungUp(session: Connection): boolean {
  return prepared.has(session);
}

/** Resolves when the WebSockets that this engine.io server has hung up are confirmed or overdue. */
export async function awaitConfirmations(engine: object | undefined): Promise<void> {
  await Promise.all((engine && confirmations.get(engine)) ?? []);
}

/** Ends the transports that wait for a last poll. engine.io gives each 30 s on a timer that keeps the process running, also after its `close`. */
export function abandonPolls(engine: object | undefined): void {
  const polls = engine && closingPolls.get(engine);
  polls?.forEach((transport) => transport.shouldClose?.());
  polls?.clear();
}

/**
 * Ends the connection of a WebSocket without a close frame, when the pong for a last ping proves that its client has read all messages. If it ended
 * earlier and the client then wrote, a proxy would discard the rest. Where the library hides that connection, it sends `NO_PACKET`, at which the
 * client closes, and calls `close` for one that does not.
 *
 * @param transport - the WebSocket's transport, if it has one
 * @param packets - what that transport still has to send
 */
export function endWebSocket(
  webSocket: WebSocket,
  close: () => void,
  transport?: Transport,
  packets: unknown[] = [],
): Promise<void> {
  const socket = webSocket._socket;
  noteOwnUpgrade(socket);
  const canPing = socket?.end && webSocket.ping && webSocket.on && webSocket.once;
  let isOpen = true;
  const confirmed = awaitConfirmation((confirm) => {
    const onClose = (): void => {
      isOpen = false;
      confirm();
    };
    (transport ?? webSocket).once?.("close", onClose);
    afterWrites(transport, packets, () => {
      if (canPing) {
        const token = randomBytes(8);
        webSocket.on?.("pong", (data) => token.equals(data) && confirm());
        // The ping queues behind messages that are still being compressed. Closing only one direction keeps the system from discarding unsent data.
        webSocket.ping?.(token, false, () => void confirmed.then(() => socket.end?.()));
        return;
      }
      if (!sendNoPacket(webSocket)) {
        onClose();
      }
    });
  });
  if (!canPing) {
    return confirmed.then(() => void (isOpen && close()));
  }
  limitClosing(webSocket);
  return confirmed;
}

/** Ends a WebSocket at once, if possible without a close frame. */
function abortWebSocket(webSocket: WebSocket, close: () => void): void {
  if (webSocket.terminate) {
    webSocket.terminate();
  } else if (sendNoPacket(webSocket)) {
    close();
  }
}

/** Returns false if the WebSocket has closed, at which uWebSockets.js throws. */
function sendNoPacket(webSocket: WebSocket): boolean {
  try {
    webSocket.send(NO_PACKET);
    return true;
  } catch {
    return false;
  }
}

/** Resolves when `ask` calls its argument, or after `CONFIRM_MS`. */
function awaitConfirmation(ask: (confirm: () => void) => void): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => {
      countUnconfirmed();
      resolve();
    }, CONFIRM_MS);
    ask(() => {
      clearTimeout(timer);
      resolve();
    });
  });
}

/** One line for all clients of a batch. */
function countUnconfirmed(): void {
  if (unconfirmed++ === 0) {
    setTimeout(() => {
      inform(`closed ${unconfirmed} clients that have not confirmed their last messages`);
      unconfirmed = 0;
    }, 0);
  }
}

/** Calls `action` when a transport has written its batch, and then `packets`. Older versions of engine.io write one packet at a time. */
function afterWrites(transport: Transport | undefined, packets: unknown[], action: () => void): void {
  const sendPackets = (): void => {
    if (packets.length === 0) {
      return action();
    }
    transport?.once?.("drain", action);
    transport?.send?.(packets);
  };
  if (transport?.writable === false && transport.once) {
    transport.once("drain", sendPackets);
  } else {
    sendPackets();
  }
}

function limitClosing(webSocket: WebSocket): void {
  const timer = setTimeout(() => webSocket.terminate?.(), CLOSE_MS).unref();
  webSocket.once?.("close", () => clearTimeout(timer));
}

function omitCloseFrame(session: Connection): void {
  const { transport, server = session } = session;
  const webSocket = transport?.socket;
  if (transport?.name !== "websocket" || !webSocket) {
    return;
  }
  wrap(transport, "doClose", (doClose) => (onClosed) => {
    if (broken.has(session)) {
      // First, because uWebSockets.js reports the end synchronously, with another reason.
      onClosed?.();
      return abortWebSocket(webSocket, doClose);
    }
    // `io.close()` would discard the messages that wait for a lagging client.
    const rest = session.writeBuffer?.splice(0) ?? [];
    const pending = confirmations.get(server) ?? new Set();
    const confirmed = endWebSocket(webSocket, doClose, transport, rest);
    confirmations.set(server, pending.add(confirmed));
    void confirmed.then(() => pending.delete(confirmed));
    onClosed?.();
  });
}

/** A closing session waits for up to two polls. Meanwhile, engine.io would answer a POST with status 200 and drop its messages. */
function receiveWhileClosing(session: Connection): void {
  // Before engine.io's listener, which may begin the closing with a message that it has delivered.
  session.transport.prependListener("packet", ({ type, data }: { type: string; data?: unknown }) => {
    if (type === "message" && session.readyState === "closing") {
      session.emit("data", data);
      session.emit("message", data);
    }
  });
}

function omitClosePacket(transport: Transport): void {
  wrap(
    transport,
    "write",
    (write) => (payload, options) =>
      write(typeof payload === "string" ? withoutClosePacket(payload) : payload, options),
  );
}

/** A payload with messages stays readable. The client's next poll then fails, because its session is unknown. */
function withoutClosePacket(payload: string): string {
  if (payload === "1" || payload === NOOP + CLOSE) {
    return NO_PACKET;
  }
  return payload.endsWith(CLOSE) ? payload.slice(0, -CLOSE.length) : payload;
}
