// Tests whether a connection may get batches. A batch bypasses the methods and events through which applications observe packets. Anything
// unknown counts as an observer, which only costs speed.

import type { EventEmitter } from "node:events";
import type { Packet } from "../writes/batch";
import { sendFrameOf } from "../writes/deflate";
import { isChanged, recognizer } from "./recognize";
import type { Client, Connection, Stream } from "./types";

const OPEN = 1;
const PRE_ENCODED: Packet = { type: "message", options: { wsPreEncodedFrame: [] } };

/** Foreign code that has to see every packet. */
export interface Observer {
  /** As in "wraps conn.write". */
  action: string;
  code: unknown;
  /** Whether it is the code of a library that has changed, and not that of the application. */
  isChanged?: boolean;
}

/** roomcast's own `flush` listeners on each engine.io server. */
const ownListeners = new WeakMap<object, unknown[]>();

export const isOriginalBroadcast = recognizer("broadcast");
export const isOriginalApply = recognizer("apply");
export const isOriginalExcept = recognizer("computeExceptSids");
const isOriginalWriteToEngine = recognizer("writeToEngine");
const isOriginalWrite = recognizer("write");
const isOriginalSendPacket = recognizer("sendPacket");
const isOriginalFlush = recognizer("flush");
const isOriginalSend = recognizer("transportSend");
const isOriginalSendFrame = recognizer("sendFrame");
export const isOriginalWebSocketSend = recognizer("webSocketSend");

/** Adds a `flush` listener that accepts batches to an engine.io server. */
export function onFlush<P>(engine: EventEmitter, listener: (conn: Connection, packets: P[]) => void): void {
  ownListeners.set(engine, [...(ownListeners.get(engine) ?? []), listener]);
  engine.on("flush", listener);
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
  const sender = isIdle ? socket?._sender : undefined;
  return sender && !sender._bufferedBytes && isOriginalSendFrame(sendFrameOf(sender))
    ? sender._socket
    : undefined;
}

export function isWebSocketOpen({ transport }: Connection): boolean {
  return transport.socket?.readyState === OPEN;
}

/** The caller checks the listeners of `packetCreate`, some of which are its own. */
export function observerOf({ conn, writeToEngine }: Client): Observer | undefined {
  if (conn.listenerCount("flush") > 0) {
    return { action: 'listens to "flush" on socket.conn', code: conn.listeners("flush")[0] };
  }
  const own = ownListeners.get(conn.server);
  if (conn.server.listenerCount("flush") !== own?.length) {
    const code = conn.server.listeners("flush").find((listener) => !own?.includes(listener));
    return {
      action: code ? 'listens to "flush" on io.engine' : 'has removed the "flush" listeners of io.engine',
      code,
    };
  }
  return (
    wrapperOf("socket.client.writeToEngine", writeToEngine, isOriginalWriteToEngine(writeToEngine)) ??
    wrapperOf("socket.conn.write", conn.write, isOriginalWrite(conn.write)) ??
    wrapperOf("socket.conn.sendPacket", conn.sendPacket, isOriginalSendPacket(conn.sendPacket)) ??
    wrapperOf("socket.conn.flush", conn.flush, isOriginalFlush(conn.flush)) ??
    wrapperOf("socket.conn.transport.send", conn.transport.send, isOriginalSend(conn.transport.send))
  );
}

export function wrapperOf(name: string, code: unknown, isOriginal: boolean): Observer | undefined {
  return isOriginal ? undefined : { action: `wraps ${name}`, code, isChanged: isChanged(code) };
}
