// Tracks the HTTP/2 sessions of a server, and closes them gracefully.
//
// Node.js has no public list of sessions, so those from before Socket.IO was attached are not tracked.

import type { Http2Session, Http2Stream } from "node:http2";
import type { Server, Socket } from "node:net";
import { setImmediate, setTimeout } from "../timers";

/** A session is `serving` until the application has ended all responses, and then `sending` until their streams have closed. */
type Activity = "serving" | "sending" | "idle";

export class Http2Sessions {
  private readonly open = new Set<Http2Session>();
  /** The open streams of each connection. A connection can outlive its session. */
  private readonly streams = new WeakMap<Socket, Set<Http2Stream>>();
  /** Set while the server closes. */
  private closeSoon: ((session: Http2Session) => void) | undefined;

  watch(httpServer: Server): void {
    // `session.socket` is only a proxy. Node.js creates the session in its own listener for the real socket, between these two.
    let accepting: Socket | undefined;
    for (const event of ["connection", "secureConnection"]) {
      httpServer.prependListener(event, (socket: Socket) => (accepting = socket));
      httpServer.on(event, () => (accepting = undefined));
    }
    httpServer.on("session", (session: Http2Session) => accepting && this.add(session, accepting));
  }

  /**
   * Sends GOAWAY on all sessions, and on those that begin until `closed` settles. Their running requests finish.
   *
   * @param delayMs - how long a session still accepts the requests that are under way
   */
  closeUntil(closed: Promise<unknown>, delayMs: number): void {
    // After a stall, the timer comes before the reads.
    this.closeSoon = (session) => setTimeout(() => setImmediate(() => session.close()), delayMs).unref();
    this.open.forEach(this.closeSoon);
    const stop = (): void => (this.closeSoon = undefined);
    closed.then(stop, stop);
  }

  /** `undefined` for a connection without HTTP/2. */
  activityOf(socket: Socket): Activity | undefined {
    const streams = this.streams.get(socket);
    if (!streams) {
      return undefined;
    }
    if (streams.size === 0) {
      return "idle";
    }
    return [...streams].every((stream) => stream.writableEnded) ? "sending" : "serving";
  }

  private add(session: Http2Session, socket: Socket): void {
    const streams = new Set<Http2Stream>();
    this.streams.set(socket, streams);
    this.open.add(session);
    session.once("close", () => this.open.delete(session));
    session.on("stream", (stream: Http2Stream) => {
      streams.add(stream);
      stream.once("close", () => streams.delete(stream));
    });
    this.closeSoon?.(session);
  }
}
