// Tests whether a connection may get batches. A batch bypasses the methods and events through which applications observe packets. Anything
// unknown counts as an observer, which only costs speed.

import type { Packet } from "../writes/batch";
import type { Client, Connection, Stream } from "./types";

const OPEN = 1;
const PRE_ENCODED: Packet = { type: "message", options: { wsPreEncodedFrame: [] } };

/** The number of roomcast's own `flush` listeners on each engine.io server. */
const ownListeners = new WeakMap<object, number>();

export const isOriginalBroadcast = recognizer(".notifyOutgoingListeners(");
export const isOriginalApply = recognizer("this.computeExceptSids(");
export const isOriginalExcept = recognizer("this.rooms.get(");
const isOriginalWriteToEngine = recognizer("this.conn.write(");
const isOriginalWrite = recognizer("this.sendPacket(");
const isOriginalSendPacket = recognizer("this.packetsFn.push(");
const isOriginalFlush = recognizer("this.sentCallbackFn.push");
const isOriginalSend = recognizer("this._canSendPreEncodedFrame(");
const isOriginalSendFrame = recognizer("this._socket.write(");
export const isOriginalWebSocketSend = recognizer("this._sender.send(");

/** Declares that one more `flush` listener of an engine.io server accepts batches. */
export function allowFlushListener(engine: object): void {
  ownListeners.set(engine, (ownListeners.get(engine) ?? 0) + 1);
}

/** Whether the transport passes pre-encoded frames to its stream as they are. A WebSocket is never upgraded, so that lasts until it closes. */
export function takesFrames(conn: Connection): boolean {
  const { transport } = conn;
  return (
    transport._canSendPreEncodedFrame?.(PRE_ENCODED) === true &&
    transport.socket?._sender?._socket !== undefined &&
    transport.supportsBinary === true &&
    conn.protocol === 4 &&
    conn.readyState === "open" &&
    isWebSocketOpen(conn)
  );
}

/** The stream of a connection that takes frames, if it is idle, and `ws` would only pass them on. */
export function directStreamOf(conn: Connection): Stream | undefined {
  const { writable, socket } = conn.transport;
  const isIdle = writable && conn.writeBuffer.length === 0 && isWebSocketOpen(conn);
  return isIdle && isOriginalSendFrame(socket?._sender?.sendFrame) ? socket?._sender?._socket : undefined;
}

export function isWebSocketOpen({ transport }: Connection): boolean {
  return transport.socket?.readyState === OPEN;
}

/** The caller checks the listeners of `packetCreate`, some of which are its own. */
export function isObserved({ conn, writeToEngine }: Client): boolean {
  return (
    conn.listenerCount("flush") > 0 ||
    conn.server.listenerCount("flush") !== ownListeners.get(conn.server) ||
    !isOriginalWriteToEngine(writeToEngine) ||
    !isOriginalWrite(conn.write) ||
    !isOriginalSendPacket(conn.sendPacket) ||
    !isOriginalFlush(conn.flush) ||
    !isOriginalSend(conn.transport.send)
  );
}

/**
 * Recognizes a library's method by a piece of its source that survives minification. Instrumentation replaces methods on prototypes before
 * roomcast is loaded, and copies their names, so there is nothing else to compare with.
 */
function recognizer(source: string): (method: unknown) => boolean {
  const verdicts = new WeakMap<object, boolean>();
  let original: unknown = Symbol("none yet");
  const recognize = (method: unknown): boolean => {
    if (typeof method !== "function") {
      return false;
    }
    if (!verdicts.has(method)) {
      verdicts.set(method, Function.prototype.toString.call(method).includes(source));
    }
    original = verdicts.get(method) ? method : original;
    return method === original;
  };
  return (method) => method === original || recognize(method);
}
