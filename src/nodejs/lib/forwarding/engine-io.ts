// The parts of engine.io that forwarding uses, and the query parameters of its requests. Some of these members are private in its own types.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Duplex } from "node:stream";

/** The connection of a client. Programs may give the HTTP server other streams than sockets of the system. */
export type Connection = Duplex & {
  setTimeout?(ms: number, listener?: () => void): unknown;
  setNoDelay?(): unknown;
};

/** What answers requests in a server of engine.io. */
export type Handlers = Pick<EngineIo, "handleRequest" | "handleUpgrade">;

/** A server of engine.io. */
export interface EngineIo {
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

export interface Packet {
  type: string;
  data: string;
}

export interface EngineSocket {
  id: string;
  /** The version of the protocol of Engine.IO. */
  protocol: number;
  /** The first request of the session. Missing with WebTransport. */
  request?: IncomingMessage;
  transport: { name: string; onError(reason: string): void };
  once(event: "close", listener: () => void): void;
}

/** The parameters of a request. */
export function query(req: IncomingMessage & { _query?: Record<string, unknown> }): Record<string, unknown> {
  // engine.io uses the same field.
  return (req._query ??= Object.fromEntries(new URLSearchParams(req.url?.replace(/^[^?]*/, ""))));
}

/** The id of the session that a request names; empty for a new one. */
export function sessionId(req: IncomingMessage): string {
  return String(query(req).sid ?? "");
}
