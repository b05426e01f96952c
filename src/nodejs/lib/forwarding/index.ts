// Session forwarding (the option `anyServer`): load balancers need no sticky sessions, because each server forwards client requests to the server
// that owns their session. A request is forwarded at most once. This file is the receiving side; `interceptor.ts` decides which requests are
// forwarded, and `forwarder.ts` sends them.
//
// Socket.IO drops an event that it reads together with its client's disconnect, which forwarding makes likelier.

import { type IncomingMessage, type Server, type ServerResponse, createServer } from "node:http";
import type { TLSSocket } from "node:tls";
import type { Connection as Session, Engine, Server as SocketIoServer } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeNode, NativePipeListener } from "../native";
import { NOOP } from "../shutdown/hang-up";
import { createContext, inThisContext } from "./context";
import { refuseRequest, refuseUpgrade, sessionId } from "./engine-io";
import { Forwarder } from "./forwarder";
import { EngineIoInterceptor, type InterceptorHost, interceptors } from "./interceptor";
import { noteForwarded, noteHangUp } from "./interruptions";
import { Passing } from "./passing";
import { PipeSocket, Pipes } from "./pipes";
import { REQUEST_EVENTS, type RequestEvent, answerExpectation } from "./request-events";
import { RELAYED_HEADER, restoreState, setRemote } from "./request-state";
import { warnSticky, watchWsEngine } from "./sticky-warning";
import { setImmediate } from "../timers";

export { forwardsOf, endUpgrades } from "./interceptor";

/** The header limit of a forwarded request, in bytes. It is high, because the forwarding server has checked its own limit. */
export const MAX_HEADER_BYTES = 1 << 20;
/** In Bun, `node:http` cannot serve or send requests over sockets that it has not opened itself. */
const isBun = "bun" in process.versions;
/** The text of the status 400 for a request that is not for the session or the key of its connection. */
export const MISREAD = "the servers read this request differently";

/** The node's pending requests to the engine. */
interface Requests {
  readonly questions: { delete(request: number): unknown };
  ask(question: { end(missing: string[], error?: string): void }): number;
}

/** Takes the requests that other servers have routed by key, and learns of new sessions. */
export interface KeyedRequests {
  accept(socket: PipeSocket): void;
  servePassed(req: IncomingMessage, head: Buffer): void;
  addSession(session: Session): void;
  noteForwarded(session: Session, req: IncomingMessage): void;
}

/** An HTTP server that parses forwarded requests. It listens on no port. */
export function createParser(): Server {
  const server = createServer({ maxHeaderSize: MAX_HEADER_BYTES, keepAliveTimeout: 0 });
  // The state of a request is among its last headers, and must not be cut off.
  server.maxHeadersCount = 0;
  return server;
}

/** Session forwarding for the Socket.IO servers of one node. */
export class AnyServer implements InterceptorHost {
  private readonly servers = new WeakSet<SocketIoServer>();
  /** The interceptor of each session whose id names this node. The keys are the ids that clients hold. */
  readonly sessions = new Map<string, EngineIoInterceptor>();
  /** The engine.io servers that can forward, with their Socket.IO servers. */
  readonly engines = new Map<Engine, SocketIoServer>();
  /** Set by `serveByKey`. */
  keyRouter: KeyedRequests | undefined;
  /** Handles forwarded requests whose session has ended. */
  private fallback: EngineIoInterceptor | undefined;
  private readonly server = createParser();
  readonly forwarder: Forwarder;
  readonly pipes: Pipes;
  readonly passing: Passing | undefined;
  private pipeListener: NativePipeListener | null = null;

  /** Calls `onIdle` when `isIdle` may have become true without a record from the engine. */
  constructor(
    readonly native: NativeNode,
    private readonly requests: Requests,
    onIdle: () => void,
  ) {
    this.pipes = new Pipes(onIdle);
    this.forwarder = new Forwarder(native, this.pipes);
    const passing = native.passing?.();
    this.passing = passing ? new Passing(passing) : undefined;
    // These requests are never forwarded a second time.
    for (const event of REQUEST_EVENTS) {
      this.server.on(event, (req: IncomingMessage, res: ServerResponse) => this.serve(event, req, res));
    }
    this.server.on("upgrade", (req, socket, head) => {
      req.socket.ref();
      if (!this.admit(req)) {
        return refuseUpgrade(socket, 400, MISREAD);
      }
      const pipe = req.socket as PipeSocket;
      pipe.isRelayed = pipe.hasRequestState && RELAYED_HEADER in req.headers;
      const interceptor = this.prepare(req);
      if (interceptor) {
        watchWsEngine(interceptor.engine, req);
        interceptor.original.handleUpgrade(req, socket, head);
      }
    });
  }

  /** Whether nothing waits for a record from the engine. */
  get isIdle(): boolean {
    return this.forwarder.pending.size === 0 && this.pipes.isIdle;
  }

  /** Adds a Socket.IO server. Its engine.io server may be bound later. */
  add(io: SocketIoServer): void {
    if (this.servers.has(io)) {
      return;
    }
    this.servers.add(io);
    wrap(io, "bind", (bind) => (engine) => {
      const bound = bind(engine);
      // Earlier adapters of this server have done the same by now, so the latest one wins.
      this.addEngine(engine, io);
      return bound;
    });
    if (io.engine) {
      this.addEngine(io.engine, io);
    }
  }

  /** Accepts a connection that another server forwards, with the address of the client if it has one. */
  accept(
    connection: number,
    remoteAddress: string | null,
    remotePort: number | null,
    hasRequestState: boolean,
    isKeyed: boolean,
  ): void {
    const keyUse = (isKeyed && this.pipeListener?.takeKeyUse(connection)) || null;
    const socket = this.pipes.open((number) => this.pipeListener?.accept(connection, number));
    if (socket) {
      if (remoteAddress !== null) {
        setRemote(socket, remoteAddress, remotePort ?? undefined);
      }
      socket.hasRequestState = hasRequestState;
      socket.keyUse = keyUse;
      if (isKeyed) {
        return socket.context.runInAsyncScope(() => this.keyRouter?.accept(socket));
      }
      // The other server pools this connection for its next request. While idle, it does not keep this process alive.
      socket.unref();
      socket.context.runInAsyncScope(() => this.server.emit("connection", socket));
    }
  }

  /** Upgrades a connection that another worker has passed. It runs application code, so it gets a callback of its own. */
  adopt(number: number, text: string): void {
    const upgrade = (): void => {
      const [req, head, isKeyed] = this.passing?.adopt(number, text) ?? [];
      if (!req || !head) {
        return;
      }
      if (isKeyed && restoreState(req, undefined)) {
        this.keyRouter?.servePassed(req, head);
      } else if (!isKeyed && sessionId(req) !== "") {
        this.prepare(req, true)?.original.handleUpgrade(req, req.socket, head);
      } else {
        refuseUpgrade(req.socket, 400, MISREAD);
      }
    };
    createContext().runInAsyncScope(() => setImmediate(upgrade));
  }

  /** Marks the end of a session's queued messages for the server that forwards its WebSocket, and is about to end it. */
  flush(encodedId: string): void {
    const id = decodeURIComponent(encodedId);
    const session = this.sessions.get(id)?.engine.clients[id];
    const webSocket = session?.transport?.socket;
    if (webSocket) {
      noteHangUp(session);
      // That server reads no compressed frames, and some versions of engine.io ignore a packet's own option.
      wrap(
        webSocket,
        "send",
        (send) =>
          (data, ...rest) =>
            data === NOOP ? send(data, { compress: false }, rest.at(-1)) : send(data, ...rest),
      );
    }
    session?.sendPacket?.("noop");
  }

  /** The suffix of a session id that names this node. Only the client sees it. */
  nameSession(id: string): string {
    // Encoded as Rust servers read it.
    return this.native.nameSession(encodeURIComponent(id));
  }

  /** Tells `proceed` whether a poll repeats the previous one of its session, whose response was then lost. That may wait for another server. */
  checkPoll(id: string, token: string, proceed: (isRepeated: boolean) => void): void {
    const request = this.requests.ask({ end: inThisContext((_, error) => proceed(Boolean(error))) });
    const isRepeated = this.native.isRepeatedPoll(request, encodeURIComponent(id), token);
    if (isRepeated !== null) {
      this.requests.questions.delete(request);
      proceed(isRepeated);
    }
  }

  private serve(event: RequestEvent, req: IncomingMessage, res: ServerResponse): void {
    if ("deno" in process.versions) {
      // In Deno, a second response over the same connection may not arrive.
      res.setHeader("connection", "close");
    }
    req.socket.ref();
    res.once("close", () => req.socket.unref());
    res.shouldKeepAlive &&= req.headers.upgrade === undefined;
    if (!this.admit(req)) {
      refuseRequest(res, 400, MISREAD);
    } else if (answerExpectation(event, res)) {
      this.prepare(req)?.original.handleRequest(req, res);
    }
  }

  /** Whether a request is for the session that its connection was opened for. */
  private admit(req: IncomingMessage): boolean {
    const socket = req.socket as PipeSocket;
    return socket.admit(encodeURIComponent(sessionId(req)), req.headers.upgrade !== undefined);
  }

  /** Completes a request from another server, and returns the interceptor of its session, unless it has aborted the request. */
  private prepare(
    req: IncomingMessage,
    hasState = (req.socket as PipeSocket).hasRequestState,
  ): EngineIoInterceptor | undefined {
    const id = sessionId(req);
    const interceptor = this.sessions.get(id) ?? this.fallback!;
    const session = interceptor.engine.clients[id];
    const handshake = session && (interceptor.handshakes.get(session) ?? session.request);
    if (hasState && !restoreState(req, handshake)) {
      // Middleware would miss its objects here. A forwarding server has them, and refuses the request itself.
      req.socket.destroy();
      return undefined;
    }
    if (session && req.socket instanceof PipeSocket) {
      noteForwarded(session);
      this.keyRouter?.noteForwarded(session, req);
    }
    const { encrypted } = (handshake?.socket ?? {}) as Partial<TLSSocket>;
    if (handshake && encrypted !== (req.socket as TLSSocket).encrypted) {
      // A session keeps the protocol of its handshake.
      Object.assign(req.socket, { encrypted });
    }
    return interceptor;
  }

  private addEngine(engine: Engine, io: SocketIoServer): void {
    // `@socket.io/bun-engine` has no option `transports`, and always accepts these two.
    const { transports = ["polling", "websocket"], allowUpgrades } = engine.opts;
    const hasPolling = transports.includes("polling");
    if (!engine.onWebSocket || isBun) {
      if (hasPolling) {
        warnSticky(
          engine,
          `client requests ${isBun ? "in Bun" : "because this Socket.IO server does not use the Node.js HTTP server"}`,
        );
      }
      return;
    }
    if (hasPolling && allowUpgrades && transports.includes("webtransport")) {
      warnSticky(engine, "upgrades to WebTransport");
    }
    if (!this.fallback) {
      this.pipeListener = this.native.listenWithPipes();
    }
    this.engines.set(engine, io);
    this.fallback = interceptors.get(engine) ?? new EngineIoInterceptor(engine, this, io.httpServer);
    this.fallback.anyServer = this;
  }
}
