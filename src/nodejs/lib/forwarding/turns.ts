// Gives each client connection a bounded share of what all clients share: the forwarded connections to a server, and the waits for keys and holders.
// Node.js emits every request that a connection has sent, however many are still unanswered. Requests beyond the share wait for their turn.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Http2Stream } from "node:http2";
import type { Socket } from "node:net";
import type { NodeSocket } from "../internals/types";
import { clearTimeout, nextTick, setTimeout } from "../timers";
import { Warnings } from "../warnings";
import { inThisContext } from "./context";
import { PipeSocket } from "./pipes";

/** While this many pipelined requests wait, their connection is not read. That also hides its end, so short pipelines stay below the limit. */
const MAX_PIPELINED = 64;
/** A connection that is not read for that reason is closed if no response ends for this long, because its client may have gone. */
const MAX_UNREAD_MS = 20_000;
/** The share of an HTTP/2 connection. It is large because a proxy carries the requests of many clients on one. */
const MAX_STREAMS = 1024;

type Request = IncomingMessage & { stream?: Http2Stream };

/** The number of pipelined requests that wait on each connection. */
const pipelined = new WeakMap<Socket, number>();
const unreadTimers = new WeakMap<Socket, NodeJS.Timeout>();
/** The number of reasons for which each connection is not read. */
const holds = new WeakMap<Socket, number>();
/** By HTTP/2 session. */
const shares = new WeakMap<object, Share>();
const warnings = new Warnings();

/** Returns false if it is this request's turn. Otherwise calls `retry` at its turn, unless its client has gone by then. */
export function waitsForTurn(req: Request, res: ServerResponse, retry: () => void): boolean {
  const { stream, socket } = req;
  if (req.httpVersionMajor === 2 && stream?.session) {
    const share = shares.get(stream.session) ?? new Share();
    shares.set(stream.session, share);
    return share.waits(stream, retry);
  }
  // A response gets its connection when the previous one has been written.
  if (res.socket !== null || res.writableEnded || !(socket as NodeSocket | undefined)?.server) {
    return false;
  }
  const proceed = defer(socket, retry);
  countPipelined(socket, 1);
  res.once("socket", () => {
    countPipelined(socket, -1);
    proceed();
  });
  return true;
}

/** Ends the turn of a request that this process serves itself. Other turns end with their responses. */
export function endTurn({ httpVersionMajor, stream }: Request): void {
  if (httpVersionMajor === 2 && stream?.session) {
    shares.get(stream.session)?.remove(stream);
  }
}

/** Adds or removes a reason not to read an HTTP/1 connection. */
export function hold(socket: Socket, change: 1 | -1): void {
  const count = (holds.get(socket) ?? 0) + change;
  holds.set(socket, count);
  if (socket instanceof PipeSocket) {
    socket.hold(count > 0);
  } else if (count === 0) {
    socket.off("resume", pause).resume();
  } else if (count === 1 && change === 1) {
    // The parser resumes it at the end of a request.
    socket.on("resume", pause).pause();
  }
}

/** The HTTP server reads again at `resume`, even if the socket has been paused since that event was scheduled. It stops at `pause`. */
function pause(this: Socket): void {
  this.pause().emit("pause");
}

function countPipelined(socket: Socket, change: 1 | -1): void {
  const before = pipelined.get(socket) ?? 0;
  pipelined.set(socket, before + change);
  if (Math.max(before, before + change) === MAX_PIPELINED) {
    hold(socket, change);
  }
  clearTimeout(unreadTimers.get(socket));
  if (before + change >= MAX_PIPELINED) {
    unreadTimers.set(socket, setTimeout(() => socket.destroy(), MAX_UNREAD_MS).unref());
  }
}

/** A turn begins inside the end of another request, whose stack and async context must not reach the next one. */
function defer(connection: { destroyed: boolean }, retry: () => void): () => void {
  const proceed = inThisContext(retry);
  return () => nextTick(() => connection.destroyed || proceed());
}

/** The turns of one HTTP/2 connection. */
class Share {
  private readonly running = new Set<Http2Stream>();
  /** Oldest first. */
  private readonly waiting = new Map<Http2Stream, () => void>();

  waits(stream: Http2Stream, retry: () => void): boolean {
    if (this.running.has(stream)) {
      return false;
    }
    stream.once("close", () => this.remove(stream));
    if (this.running.size < MAX_STREAMS) {
      this.running.add(stream);
      return false;
    }
    warnings.warn(
      "streams",
      `requests wait, because ${MAX_STREAMS} others of their HTTP/2 connection are being forwarded or routed by key. If that is a proxy's connection, ` +
        `pass \`settings: { maxConcurrentStreams: ${MAX_STREAMS} }\` to the HTTP/2 server, so that the proxy opens more`,
    );
    this.waiting.set(stream, defer(stream, retry));
    return true;
  }

  remove(stream: Http2Stream): void {
    this.waiting.delete(stream);
    const [next] = this.running.delete(stream) ? this.waiting : [];
    if (next) {
      const [successor, proceed] = next;
      this.waiting.delete(successor);
      this.running.add(successor);
      proceed();
    }
  }
}
