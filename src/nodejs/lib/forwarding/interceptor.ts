// Hooks the request handlers of one engine.io server. A request for a session on another server is forwarded; all others reach engine.io.

import type { IncomingMessage, Server, ServerResponse } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import type { NativeNode } from "../native";
import { DuplicatePollDetector } from "./duplicate-polls";
import { type Connection, type EngineIo, type EngineSocket, type Handlers, type Packet, sessionId } from "./engine-io";
import type { Detour, Detours } from "./forwarder";

/** The packet of engine.io that ends a session. */
const CLOSE = "1";
/** How long a client takes at most until it uses its new WebSocket, in milliseconds. */
const UPGRADE_MS = 1000;

/** The forwarding state that the interceptors of one node share. */
export interface InterceptorHost {
  readonly native: Pick<NativeNode, "isElsewhere">;
  readonly sessions: Map<string, Entrance>;
  readonly detours: Detours;
  nameSession(id: string): string;
}

/** All servers of engine.io that pass requests on. */
export const entrances = new WeakMap<object, Entrance>();

/** Makes a server of engine.io pass on the requests whose session is on another server. */
export class Entrance {
  /** The original handlers of engine.io. */
  readonly own: Handlers;
  /** The requests and WebSockets that are passed on now, the oldest first. */
  readonly detours = new Set<Detour>();
  private readonly polls = new DuplicatePollDetector();
  /** When the last WebSocket was passed on, on the clock of `performance`. */
  upgradedAt = -Infinity;
  /** Whether no more WebSockets are passed on. */
  isClosing = false;

  constructor(
    readonly engine: EngineIo,
    /** Belongs to the latest adapter. */
    public anyServer: InterceptorHost,
    httpServer?: Server,
  ) {
    entrances.set(engine, this);
    const handleRequest = engine.handleRequest.bind(engine);
    this.own = {
      handleRequest: (req, res) => {
        this.polls.endIfRepeated(engine, req);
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

/** The requests and WebSockets that a server of engine.io passes on now, the oldest first. */
export function detoursOf(engine: object): Iterable<{ destroy(): unknown }> {
  return entrances.get(engine)?.detours ?? [];
}
