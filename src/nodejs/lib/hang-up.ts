// Ends a session so that every client reconnects. engine.io's own ways fail with two official clients: the Java client ignores a WebSocket
// close frame until its ping timeout, and python-socketio's client takes a close packet in a poll's response as final.

import { clearTimeout, setTimeout } from "./timers";

/** A message that is no Engine.IO packet. Clients treat it as a broken connection. */
export const NO_PACKET = "the server is closing";
/** How long a client may take to read its last messages and close its side, in milliseconds. `ws` has the same limit. */
const CLOSE_MS = 30_000;
/** The close packet at the end of a payload, and the packet that only ends a poll. */
const CLOSE = "\x1e1";
const NOOP = "6";

/** A WebSocket of `ws`, or of another library with a part of its interface. */
export interface ServerWebSocket {
  /** The TCP or TLS connection. */
  _socket?: { end?(): unknown } | null;
  send(data: string): unknown;
  ping?(data: undefined, mask: boolean, onWritten: () => void): unknown;
  once?(event: "close", listener: () => void): unknown;
  terminate?(): unknown;
}

interface Transport {
  name?: string;
  writable?: boolean;
  socket?: object;
  once?(event: "drain", listener: () => void): unknown;
  doClose?(onClosed?: () => void): void;
  write?(payload: unknown, options: unknown): void;
}

/** A session of engine.io. */
export interface Session {
  protocol?: number;
  request?: { _query?: { t?: unknown } };
  transport?: Transport;
  once(event: "upgrade", listener: () => void): unknown;
  close(discard?: boolean): unknown;
}

const prepared = new WeakSet<Session>();

/** Closes a session after its queued messages, or at once with `discard`. */
export function hangUp(session: Session, discard?: boolean): void {
  prepareHangUp(session);
  session.close(discard);
}

/** Makes the session end like `hangUp`, whoever closes it. */
export function prepareHangUp(session: Session): void {
  if (prepared.has(session)) {
    return;
  }
  prepared.add(session);
  const { transport } = session;
  if (transport?.name === "polling") {
    session.once("upgrade", () => session.transport && omitCloseFrame(session.transport));
    // JavaScript clients reconnect after a close packet, and report it as `transport close`. A `t` with letters identifies them,
    // and roomcast's own Python and Java clients, which also reconnect.
    if (session.protocol === 4 && !/[^\d.]/.test(String(session.request?._query?.t ?? ""))) {
      omitClosePacket(transport);
    }
  } else if (transport) {
    omitCloseFrame(transport);
  }
}

/**
 * Ends the connection of a WebSocket after its queued messages, without a close frame. Where the library hides that connection, it sends
 * `NO_PACKET` and calls `close` instead.
 */
export function endWebSocket(webSocket: ServerWebSocket, close: () => void): void {
  const socket = webSocket._socket;
  if (!socket?.end || !webSocket.ping || !webSocket.once) {
    try {
      webSocket.send(NO_PACKET);
    } catch {
      // uWebSockets.js throws if the WebSocket has closed.
    }
    return close();
  }
  // The ping queues behind messages that are still being compressed. Closing only one direction keeps the system from discarding unsent data.
  webSocket.ping(undefined, false, () => socket.end?.());
  limitClosing(webSocket);
}

function limitClosing(webSocket: ServerWebSocket): void {
  const timer = setTimeout(() => webSocket.terminate?.(), CLOSE_MS).unref();
  webSocket.once?.("close", () => clearTimeout(timer));
}

function omitCloseFrame(transport: Transport): void {
  const webSocket = transport.socket as ServerWebSocket | undefined;
  const doClose = transport.doClose?.bind(transport);
  if (transport.name !== "websocket" || !webSocket || !doClose) {
    return;
  }
  transport.doClose = (onClosed) => {
    const end = (): void => endWebSocket(webSocket, doClose);
    if (webSocket._socket && transport.writable === false && transport.once) {
      // Older versions of engine.io pass a batch to the WebSocket one packet at a time.
      transport.once("drain", end);
      limitClosing(webSocket);
    } else {
      end();
    }
    onClosed?.();
  };
}

function omitClosePacket(transport: Transport): void {
  const write = transport.write?.bind(transport);
  if (write) {
    transport.write = (payload, options) => write(typeof payload === "string" ? withoutClosePacket(payload) : payload, options);
  }
}

/** A payload with messages stays readable. The client's next poll then fails, because its session is unknown. */
function withoutClosePacket(payload: string): string {
  if (payload === "1" || payload === NOOP + CLOSE) {
    return NO_PACKET;
  }
  return payload.endsWith(CLOSE) ? payload.slice(0, -CLOSE.length) : payload;
}
