// What replay needs from the adapter, from Socket.IO and from the engine.

import { Adapter, type BroadcastOptions } from "socket.io-adapter";
import type { RoomcastAdapter } from "../adapter";
import type { NativeSession } from "../native";
import type { Packets, Received } from "../packets";
import type { Connection } from "./dropped-writes";

/** The members of a Socket.IO socket that replay uses. Some are private in its types, and some are missing in older versions. */
export interface Socket {
  id: string;
  connected: boolean;
  recovered?: boolean;
  rooms: Set<unknown>;
  handshake: { auth?: { roomcast?: unknown } };
  acks: Map<number, unknown>;
  conn: Connection & {
    readyState: string;
    writeBuffer: unknown[];
    off(event: string, listener: () => void): unknown;
  };
  client: { writeToEngine(parts: unknown[], options: object): void };
  join(rooms: unknown[]): unknown;
  disconnect(close?: boolean): unknown;
  packet(packet: { type: number; data?: any }, options?: object): void;
  _onclose(...args: unknown[]): unknown;
  _anyOutgoingListeners?: unknown[];
  listenersAnyOutgoing?(): unknown[];
  notifyOutgoingListeners?(packet: { data: unknown[] }): void;
}

export interface Host {
  packets: Packets;
  /** Whether `keepMissed` is set. */
  isEnabled: boolean;
  /** Whether connection state recovery is on. Its clients take a string at the end of an event for their offset. */
  hasRecovery(): boolean;
  /** A socket of the namespace, also one in a middleware. */
  socket(id: string): Socket | undefined;
  /** The field `roomcast` of the socket's `auth`, as the client has sent it. */
  handshake(socket: Socket): unknown;
  /** Opens a session in the engine; `undefined` if the namespace is not in the cluster. */
  openSession(id: string, handshake: string): NativeSession | undefined;
  /** Registers a request that the engine ends, and returns its id. */
  request(end: (missing: string[]) => void): number;
  /** Hands the messages that were emitted here to the engine. */
  flush(): void;
  /** Writes one packet to all selected sockets, as Socket.IO does. */
  broadcast(packet: Received, opts: BroadcastOptions): void;
  /** Visits the selected sockets. */
  forEach(opts: BroadcastOptions, visit: (socket: Socket) => void): void;
  /** Encodes a packet once, and returns a function that writes it to a socket. */
  writer(packet: Received, flags: BroadcastOptions["flags"]): (socket: Socket) => void;
  warn(kind: string, text: string): void;
}

export function hostOf(adapter: RoomcastAdapter): Host {
  const { nsp, node, packets } = adapter;
  const isEnabled = node.options.keepMissed;
  const connecting = isEnabled && nsp.run && !nsp._preConnectSockets ? trackMiddlewares(adapter) : undefined;
  const handshakes = isEnabled && nsp.run ? keepHandshakes(adapter) : undefined;
  return {
    packets,
    isEnabled,
    hasRecovery: () => adapter.recovery !== undefined,
    socket: (id) => adapter.socket(id) ?? connecting?.get(id),
    handshake: (socket) => (handshakes?.has(socket) ? handshakes.get(socket) : socket.handshake.auth?.roomcast),
    openSession: (id, handshake) => (adapter.isClosed ? undefined : adapter.native?.session(id, handshake)),
    request: (end) => node.ask({ end }),
    flush: () => node.outgoing.flush(),
    broadcast: (packet, opts) => Adapter.prototype.broadcast.call(adapter, packet, opts),
    forEach: (opts, visit) => (adapter as any).apply(opts, visit),
    writer: (packet, flags) => {
      const options = { preEncoded: true, volatile: flags?.volatile, compress: flags?.compress };
      const parts = (adapter as any)._encode(packet, options);
      return (socket) => socket.client.writeToEngine(parts, options);
    },
    warn: (kind, text) => node.warnings.warn(kind, text),
  };
}

/** Keeps the field `roomcast` of each socket from before the middlewares, which may replace `auth` with a validated copy. */
function keepHandshakes({ nsp }: RoomcastAdapter): WeakMap<Socket, unknown> {
  const handshakes = new WeakMap<Socket, unknown>();
  const run = nsp.run.bind(nsp);
  nsp.run = (socket: Socket, done: (error?: Error) => void): void => {
    const handshake = socket.handshake.auth?.roomcast;
    if (handshake !== undefined) {
      handshakes.set(socket, handshake);
    }
    run(socket, done);
  };
  return handshakes;
}

/** Lists the sockets that are in a middleware. Older versions of Socket.IO have no such list, and do not tell the adapter of a rejection. */
function trackMiddlewares(adapter: RoomcastAdapter): Map<string, Socket> {
  const { nsp } = adapter;
  const connecting = new Map<string, Socket>();
  const run = nsp.run.bind(nsp);
  nsp.run = (socket: Socket, done: (error?: Error) => void): void => {
    const forget = (): boolean => connecting.delete(socket.id);
    connecting.set(socket.id, socket);
    socket.conn.once("close", forget);
    run(socket, (error?: Error) => {
      socket.conn.off("close", forget);
      done(error);
      // Socket.IO connects or rejects the socket in the next tick.
      process.nextTick(() => {
        forget();
        if (error) {
          adapter.replay.close(socket.id);
        }
      });
    });
  };
  return connecting;
}
