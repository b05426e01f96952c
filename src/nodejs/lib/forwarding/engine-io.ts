// The parts of engine.io that forwarding uses, and the query parameters of its requests. Some of these members are private in its own types.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Duplex } from "node:stream";
import type { Session } from "../hang-up";

/** A client connection. Applications may give the HTTP server streams that are not OS sockets. */
export type Connection = Duplex & {
  setTimeout?(ms: number, listener?: () => void): unknown;
  setNoDelay?(): unknown;
};

/** The request handlers of an engine.io server. */
export type Handlers = Pick<EngineIo, "handleRequest" | "handleUpgrade" | "onWebSocket">;

/** A WebSocket of `ws`, as a framework passes it to engine.io. */
export interface AcceptedWebSocket {
  readonly readyState: number;
  on(event: "message", listener: (data: Buffer, isBinary: boolean) => void): unknown;
  on(event: "close", listener: (code: number, reason: Buffer) => void): unknown;
  on(event: "pong", listener: (data: Buffer) => void): unknown;
  on(event: "open" | "error", listener: () => void): unknown;
  send(data: Buffer, options: { binary: boolean }, onSent: () => void): void;
  send(text: string): void;
  pause(): void;
  resume(): void;
  close(code?: number, reason?: Buffer): void;
  terminate(): void;
}

/** An engine.io server. */
export interface EngineIo {
  /** Absent if the server does not use the Node.js HTTP server. */
  onWebSocket?(req: IncomingMessage, socket: Connection, webSocket: AcceptedWebSocket): void;
  opts: {
    transports?: string[];
    allowUpgrades?: boolean;
    allowEIO3?: boolean;
    maxHttpBufferSize: number;
    maxBufferedChunks?: number;
    httpRequestBodyTimeout?: number;
  };
  /** The local sessions, by id. */
  clients: Record<string, EngineSocket>;
  handleRequest(req: IncomingMessage, res: ServerResponse): void;
  handleUpgrade(req: IncomingMessage, socket: Connection, head: Buffer): void;
  on(event: "flush", listener: (socket: EngineSocket, packets: Packet[]) => void): void;
  close(): unknown;
}

export interface Packet {
  type: string;
  data: string;
}

export type EngineSocket = Session & {
  id: string;
  /** The Engine.IO protocol version. */
  protocol: number;
  /** The handshake request of the session. Absent with WebTransport. */
  request?: IncomingMessage;
  transport: { name: string; onError(reason: string): void };
  once(event: "close", listener: () => void): void;
};

/** The query parameters of a request. */
export function query(req: IncomingMessage & { _query?: Record<string, unknown> }): Record<string, unknown> {
  // engine.io uses the same field.
  return (req._query ??= Object.fromEntries(new URLSearchParams(req.url?.replace(/^[^?]*/, ""))));
}

/** The cache-busting parameter of a request; empty if it has none. */
export function token(req: IncomingMessage): string {
  return String(query(req).t ?? "");
}

/** The session id of a request; empty for a handshake. */
export function sessionId(req: IncomingMessage): string {
  return String(query(req).sid ?? "");
}
