// Ends the connections that would keep a closed HTTP server waiting although nothing happens on them: a WebSocket whose client has gone silent
// holds it for 30 s, and a connection without a request, such as a browser's preconnect, for ever.

import type { Server, Socket } from "node:net";
import { clearInterval, setInterval } from "./timers";

/** How long such a connection may be without progress, in milliseconds. */
const QUIET_MS = 2000;

export interface Engine {
  onWebSocket?(request: { socket?: Socket }, ...rest: unknown[]): unknown;
}

export class QuietConnections {
  private readonly open = new Set<Socket>();
  private readonly webSockets = new WeakSet<Socket>();

  watch(httpServer: Server, engine: Engine | undefined): void {
    const { open, webSockets } = this;
    function forget(this: Socket): void {
      open.delete(this);
    }
    const add = (socket: Socket): void => {
      open.add(socket);
      socket.on("close", forget);
    };
    // With TLS, the first socket also counts the bytes of the handshake.
    httpServer.on("connection", add).on("secureConnection", add);
    const onWebSocket = engine?.onWebSocket;
    if (onWebSocket) {
      engine.onWebSocket = (request, ...rest) => {
        if (request.socket) webSockets.add(request.socket);
        return onWebSocket.call(engine, request, ...rest);
      };
    }
  }

  /** Destroys quiet connections until `closed` settles. A client that is still reading its last messages is not quiet. */
  endUntil(closed: Promise<unknown>): void {
    const unsent = (): Map<Socket, number> => new Map(Array.from(this.open, (socket) => [socket, unsentBytes(socket)]));
    let before = unsent();
    const timer = setInterval(() => {
      for (const [socket, bytes] of before) {
        if (this.webSockets.has(socket) ? unsentBytes(socket) >= bytes : isUnused(socket)) socket.destroy();
      }
      before = unsent();
    }, QUIET_MS).unref();
    const stop = (): void => clearInterval(timer);
    closed.then(stop, stop);
  }
}

/** With `@socket.io/sticky`, another process has read the start of the request. */
function isUnused(socket: Socket): boolean {
  return socket.bytesRead === 0 && !socket.bytesWritten && !(socket as { _httpMessage?: unknown })._httpMessage;
}

/** The public `writableLength` stays the same until a whole write has finished. */
function unsentBytes(socket: Socket): number {
  return socket.writableLength + ((socket as { _handle?: { writeQueueSize?: number } })._handle?.writeQueueSize ?? 0);
}
