// Finds the other servers of this process that accept on the port of an HTTP server. Fastify starts one for the second address of `localhost`.

import { subscribe, unsubscribe } from "node:diagnostics_channel";
import type { AddressInfo, Socket } from "node:net";
import type { HttpServer, NodeSocket } from "../internals/types";
import { hasSocketIo } from "../shutdown/closing";

/** Node.js publishes each accepted connection here, before it reads from it. */
const CHANNEL = "net.server.socket";

/** Calls `listener` once for each such server, before its first request. One with a Socket.IO server of its own is another application. */
export function onSibling(httpServer: HttpServer, listener: (sibling: HttpServer) => void): void {
  const found = new WeakSet<HttpServer>();
  // Kept, because a sibling still accepts while the first server closes.
  let port: number | undefined;
  const onConnection = (message: unknown): void => {
    const { socket } = message as { socket: Socket };
    const { server } = socket as NodeSocket;
    if (server && !found.has(server) && !hasSocketIo(server) && socket.localPort === port) {
      found.add(server);
      listener(server);
    }
  };
  const watch = (): void => {
    port = (httpServer.address() as Partial<AddressInfo> | null)?.port;
    unsubscribe(CHANNEL, onConnection);
    if (port) subscribe(CHANNEL, onConnection);
  };
  httpServer.on("listening", watch).on("close", watch);
  watch();
}
