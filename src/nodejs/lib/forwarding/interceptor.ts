// Hooks the request handlers of one engine.io server. A request for a session on another server is forwarded; all others reach engine.io.

import type { IncomingMessage, Server, ServerResponse } from "node:http";
import { prepareHangUp } from "../shutdown/hang-up";
import { onFlush } from "../internals/batching";
import type { AcceptedWebSocket, Engine, Connection as EngineSocket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { noteOwnUpgrade } from "../shutdown/foreign-connections";
import type { NativeNode } from "../native";
import { type Connection, type Handlers, type Packet, query, sessionId, token } from "./engine-io";
import { type Forward, type Forwarder, UPGRADE_MS } from "./forwarder";
import type { Passing } from "./passing";
import { headersWithState } from "./request-state";
import { warnSticky } from "./sticky-warning";
import { waitsForTurn } from "./turns";
import { canRelay, relayWebSocket } from "./websocket-relay";
import { clearTimeout, performance, setTimeout, sleep } from "../timers";

/** The engine.io packet that ends a session. */
const CLOSE = "1";
/** The `readyState` of an open WebSocket. */
const OPEN = 1;

/** The forwarding state that the interceptors of one node share. */
export interface InterceptorHost {
  readonly native: Pick<NativeNode, "beginPolls" | "isElsewhere" | "members">;
  readonly sessions: Map<string, EngineIoInterceptor>;
  readonly forwarder: Forwarder;
  readonly passing: Passing | undefined;
  readonly keyRouter: { addSession(session: EngineSocket): void } | undefined;
  nameSession(id: string): string;
  checkPoll(id: string, token: string, proceed: (isRepeated: boolean) => void): void;
}

/** The interceptor of each engine.io server that forwards requests. */
export const interceptors = new WeakMap<object, EngineIoInterceptor>();

/** Makes an engine.io server forward the requests whose session is on another server. */
export class EngineIoInterceptor {
  /** The original handlers of engine.io. */
  readonly original = {} as Handlers;
  /** The requests and WebSockets that are being forwarded, oldest first. */
  readonly forwards = new Set<Forward>();
  /** The handshakes of the sessions on long-polling. Applications discard `request` to save memory. */
  readonly handshakes = new WeakMap<EngineSocket, IncomingMessage>();
  /** When the last upgrade was forwarded, on the `performance` clock. */
  upgradedAt = -Infinity;
  /** Whether new forwarded WebSockets end as soon as their clients have switched to them. */
  isClosing = false;

  constructor(
    readonly engine: Engine,
    /** Belongs to the latest adapter. */
    public anyServer: InterceptorHost,
    httpServer?: Server,
  ) {
    interceptors.set(engine, this);
    onFlush(engine, (socket: EngineSocket, [packet]: Packet[]) => {
      if (packet.type === "open") {
        this.anyServer.keyRouter?.addSession(socket);
      }
      // Socket.IO 2 clients also use the session id as their socket id.
      if (packet.type === "open" && socket.protocol === 4) {
        this.nameSession(socket, packet);
      }
      if (packet.type === "open" && socket.transport.name === "polling" && socket.request) {
        this.handshakes.set(socket, socket.request);
        socket.once("upgrade", () => this.handshakes.delete(socket));
        this.anyServer.passing?.expect(socket.request);
        this.anyServer.native.beginPolls(
          encodeURIComponent(JSON.parse(packet.data).sid),
          token(socket.request),
        );
      }
    });
    wrap(engine, "handleRequest", (next) => {
      this.original.handleRequest = (req, res) => this.checkPoll(req, res, () => next(req, res));
      return (req, res) => this.handleRequest(req, res);
    });
    wrap(engine, "handleUpgrade", (next) => {
      this.original.handleUpgrade = next;
      return (req, socket, head) => this.handleUpgrade(req, socket, head);
    });
    wrap(engine, "onWebSocket", (next) => {
      this.original.onWebSocket = next;
      return (req, socket, webSocket) => this.onWebSocket(req, socket, webSocket);
    });
    const end = () => this.forwards.forEach((forward) => forward.destroy());
    wrap(engine, "close", (close) => () => {
      end();
      return close();
    });
    if (httpServer) {
      // The HTTP server also waits for forwarded clients, and some applications close it before the Socket.IO server.
      wrap(httpServer, "close", (close) => (listener) => {
        // If the HTTP server listens again by then, `isClosing` is false, and these clients stay.
        void endUpgrades({ engine, httpServer }).then(() => this.isClosing && end());
        return close(listener);
      });
    }
  }

  /**
   * Sends the client a session id that also names the owning server. Locally the session keeps its original id, because applications and packages
   * such as `@socket.io/sticky` use it.
   */
  private nameSession(socket: EngineSocket, packet: Packet): void {
    const { anyServer, engine } = this;
    const name = anyServer.nameSession(socket.id);
    if (!name) {
      return;
    }
    const id = socket.id + name;
    packet.data = JSON.stringify({ ...JSON.parse(packet.data), sid: id });
    // Requests find the session by this id, too. It is not enumerable, so loops over all clients see the session once.
    Object.defineProperty(engine.clients, id, { value: socket, configurable: true });
    anyServer.sessions.set(id, this);
    socket.once("close", () => {
      delete engine.clients[id];
      anyServer.sessions.delete(id);
    });
  }

  /** A proxy or a browser may repeat a poll whose response was lost. The client must notice that it has missed messages, so its session ends. */
  private checkPoll(req: IncomingMessage, res: ServerResponse, serve: () => void): void {
    const id = sessionId(req);
    const client = this.engine.clients[id];
    if (client?.transport?.name !== "polling" || req.method !== "GET" || query(req).transport !== "polling") {
      return serve();
    }
    this.anyServer.checkPoll(id, token(req), (isRepeated) => {
      if (isRepeated) {
        prepareHangUp(client);
        client.transport.onError("a poll response was lost");
      }
      // engine.io would write messages into a request that was aborted during the check.
      if (!res.closed) {
        serve();
      }
    });
  }

  private handleRequest(req: IncomingMessage, res: ServerResponse): void {
    const id = sessionId(req);
    // The HTTP server closes once all connections have ended. Over a new connection, the client reaches another server.
    const endConnection = () => (res.shouldKeepAlive &&= !this.isClosing);
    const handleLocally = () => {
      endConnection();
      this.findHandlers(id).handleRequest(req, res);
    };
    if (!this.shouldForward(req, id)) {
      return handleLocally();
    }
    if (waitsForTurn(req, res, () => this.handleRequest(req, res))) {
      return;
    }
    // A socket that closes while the body is read has no address, unless this has cached it.
    void req.socket.remoteAddress;
    const { maxHttpBufferSize, maxBufferedChunks = Infinity, httpRequestBodyTimeout } = this.engine.opts;
    const chunks: Buffer[] = [];
    let bytes = 0;
    let bodyTimer: NodeJS.Timeout | undefined;
    const stop = () => {
      clearTimeout(bodyTimer);
      req.off("data", onData).off("end", forwardBody);
      res.off("close", onAbort);
      this.forwards.delete(reading);
    };
    // An aborted POST ends the session, as it would on the owning server.
    const onAbort = () => (req.method === "POST" ? forwardBody(Buffer.from(CLOSE)) : stop());
    // The body has the same limits as in engine.io.
    const onTimeout = () => {
      if (!res.headersSent) {
        res.writeHead(408).end();
      }
      onAbort();
      req.destroy();
    };
    const onData = (chunk: Buffer) => {
      chunks.push(chunk);
      bytes += chunk.length;
      if (bytes > maxHttpBufferSize || chunks.length > maxBufferedChunks) {
        // The owner rejects an oversized body, and ends the session. If its own limit is higher, it finds no packet in this filler.
        forwardBody(Buffer.alloc(Math.min(bytes, maxHttpBufferSize + 1), "x"));
        req.pause();
        res.once("finish", () => req.destroy());
      }
    };
    const forwardBody = (body = Buffer.concat(chunks)) => {
      stop();
      const forward = this.anyServer.forwarder.forwardRequest(
        req,
        res,
        encodeURIComponent(id),
        body,
        endConnection,
        handleLocally,
      );
      if (!res.closed) {
        this.forwards.add(forward);
        res.once("close", () => this.forwards.delete(forward));
      }
    };
    // A closing server does not wait for the rest of a request body.
    const reading: Forward = {
      destroy: () => {
        // `closeInSlices` may come later.
        if (this.forwards.has(reading)) {
          stop();
          handleLocally();
        }
      },
    };
    if (req.readableEnded) {
      // The application has already read the body. The owner ends the session at an empty POST, so the client notices the loss.
      if (req.method === "POST") {
        warnSticky(
          this.engine,
          "a request whose body the application has already read (pass requests to Socket.IO before any body parser)",
        );
      }
      return forwardBody();
    }
    this.forwards.add(reading);
    res.once("close", onAbort);
    if (httpRequestBodyTimeout) {
      bodyTimer = setTimeout(onTimeout, httpRequestBodyTimeout);
    }
    // The application may have paused the stream.
    req.on("data", onData).on("end", forwardBody).resume();
  }

  private handleUpgrade(req: IncomingMessage, socket: Connection, head: Buffer): void {
    noteOwnUpgrade(socket);
    const id = sessionId(req);
    const handleLocally = () => this.findHandlers(id).handleUpgrade(req, socket, head);
    if (!this.shouldForward(req, id)) {
      return handleLocally();
    }
    if (this.anyServer.passing?.pass(req, socket, head, encodeURIComponent(id))) {
      return;
    }
    const onEnd = () => this.forwards.delete(forward);
    const forward: Forward = this.anyServer.forwarder.forwardUpgrade(
      { method: req.method, url: req.url, rawHeaders: headersWithState(req), socket: req.socket },
      socket,
      head,
      encodeURIComponent(id),
      onEnd,
      handleLocally,
    );
    this.addWebSocket(forward);
  }

  /** Frameworks that accept WebSockets themselves call this instead of `handleUpgrade`. engine.io calls it only for local sessions. */
  private onWebSocket(req: IncomingMessage, socket: Connection, webSocket: AcceptedWebSocket): void {
    noteOwnUpgrade(socket);
    const id = sessionId(req);
    // engine.io closes the WebSocket of an unknown session, and the client continues with long-polling.
    const handleLocally = () => this.findHandlers(id).onWebSocket?.(req, socket, webSocket);
    if (!this.shouldForward(req, id)) {
      return handleLocally();
    }
    if (!canRelay(webSocket)) {
      warnSticky(
        this.engine,
        "a WebSocket that the application has accepted with a library other than ws 8.4 or later",
      );
      return handleLocally();
    }
    if (webSocket.readyState !== OPEN) {
      return handleLocally();
    }
    const onEnd = () => this.forwards.delete(forward);
    const forward: Forward = relayWebSocket(
      this.anyServer.forwarder,
      req,
      webSocket,
      encodeURIComponent(id),
      onEnd,
    );
    this.addWebSocket(forward);
  }

  /** A closing server cannot refuse an upgrade, because the official client would then stay on long-polling. */
  addWebSocket(forward: Forward): void {
    this.upgradedAt = performance.now();
    this.forwards.add(forward);
    if (this.isClosing) {
      forward.destroy();
    }
  }

  /** Whether the session with this id is on another server, and the request can be sent there. Warns if it cannot. */
  private shouldForward(req: IncomingMessage, id: string): boolean {
    const { sessions, native } = this.anyServer;
    if (id === "" || Object.hasOwn(this.engine.clients, id) || sessions.has(id)) {
      return false;
    }
    if (!native.isElsewhere(encodeURIComponent(id))) {
      if (this.engine.opts.allowEIO3 && query(req).EIO === "3" && JSON.parse(native.members()).length > 1) {
        warnSticky(
          this.engine,
          "requests of Socket.IO 2 clients, and received one for a session that has ended or is on another server",
        );
      }
      return false;
    }
    if (!req.rawHeaders || !req.socket) {
      warnSticky(this.engine, "requests that do not come from a Node.js HTTP server");
      return false;
    }
    return true;
  }

  private findHandlers(id: string): Handlers {
    return (this.anyServer.sessions.get(id) ?? this).original;
  }
}

/**
 * Makes new forwarded WebSockets end, and waits until clients have switched to the last ones. If a WebSocket ended before that, the official
 * client would neither use it nor continue with long-polling, and would notice only at the ping timeout.
 */
export async function endUpgrades({ engine, httpServer }: any): Promise<void> {
  const interceptor = interceptors.get(engine);
  const waitMs = interceptor ? interceptor.upgradedAt + UPGRADE_MS - performance.now() : 0;
  if (interceptor && !interceptor.isClosing) {
    interceptor.isClosing = true;
    httpServer?.once("listening", () => (interceptor.isClosing = false));
  }
  if (waitMs > 0) {
    await sleep(waitMs);
  }
}

/** The requests and WebSockets that an engine.io server is forwarding, oldest first. */
export function forwardsOf(engine: object): Iterable<{ destroy(): unknown }> {
  return interceptors.get(engine)?.forwards ?? [];
}
