// The interface through which replay reaches the adapter, Socket.IO and the engine. Only `adapter-host.ts` knows the adapter itself.

import type { BroadcastOptions } from "socket.io-adapter";
import type { NativeSession } from "../native";
import type { Packets, Received } from "../packets";
import type { Delivery } from "../writes/broadcasts";
import type { Client } from "../writes/internals";
import type { Connection } from "./dropped-writes";
import type { PingedConnection } from "./heartbeats";

/** The members of a Socket.IO socket that replay uses. Some are private in its types, and some are missing in older versions. */
export interface Socket {
  id: string;
  connected: boolean;
  recovered?: boolean;
  rooms: Set<unknown>;
  handshake: { auth?: { roomcast?: unknown } };
  acks: Map<number, unknown>;
  conn: Connection & PingedConnection & {
    readyState: string;
    writeBuffer: unknown[];
    off(event: string, listener: () => void): unknown;
  };
  client: Client;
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
  /** A socket of the namespace, including one that is still in a middleware. */
  socket(id: string): Socket | undefined;
  /** The field `roomcast` of the socket's `auth`, as the client has sent it. */
  handshake(socket: Socket): unknown;
  /** Opens a session in the engine; `undefined` if the namespace is not in the cluster. */
  openSession(id: string, handshake: string): NativeSession | undefined;
  /** Registers a request that the engine ends, and returns its id. */
  request(end: (missing: string[]) => void): number;
  /** Flushes the locally emitted messages to the engine. */
  flush(): void;
  /** Writes one packet to all selected sockets, as Socket.IO does. */
  broadcast(packet: Received, opts: BroadcastOptions): void;
  /** Begins a broadcast whose recipients get different packets. */
  deliver(opts: BroadcastOptions): Delivery<Socket>;
  warn(kind: string, text: string): void;
}
