// The sending side of forwarding: proxies a client's request or WebSocket, through the engine, to the server that owns its session. If that server
// does not respond, the request is handled locally, where the session is unknown.

import type { IncomingMessage, ServerResponse } from "node:http";
import { Socket } from "node:net";
import { CONFIRM_MS } from "../shutdown/hang-up";
import type { NodeSocket, SocketHandle } from "../internals/types";
import type { NativeDetour, NativeKeyRoute, NativeNode } from "../native";
import { inThisContext } from "./context";
import { type Connection, refuseUpgrade } from "./engine-io";
import { type Pipes, platform } from "./pipes";
import { headersWithState } from "./request-state";
import { clearTimeout, performance, setTimeout } from "../timers";

/** How long a client may stall on the remaining data after its WebSocket has ended, in milliseconds. */
const LINGER_MS = 5000;
/** The engine ends a hang-up after `CONFIRM_MS`, unless the owner has stalled. This limits that case, in milliseconds. */
const HANG_UP_MS = CONFIRM_MS + 1000;
/** The longest time that a client takes to switch to its new WebSocket, in milliseconds. */
export const UPGRADE_MS = 1000;
/** How long a POST is still forwarded after its client has disconnected, in milliseconds. */
const ABANDONED_POST_MS = 60_000;

/** A record from the engine for a forwarded request or WebSocket. */
interface ResponsePart {
  /** The request id. */
  detour: number;
  /** Set in the first part of a response, and for an upgrade that cannot be forwarded as it is. */
  status?: number;
  headers?: Record<string, string[]>;
  /** Whether more parts follow. For a WebSocket, `true` means that it is open, and the next record that it has ended. */
  more?: boolean;
  failed?: boolean;
}

/** The parts of an upgrade request that are forwarded. Its headers include the state of the request. */
export type UpgradeRequest = Pick<IncomingMessage, "method" | "url" | "rawHeaders" | "socket">;

/** A request or a WebSocket that is being forwarded. */
export interface Forward {
  /** Refuses the request, or closes the WebSocket after its last messages. */
  destroy(): void;
}

/** Forwards requests and WebSockets. Calls `refuse` if the owner does not respond: the session is then unknown. */
export class Forwarder {
  private lastId = 0;
  /** The response to the running POST of each session. */
  private readonly posts = new Map<string, ServerResponse>();
  /** The handlers of response parts, by request id. */
  readonly pending = new Map<number, (response: ResponsePart, part: Buffer) => void>();

  constructor(
    private readonly native: NativeNode,
    private readonly pipes: Pipes,
  ) {}

  /** Forwards a long-polling request. Calls `beforeResponse` right before the response head is written. */
  forwardRequest(
    req: IncomingMessage,
    res: ServerResponse,
    id: string,
    body: Buffer,
    beforeResponse: () => void,
    refuse: () => void,
  ): Forward {
    const requestId = this.nextId();
    const { remoteAddress = "", remotePort = 0 } = req.socket;
    // HTTP/2 has another name for the host header, and HTTP/1.0 may have none.
    const host = req.headers.host === undefined ? ["host", req.headers[":authority"] ?? ""] : [];
    // Node.js accepts characters in URLs that the engine rejects.
    const url = req.url
      ?.replace(/#.*/s, "")
      .replace(/[^!$-;=?-~]/g, (letter) => `%${letter.charCodeAt(0).toString(16).padStart(2, "0")}`);
    const head = JSON.stringify([req.method, url, ...host, ...headersWithState(req)]);
    const native = this.native.ask(requestId, id, remoteAddress, remotePort, head, body);
    const end = () => this.end(requestId, native);
    let isClientGone = res.closed || res.headersSent;
    const fail = () => {
      if (!this.pending.has(requestId)) {
        // Already refused, or the response is complete.
        return;
      }
      end();
      if (res.headersSent) {
        res.destroy();
      } else if (!isClientGone) {
        refuse();
      }
    };
    res.on("close", () => {
      isClientGone = true;
      // A client's message is delivered even if the client does not wait for the response.
      if (req.method !== "POST") {
        end();
      } else if (this.pending.has(requestId)) {
        setTimeout(end, ABANDONED_POST_MS).unref();
      }
    });
    this.onResponse(requestId, ({ status, headers = {}, more, failed }, part) => {
      if (isClientGone) {
        return end();
      }
      if (failed) {
        return fail();
      }
      if (status) {
        beforeResponse();
        // Packages such as `compression` expect a string for a single value.
        Object.entries(headers).forEach(([name, values]) =>
          res.setHeader(name, values.length === 1 ? values[0] : values),
        );
        res.writeHead(status);
        if (more) {
          res.on("drain", () => native.more());
        }
      }
      // The buffer of `part` is reused.
      const data = Buffer.from(part);
      if (more) {
        // Backpressure. Applications and packages such as `compression` replace `write`, which may then drop its callback or return nothing.
        if ((res.write(data) as unknown) !== false) {
          native.more();
        }
      } else {
        this.pending.delete(requestId);
        // The owner may wait for the receipt of this response.
        res.once("finish", () => native.more()).end(data);
      }
    });
    if (req.method === "POST" && !res.closed) {
      this.posts.set(id, res);
      res.once("close", () => this.posts.get(id) === res && this.posts.delete(id));
    }
    // A refusal ends the session, and its owner would then reject the messages that are on their way.
    const destroy = (): void => {
      const post = this.posts.get(id);
      if (!post) {
        return fail();
      }
      post.once("close", fail);
      setTimeout(fail, CONFIRM_MS).unref();
    };
    return { destroy };
  }

  /** Forwards an upgrade request, and then its WebSocket: to the owner of a session id, or to the holder of a key. Calls `onEnd` when either ends. */
  forwardUpgrade(
    req: UpgradeRequest,
    socket: Connection,
    head: Buffer,
    to: string | NativeKeyRoute,
    onEnd: () => void,
    refuse: () => void,
  ): Forward {
    const requestId = this.nextId();
    const { remoteAddress = "", remotePort = 0 } = req.socket;
    const request = JSON.stringify([req.method, req.url, ...req.rawHeaders]);
    const native =
      typeof to === "string"
        ? this.native.askUpgrade(requestId, to, remoteAddress, remotePort, request)
        : to.upgrade(requestId, request);
    const began = performance.now();
    let isOpen = false;
    let hangUpTimer: NodeJS.Timeout | undefined;
    const end = () => {
      isOpen = false;
      clearTimeout(hangUpTimer);
      this.end(requestId, native);
      onEnd();
    };
    const leave = () => {
      end();
      socket.destroy();
    };
    // Without a listener, an error would end the process. `close` follows.
    socket.on("error", () => {});
    socket.once("end", leave).once("close", leave);
    claim(socket);
    this.onResponse(requestId, ({ status, more, failed }) => {
      if (status) {
        end();
        refuseUpgrade(socket, status);
      } else if (more) {
        isOpen = true;
        socket.off("end", leave);
        this.splice(socket, native, head, leave);
      } else if (failed) {
        socket.off("end", leave).off("close", leave);
        end();
        refuse();
      } else {
        end();
        if ((socket as NodeSocket)._handle === null) {
          // The engine owns the connection.
          socket.destroy();
        } else {
          endWhenIdle(socket);
        }
      }
    });
    const limitHangUp = (): void => {
      // Without the owner's response, the engine ends the session, so that its client does not stay on long-polling.
      hangUpTimer = isOpen ? setTimeout(leave, HANG_UP_MS).unref() : void leave();
    };
    const destroy = (): void => {
      if (!this.pending.has(requestId)) {
        return leave();
      }
      native.hangUp();
      hangUpTimer ??= setTimeout(limitHangUp, Math.max(began + UPGRADE_MS - performance.now(), 0)).unref();
    };
    return { destroy };
  }

  /** Splices a client connection to the WebSocket that the owner has opened for it. If the owner has refused, the engine passes only its response. */
  private splice(socket: Connection, native: NativeDetour, head: Buffer, leave: () => void): void {
    // engine.io does the same for its own WebSockets.
    socket.setTimeout?.(0);
    socket.setNoDelay?.();
    const early = Buffer.concat([head, socket.read() ?? Buffer.alloc(0)]);
    const handle = findHandle(socket);
    if (handle) {
      return handOver(socket, handle, () => native.connect(handle.fd, early), leave);
    }
    const upstream = this.pipes.open((number) => this.native.connectPipe(native, number, early));
    if (!upstream) {
      return;
    }
    // After the client has disconnected, the engine still forwards the data that it has sent.
    socket.off("close", leave);
    upstream.on("error", () => {});
    socket.pipe(upstream).pipe(socket, { end: false });
    socket.on("close", () => upstream.unpipe(socket).resume().end());
    upstream.on("close", () => socket.end(() => socket.destroy()));
  }

  private onResponse(requestId: number, handler: (response: ResponsePart, part: Buffer) => void): void {
    this.pending.set(requestId, inThisContext(handler));
  }

  /** Request ids have 32 bits in the engine. */
  private nextId(): number {
    this.lastId = (this.lastId % 0xffff_ffff) + 1;
    return this.lastId;
  }

  private end(requestId: number, native: NativeDetour): void {
    if (this.pending.delete(requestId)) {
      native.end();
    }
  }
}

/** Another engine.io server on the same HTTP server ends an upgrade to which nothing was written within a second. The owner may take longer. */
function claim(socket: Connection): void {
  const get = (): number => Reflect.get(Object.getPrototypeOf(socket), "bytesWritten", socket) || 1;
  if (!Object.hasOwn(socket, "bytesWritten")) {
    Object.defineProperty(socket, "bytesWritten", { get, configurable: true });
  }
}

/** Hands a client connection to the engine. To the HTTP server and the application, the socket stays open as long as the WebSocket. */
function handOver(socket: Connection, handle: SocketHandle, connect: () => void, leave: () => void): void {
  try {
    connect();
  } catch {
    // This process has too many open files. The engine reports the request as failed.
    return;
  }
  handle.close();
  // Node.js calls `_final` when the application ends the socket.
  Object.assign(socket, { _handle: null, _final: leave });
}

/** Ends the connection of a client once it has stopped reading. */
export function endWhenIdle(socket: Connection): void {
  const end = () => socket.destroy();
  if (socket.setTimeout) {
    socket.setTimeout(LINGER_MS, end);
  } else {
    setTimeout(end, LINGER_MS).unref();
  }
}

/**
 * The Node.js handle of a connection that the engine can take over, so that its data bypasses the event loop. There is none for HTTPS, or for streams
 * that are not OS sockets.
 */
export function findHandle(socket: any): SocketHandle | undefined {
  const { _handle: handle, encrypted, writableLength } = socket;
  const isPlain = socket instanceof Socket && !encrypted && writableLength === 0 && platform.hasDescriptors;
  return isPlain && handle?.fd >= 0 ? handle : undefined;
}
