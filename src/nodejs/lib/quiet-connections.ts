// Ends the connections that would keep a closed HTTP server waiting although nothing happens on them: a WebSocket whose client has gone silent
// holds it for 30 s, and a connection without a request, such as a browser's preconnect, for ever.

import type { Server, Socket } from "node:net";
import { CONFIRM_MS } from "./hang-up";
import { clearInterval, setImmediate, setInterval, setTimeout } from "./timers";

/** How long such a connection may be without progress, in milliseconds. */
const QUIET_MS = 2000;
/** How long a keep-alive connection stays open for a request that a proxy has sent, or is about to send, in milliseconds. As in `hang_up.rs`. */
export const REQUEST_MS = 250;

export interface Engine {
  onWebSocket?(request: { socket?: Socket }, ...rest: unknown[]): unknown;
}

export class QuietConnections {
  private readonly open = new Set<Socket>();
  private readonly webSockets = new WeakSet<Socket>();
  /** The connections that were writing the rest of a response when the server closed. */
  private readonly downloads = new WeakSet<Socket>();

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

  /** Replaces `closeIdleConnections`, which resets the requests that are under way, and truncates the responses that are being written. */
  endIdle(): void {
    [...this.open].filter(isDownloading).forEach((socket) => this.downloads.add(socket));
    const idle = [...this.open].filter(isKeptAlive).map((socket) => ({ socket, bytesRead: socket.bytesRead }));
    const end = (): void => idle.forEach(({ socket, bytesRead }) => socket.bytesRead === bytesRead && socket.destroy());
    // After a stall, the timer comes before the reads.
    setTimeout(() => setImmediate(end), REQUEST_MS).unref();
  }

  /** Destroys quiet connections until `closed` settles. A client that is still reading its last messages is not quiet, and each has `CONFIRM_MS` for them. */
  endUntil(closed: Promise<unknown>): void {
    const unsent = (): Map<Socket, number> => new Map(Array.from(this.open, (socket) => [socket, unsentBytes(socket)]));
    let before = unsent();
    let elapsedMs = 0;
    const timer = setInterval(() => {
      elapsedMs += QUIET_MS;
      for (const [socket, bytes] of before) {
        const isOverdue = this.webSockets.has(socket) ? elapsedMs > CONFIRM_MS : this.downloads.has(socket) && isDownloading(socket);
        if (isOverdue ? unsentBytes(socket) >= bytes : isUnused(socket)) socket.destroy();
      }
      before = unsent();
    }, QUIET_MS).unref();
    const stop = (): void => clearInterval(timer);
    closed.then(stop, stop);
  }
}

/** Whether an HTTP/1 connection has written a response, and has no further one. */
function isKeptAlive(socket: Socket): boolean {
  const { parser, _httpMessage: response } = socket as { parser?: unknown; _httpMessage?: unknown };
  return Boolean(parser) && !response && socket.bytesWritten > 0;
}

function isDownloading(socket: Socket): boolean {
  return (socket as { _httpMessage?: { writableEnded?: boolean } })._httpMessage?.writableEnded === true;
}

/** With `@socket.io/sticky`, another process has read the start of the request. */
function isUnused(socket: Socket): boolean {
  return socket.bytesRead === 0 && !socket.bytesWritten && !(socket as { _httpMessage?: unknown })._httpMessage;
}

/** The public `writableLength` stays the same until a whole write has finished. */
function unsentBytes(socket: Socket): number {
  return socket.writableLength + ((socket as { _handle?: { writeQueueSize?: number } })._handle?.writeQueueSize ?? 0);
}
