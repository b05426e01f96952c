// Load balancers need no sticky sessions: each server passes the requests of clients on to the server that has their session.

import { type IncomingMessage, type Server, type ServerResponse, createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import type { TLSSocket } from "node:tls";
import { type Connection, type Detour, Detours, openSocket } from "./forwarder";
import type { NativeNode } from "../native";

/** The most bytes of headers in a request that another server passes on. High, because that server has checked its own limit. */
const HEADER_BYTES = 1 << 20;
/** The packet of engine.io that ends a session. */
const CLOSE = "1";
/** How long a client takes at most until it uses its new WebSocket, in milliseconds. */
const UPGRADE_MS = 1000;

/**
 * Two requests for messages with less time between them, in milliseconds, are not the same request sent twice: a proxy that repeats a request
 * first waits until its connection has ended.
 */
const SOON_MS = 5;

/** In Bun, `node:http` cannot serve or send requests over sockets that it has not opened itself. */
const isBun = "bun" in process.versions;

/** What answers requests in a server of engine.io. */
type Handlers = Pick<EngineIo, "handleRequest" | "handleUpgrade">;

/** A server of engine.io. */
interface EngineIo {
  /** Missing if it does not use the HTTP server of Node.js. */
  onWebSocket?: unknown;
  opts: { transports?: string[]; maxHttpBufferSize: number; maxBufferedChunks?: number; httpRequestBodyTimeout?: number };
  /** The sessions here, by their ids. */
  clients: Record<string, EngineSocket>;
  handleRequest(req: IncomingMessage, res: ServerResponse): void;
  handleUpgrade(req: IncomingMessage, socket: Connection, head: Buffer): void;
  on(event: "flush", listener: (socket: EngineSocket, packets: Packet[]) => void): void;
  close(): unknown;
}

interface Packet {
  type: string;
  data: string;
}

interface EngineSocket {
  id: string;
  /** The version of the protocol of Engine.IO. */
  protocol: number;
  /** The first request of the session. Missing with WebTransport. */
  request?: IncomingMessage;
  transport: { name: string; onError(reason: string): void };
  once(event: "close", listener: () => void): void;
}

interface SocketIoServer {
  engine?: EngineIo;
  httpServer?: Server;
  bind(engine: EngineIo): unknown;
}

/** Passes requests on for the Socket.IO servers of a node. */
export class AnyServer {
  private readonly known = new WeakSet<SocketIoServer>();
  /** For each session whose id names this node, the server of engine.io that has it. The keys are the ids that clients have. */
  readonly sessions = new Map<string, Entrance>();
  /** Answers requests from other servers if their session has ended. */
  private last: Entrance | undefined;
  /** Parses the requests that other servers pass on. It listens on no port. */
  private readonly server = createServer({ maxHeaderSize: HEADER_BYTES, keepAliveTimeout: 0 });
  readonly detours: Detours;

  constructor(readonly native: NativeNode) {
    this.detours = new Detours(native);
    // These requests are never passed on a second time.
    this.server.on("request", (req, res) => {
      if ("deno" in process.versions) {
        // In Deno, a second answer over the same connection may not arrive.
        res.setHeader("connection", "close");
      }
      req.socket.ref();
      res.once("close", () => req.socket.unref());
      this.findHandlers(req).handleRequest(req, res);
    });
    this.server.on("upgrade", (req, socket, head) => {
      req.socket.ref();
      this.findHandlers(req).handleUpgrade(req, socket, head);
    });
  }

  /** Adds a Socket.IO server. Its server of engine.io may come later. */
  add(io: SocketIoServer): void {
    if (this.known.has(io)) {
      return;
    }
    this.known.add(io);
    const bind = io.bind.bind(io);
    io.bind = (engine) => {
      const bound = bind(engine);
      // The adapters that this server had before have done the same by now, so the latest one counts.
      this.addEngine(engine, io.httpServer);
      return bound;
    };
    if (io.engine) {
      this.addEngine(io.engine, io.httpServer);
    }
  }

  /** Takes a connection that another server passes on, with the address of the client. */
  take(fd: number, remoteAddress: string, remotePort: number): void {
    const socket = openSocket(fd);
    const client = { remoteAddress, remotePort, remoteFamily: remoteAddress.includes(":") ? "IPv6" : "IPv4" };
    Object.entries(client).forEach(([name, value]) => Object.defineProperty(socket, name, { value }));
    // The other server keeps this connection for the next request. Until then, the connection does not keep this process running.
    socket.unref();
    this.server.emit("connection", socket);
  }

  /** What follows the id of a session for its client. It names this node. */
  nameSession(id: string): string {
    // As servers in Rust read it.
    return this.native.nameSession(encodeURIComponent(id));
  }

  private findHandlers(req: IncomingMessage): Handlers {
    const id = sessionId(req);
    const { engine, own } = this.sessions.get(id) ?? this.last!;
    const { encrypted } = (engine.clients[id]?.request?.socket ?? {}) as Partial<TLSSocket>;
    if (encrypted) {
      // The session began with HTTPS.
      Object.assign(req.socket, { encrypted });
    }
    return own;
  }

  private addEngine(engine: EngineIo, httpServer?: Server): void {
    if (!engine.onWebSocket || isBun) {
      // `@socket.io/bun-engine` has no such option, and always takes both.
      if (engine.opts.transports?.includes("polling") ?? true) {
        const reason = isBun ? "in Bun" : "because this Socket.IO server does not use the HTTP server of Node.js";
        process.emitWarning(
          `roomcast has no detours for requests of clients ${reason}: long-polling ` +
            "needs sticky sessions in the load balancer. The option anyServer: false of createAdapter hides this warning",
        );
      }
      return;
    }
    if (!this.last) {
      this.native.takeRequests();
    }
    this.last = entrances.get(engine) ?? new Entrance(engine, this, httpServer);
    this.last.anyServer = this;
  }
}

/** All servers of engine.io that pass requests on. */
const entrances = new WeakMap<object, Entrance>();

/** Makes a server of engine.io pass on the requests whose session is on another server. */
class Entrance {
  /** The original handlers of engine.io. */
  readonly own: Handlers;
  /** The requests and WebSockets that are passed on now, the oldest first. */
  readonly detours = new Set<Detour>();
  /** The parameter `t` of the last request for messages of each client, and its time. Clients change `t` so that no cache answers. */
  private readonly polls = new WeakMap<EngineSocket, { text: string; at: number }>();
  /** When the last WebSocket was passed on, on the clock of `performance`. */
  upgradedAt = -Infinity;
  /** Whether no more WebSockets are passed on. */
  isClosing = false;

  constructor(
    readonly engine: EngineIo,
    /** Belongs to the latest adapter. */
    public anyServer: AnyServer,
    httpServer?: Server,
  ) {
    entrances.set(engine, this);
    const handleRequest = engine.handleRequest.bind(engine);
    this.own = {
      handleRequest: (req, res) => {
        this.endIfRepeated(req);
        handleRequest(req, res);
      },
      handleUpgrade: engine.handleUpgrade.bind(engine),
    };
    engine.on("flush", (socket, [packet]) => {
      // Clients of version 2 of Socket.IO use the id for their socket, too.
      if (packet.type === "open" && socket.protocol === 4) {
        this.nameSession(socket, packet);
      }
    });
    engine.handleRequest = (req, res) => this.handleRequest(req, res);
    engine.handleUpgrade = (req, socket, head) => this.handleUpgrade(req, socket, head);
    const end = () => this.detours.forEach((detour) => detour.destroy());
    const close = engine.close.bind(engine);
    engine.close = () => {
      end();
      return close();
    };
    if (httpServer) {
      // The HTTP server also waits for clients of other servers, and some programs close it before the Socket.IO server.
      const close = httpServer.close.bind(httpServer);
      httpServer.close = (listener) => {
        // If the HTTP server listens again by then, `isClosing` is false, and these clients stay.
        void endUpgrades({ engine, httpServer }).then(() => this.isClosing && end());
        return close(listener);
      };
    }
  }

  /**
   * Sends a client an id that also names the server of its session. On this server the session keeps its own id, because programs and
   * packages such as `@socket.io/sticky` use it.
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

  /**
   * A proxy or a browser may repeat a request for messages whose answer was lost on its way through another server. The client has to
   * notice that it misses messages, so its session ends.
   */
  private endIfRepeated(req: IncomingMessage): void {
    const client = this.engine.clients[sessionId(req)];
    const { t, transport } = query(req);
    const text = String(t ?? "");
    // Clients for .NET and Python send the time as `t`, some in seconds, so that two requests can have the same value.
    if (client?.transport.name !== "polling" || req.method !== "GET" || transport !== "polling" || !/[^\d.]/.test(text)) {
      return;
    }
    const last = this.polls.get(client);
    const at = performance.now();
    this.polls.set(client, { text, at });
    // Some clients send the same `t` with all requests, and those for Dart send the time in milliseconds.
    const isNew = last?.text !== text || at - last.at < SOON_MS || (client.request && query(client.request).t === t);
    if (!isNew) {
      client.transport.onError("an answer was lost");
    }
  }

  private handleRequest(req: IncomingMessage, res: ServerResponse): void {
    const id = sessionId(req);
    // The HTTP server closes when all connections have ended. Over a new connection, the client reaches another server.
    const endConnection = () => (res.shouldKeepAlive &&= !this.isClosing);
    const answer = () => {
      endConnection();
      this.findHandlers(id).handleRequest(req, res);
    };
    if (!this.isElsewhere(id)) {
      return answer();
    }
    const { maxHttpBufferSize, maxBufferedChunks = Infinity, httpRequestBodyTimeout } = this.engine.opts;
    const parts: Buffer[] = [];
    let bytes = 0;
    let late: NodeJS.Timeout | undefined;
    const stop = () => {
      clearTimeout(late);
      req.off("data", take).off("end", pass);
      res.off("close", breakOff);
      this.detours.delete(reading);
    };
    // The session ends, as on its own server.
    const breakOff = () => (req.method === "POST" ? pass(Buffer.from(CLOSE)) : stop());
    // With the limits of engine.io.
    const refuse = () => {
      if (!res.headersSent) {
        res.writeHead(408).end();
      }
      breakOff();
      req.destroy();
    };
    const take = (part: Buffer) => {
      parts.push(part);
      bytes += part.length;
      if (bytes > maxHttpBufferSize || parts.length > maxBufferedChunks) {
        // The other server refuses what is too large, and ends the session. If its own limit is higher, it finds no packet in this text.
        pass(Buffer.alloc(Math.min(bytes, maxHttpBufferSize + 1), "x"));
        req.pause();
        res.once("finish", () => req.destroy());
      }
    };
    const pass = (body = Buffer.concat(parts)) => {
      stop();
      const detour = this.anyServer.detours.passRequest(req, res, encodeURIComponent(id), body, endConnection, answer);
      if (!res.closed) {
        this.detours.add(detour);
        res.once("close", () => this.detours.delete(detour));
      }
    };
    // A server that closes does not wait for the rest of a request.
    const reading: Detour = {
      destroy: () => {
        // `closeInSlices` may come later.
        if (this.detours.has(reading)) {
          stop();
          answer();
        }
      },
    };
    if (req.readableEnded) {
      // The program has read it before.
      return pass();
    }
    this.detours.add(reading);
    res.once("close", breakOff);
    if (httpRequestBodyTimeout) {
      late = setTimeout(refuse, httpRequestBodyTimeout);
    }
    // The program may have paused it.
    req.on("data", take).on("end", pass).resume();
  }

  private handleUpgrade(req: IncomingMessage, socket: Connection, head: Buffer): void {
    const id = sessionId(req);
    const answer = () => this.findHandlers(id).handleUpgrade(req, socket, head);
    if (!this.isElsewhere(id)) {
      return answer();
    }
    if (this.isClosing) {
      // The client goes on with long-polling.
      socket.destroy();
      return;
    }
    this.upgradedAt = performance.now();
    const ended = () => this.detours.delete(detour);
    const detour: Detour = this.anyServer.detours.passUpgrade(req, socket, head, encodeURIComponent(id), ended, answer);
    this.detours.add(detour);
  }

  /** Whether the session with this id is on another server. */
  private isElsewhere(id: string): boolean {
    const { sessions, native } = this.anyServer;
    return id !== "" && !Object.hasOwn(this.engine.clients, id) && !sessions.has(id) && native.isElsewhere(encodeURIComponent(id));
  }

  private findHandlers(id: string): Handlers {
    return (this.anyServer.sessions.get(id) ?? this).own;
  }
}

/** Makes a Socket.IO server refuse new clients, until its HTTP server listens again or the result is called. */
export function refuseClients({ engine, httpServer }: any): () => void {
  const { allowRequest } = engine.opts;
  // First, so that the original function is restored last if this is called twice.
  httpServer?.prependOnceListener("listening", () => (engine.opts.allowRequest = allowRequest));
  const reason = "the server is closing";
  const refuse = (req: any, answer: unknown): unknown => {
    if (typeof answer !== "function") {
      // `@socket.io/bun-engine` also asks about the requests of open sessions, and waits for a promise.
      return new URL(req.url).searchParams.has("sid") ? Promise.resolve() : Promise.reject(reason);
    }
    if (!engine.onWebSocket) {
      // On uWebSockets.js.
      return answer(reason, false);
    }
    // With status 503, load balancers send the request to another server. engine.io would answer 403, and the client would wait.
    const { res, socket } = req;
    if (!res) {
      // Without a listener, an error would end the process.
      socket.on("error", () => {});
      socket.end("HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", () => socket.destroy());
    } else if (!res.headersSent) {
      res.shouldKeepAlive = false;
      res.writeHead(503).end(reason);
    }
    // As engine.io does.
    engine.emit("connection_error", { req, code: 4, message: "Forbidden", context: { message: reason } });
  };
  engine.opts.allowRequest = refuse;
  return () => {
    // Otherwise a later call refuses clients for its own reason.
    if (engine.opts.allowRequest === refuse) {
      engine.opts.allowRequest = allowRequest;
    }
  };
}

/**
 * Passes on no more WebSockets, and waits until clients use the last ones. If a WebSocket ended before that, the official client would neither
 * use it nor go on with long-polling, and would notice only when a ping is missing.
 */
export async function endUpgrades({ engine, httpServer }: any): Promise<void> {
  const entrance = entrances.get(engine);
  const waitMs = entrance ? entrance.upgradedAt + UPGRADE_MS - performance.now() : 0;
  if (entrance && !entrance.isClosing) {
    entrance.isClosing = true;
    httpServer?.once("listening", () => (entrance.isClosing = false));
  }
  if (waitMs > 0) {
    await sleep(waitMs);
  }
}

/** The clients of a server of engine.io. `@socket.io/bun-engine` has them in a map. */
export function clientsOf({ clients }: any): any[] {
  return clients instanceof Map ? [...clients.values()] : Object.values(clients);
}

/** The requests and WebSockets that a server of engine.io passes on now, the oldest first. */
export function detoursOf(engine: object): Iterable<{ destroy(): unknown }> {
  return entrances.get(engine)?.detours ?? [];
}

/** The parameters of a request. */
function query(req: IncomingMessage & { _query?: Record<string, unknown> }): Record<string, unknown> {
  // engine.io uses the same field.
  return (req._query ??= Object.fromEntries(new URLSearchParams(req.url?.replace(/^[^?]*/, ""))));
}

/** The id of the session that a request names; empty for a new one. */
function sessionId(req: IncomingMessage): string {
  return String(query(req).sid ?? "");
}
