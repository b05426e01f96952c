// The interface through which replay reaches the adapter, Socket.IO and the engine. Only `adapter-host.ts` knows the adapter itself.

import type { BroadcastOptions } from "socket.io-adapter";
import type { Socket } from "../internals/types";
import type { NativeSession } from "../native";
import type { Packets, Received } from "../packets";
import type { Delivery } from "../writes/broadcasts";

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
  /** Opens a session in the engine; `undefined` if the namespace is not in the cluster, and `null` if the page's protocol is unsupported. */
  openSession(id: string, handshake: string): NativeSession | null | undefined;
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
