// Ends the connections that would keep a closed HTTP server waiting although nothing happens on them: a WebSocket whose client has gone silent
// holds it for 30 s, and a connection without a request, such as a browser's preconnect or an HTTP/2 session, for ever.

import type { Server, Socket } from "node:net";
import { noteConnections } from "./foreign-connections";
import { CONFIRM_MS } from "./hang-up";
import { Http2Sessions } from "./http2-sessions";
import { recognizes } from "../internals/recognize";
import type { Engine, NodeSocket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { inform } from "../log";
import { clearInterval, setImmediate, setInterval, setTimeout } from "../timers";

/** How long such a connection may be without progress, in milliseconds. */
const QUIET_MS = 2000;
/** How long a keep-alive connection stays open for a request that a proxy has sent, or is about to send, in milliseconds. As in `hang_up.rs`. */
export const REQUEST_MS = 250;

/** The state of a connection at one check. */
interface Check {
  sentBytes: number;
  /** Whether data waits for the kernel, or may wait for the flow control of HTTP/2. */
  isWriting: boolean;
  /** The time since waiting data has last moved, or since the first check. */
  quietMs: number;
}

export class QuietConnections {
  private readonly open = new Set<Socket>();
  private readonly webSockets = new WeakSet<Socket>();
  /** The connections that were writing the rest of a response when the server closed. */
  private readonly downloads = new WeakSet<Socket>();
  private readonly http2 = new Http2Sessions();

  watch(httpServer: Server, engine: Engine | undefined): void {
    const { open, webSockets } = this;
    function forget(this: Socket): void {
      open.delete(this);
    }
    const add = (socket: Socket): void => {
      open.add(socket);
      socket.on("close", forget);
    };
    // In Next.js and Nuxt, Socket.IO is attached during the first connection.
    connectionsOf(httpServer).forEach(add);
    // With TLS, the first socket also counts the bytes of the handshake.
    httpServer.on("connection", add).on("secureConnection", add);
    noteConnections(httpServer, open);
    this.http2.watch(httpServer);
    if (engine) {
      wrap(engine, "onWebSocket", (accept) => (request, ...rest) => {
        if (request.socket) webSockets.add(request.socket);
        return accept(request, ...rest);
      });
    }
  }

  /** Replaces `closeIdleConnections`, which resets the requests that are under way, and truncates the responses that are being written. */
  endIdle(): void {
    [...this.open].filter(isDownloading).forEach((socket) => this.downloads.add(socket));
    const idle = [...this.open]
      .filter(isKeptAlive)
      .map((socket) => ({ socket, bytesRead: socket.bytesRead }));
    const end = (): void =>
      idle.forEach(({ socket, bytesRead }) => socket.bytesRead === bytesRead && socket.destroy());
    // After a stall, the timer comes before the reads.
    setTimeout(() => setImmediate(end), REQUEST_MS).unref();
  }

  /**
   * Destroys quiet connections until `closed` settles. A client that is still reading its last messages is not quiet, and each has `CONFIRM_MS` for them.
   *
   * @param stallMs - how long a download may be without progress. The kernel takes more only when a third of its buffer is free, which can be a megabyte.
   */
  endUntil(closed: Promise<unknown>, stallMs: number): void {
    this.http2.closeUntil(closed, REQUEST_MS);
    const checks = new WeakMap(Array.from(this.open, (socket) => [socket, this.check(socket, undefined)]));
    // A single check without progress can be due to a stall of this process.
    const limitMs = Math.max(stallMs, 2 * QUIET_MS);
    let elapsedMs = 0;
    const timer = setInterval(() => {
      elapsedMs += QUIET_MS;
      for (const socket of this.open) {
        const current = this.check(socket, checks.get(socket));
        checks.set(socket, current);
        if (current.quietMs === 0) {
          continue;
        }
        const activity = this.http2.activityOf(socket);
        const isDownload = activity === "sending" || (this.downloads.has(socket) && isDownloading(socket));
        if (this.webSockets.has(socket) ? elapsedMs > CONFIRM_MS : isUnused(socket)) {
          socket.destroy();
        } else if (activity === "idle" && current.quietMs > CONFIRM_MS) {
          // After GOAWAY, Node.js waits without a limit for the client to close its side.
          socket.destroy();
        } else if (current.quietMs >= limitMs && isDownload) {
          inform("closed an HTTP connection whose client has stopped reading its response");
          socket.destroy();
        }
      }
    }, QUIET_MS).unref();
    const stop = (): void => clearInterval(timer);
    closed.then(stop, stop);
  }

  private check(socket: Socket, previous: Check | undefined): Check {
    const sentBytes = countSent(socket);
    const activity = this.http2.activityOf(socket) ?? "idle";
    const isQuiet =
      previous && activity !== "serving" && !(previous.isWriting && sentBytes > previous.sentBytes);
    return {
      sentBytes,
      isWriting: socket.writableLength > 0 || activity !== "idle",
      quietMs: isQuiet ? previous.quietMs + QUIET_MS : 0,
    };
  }
}

/** Whether an HTTP/1 connection has written a response, and has no further one. */
function isKeptAlive(socket: Socket): boolean {
  const { parser, _httpMessage: response } = socket as NodeSocket;
  return Boolean(parser) && !response && socket.bytesWritten > 0;
}

function isDownloading(socket: Socket): boolean {
  return (socket as NodeSocket)._httpMessage?.writableEnded === true;
}

/** With `@socket.io/sticky`, another process has read the start of the request. */
function isUnused(socket: Socket): boolean {
  return socket.bytesRead === 0 && !socket.bytesWritten && !(socket as NodeSocket)._httpMessage;
}

/** The bytes that the kernel has taken. The public counters, and those of the TLS layer, stay the same until a whole write has finished. */
function countSent(socket: Socket): number {
  const handle = (socket as NodeSocket)._handle;
  const { bytesWritten = 0, writeQueueSize = 0 } = handle?._parent ?? handle ?? {};
  return bytesWritten - writeQueueSize;
}

/** The HTTP/1 connections that a server has already, from the private list behind `closeIdleConnections`. */
function connectionsOf(httpServer: Server): Socket[] {
  const key = Object.getOwnPropertySymbols(httpServer).find(({ description = "" }) =>
    recognizes("httpConnections", description),
  );
  const list: { all?(): { socket?: Socket | null }[] } | undefined = key && Reflect.get(httpServer, key);
  return list?.all?.().flatMap(({ socket }) => socket ?? []) ?? [];
}
