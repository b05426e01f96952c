// The parts of engine.io that forwarding uses, and the query parameters of its requests.

import { type IncomingMessage, STATUS_CODES, type ServerResponse } from "node:http";
import type { Duplex } from "node:stream";
import type { Engine, Request } from "../internals/types";

/** A client connection. Applications may give the HTTP server streams that are not OS sockets. */
export type Connection = Duplex & {
  setTimeout?(ms: number, listener?: () => void): unknown;
  setNoDelay?(): unknown;
};

/** The request handlers of an engine.io server. */
export type Handlers = Pick<Engine, "handleRequest" | "handleUpgrade" | "onWebSocket">;

export interface Packet {
  type: string;
  data: string;
}

/** The query parameters of a request. */
export function query(req: Request): Record<string, unknown> {
  // engine.io uses the same field, and ignores a fragment too.
  return (req._query ??= Object.fromEntries(new URLSearchParams(req.url?.replace(/^[^?#]*|#.*/gs, ""))));
}

/** The cache-busting parameter of a request; empty if it has none. */
export function token(req: IncomingMessage): string {
  return String(query(req).t ?? "");
}

/** The session id of a request; empty for a handshake. */
export function sessionId(req: IncomingMessage): string {
  return String(query(req).sid ?? "");
}

/** Responds to a request with an error, and closes its connection. */
export function refuseRequest(res: ServerResponse, status: number, reason: string): void {
  res.shouldKeepAlive = false;
  res.writeHead(status, { "content-type": "text/plain" }).end(reason);
}

/** Responds to an upgrade request with an error, and closes its connection. `reason` is in ASCII. */
export function refuseUpgrade(socket: Connection, status: number, reason = ""): void {
  const headers = `Connection: close\r\nContent-Type: text/plain\r\nContent-Length: ${reason.length}`;
  // Without a listener, an error would end the process.
  socket.on("error", () => {});
  socket.end(`HTTP/1.1 ${status} ${STATUS_CODES[status]}\r\n${headers}\r\n\r\n${reason}`, () =>
    socket.destroy(),
  );
}
