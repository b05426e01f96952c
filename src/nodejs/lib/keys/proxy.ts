// Sends one HTTP request to the holder of its key, and the response back. Both bodies stream with backpressure.

import { type IncomingMessage, type OutgoingHttpHeaders, type ServerResponse, request } from "node:http";
import type { Socket } from "node:net";
import { MAX_HEADER_BYTES } from "../forwarding/index";
import type { RequestEvent } from "../forwarding/request-events";
import { headersWithConnection } from "../forwarding/request-state";
import { onExchangeEnd } from "./exchange";

/** Headers that describe one hop, including the pseudo-headers of HTTP/2. */
const HOP_HEADER = /^(:|(connection|keep-alive|proxy-connection|transfer-encoding)$)/i;
/** For other methods, Node.js announces a chunked body unless the request has a length. */
const WITHOUT_BODY = ["GET", "HEAD", "DELETE", "OPTIONS", "TRACE"];
const STATUSES_WITHOUT_BODY = [204, 304];

/**
 * @param onResponse - called right before the response head is written
 * @param refuse - called if no response has begun
 */
export function proxy(
  event: RequestEvent,
  req: IncomingMessage,
  res: ServerResponse,
  pipe: Socket,
  onResponse: (isEventStream: boolean) => void,
  refuse: () => void,
): void {
  const fail = (): void => {
    if (!res.headersSent && !res.closed) {
      refuse();
    } else if (!res.writableEnded) {
      abortResponse(res);
    }
  };
  onExchangeEnd(req, res, () => pipe.destroy());
  // Node.js writes a head without a body in the default encoding, and reads it as Latin-1.
  pipe.setDefaultEncoding("latin1");
  let forwarded;
  try {
    const { method, url: path } = req;
    // The types lack the form of `rawHeaders`.
    const headers = requestHeaders(event, req) as unknown as OutgoingHttpHeaders;
    forwarded = request({
      method,
      path,
      headers,
      createConnection: () => pipe,
      maxHeaderSize: MAX_HEADER_BYTES,
    });
  } catch {
    // The server's parser has accepted a character that the client's refuses.
    return fail();
  }
  if (event === "checkContinue") {
    forwarded.once("continue", () => res.writeContinue());
  }
  // A holder in Rust may accept an upgrade that this server has not seen as one.
  forwarded.on("upgrade", fail);
  forwarded.on("error", fail).on("response", (response) => {
    onResponse(/^text\/event-stream/i.test(response.headers["content-type"] ?? ""));
    try {
      writeHead(res, response);
    } catch {
      // HTTP/2 forbids some headers.
      return abortResponse(res);
    }
    response
      .on("error", fail)
      .once("end", () => res.addTrailers(response.trailers))
      .pipe(res);
    // The holder may respond before it has read the upload. The connection can serve its next request only after the rest.
    res.once("finish", () => req.unpipe(forwarded).resume());
  });
  if (isChunked(req) || Number(req.headers["content-length"]) > 0) {
    forwarded.flushHeaders();
    req.pipe(forwarded);
  } else {
    forwarded.end();
  }
}

/** Ends a response so that its client sees an error. Without one, HTTP/2 reports a regular end; with one, HTTP/1 emits `clientError`. */
export function abortResponse(res: ServerResponse): void {
  res.destroy(res.req.httpVersionMajor === 2 ? new Error("the response is incomplete") : undefined);
}

function isChunked(req: IncomingMessage & { stream?: { endAfterHeaders: boolean } }): boolean {
  return req.stream
    ? !req.stream.endAfterHeaders && !req.headers["content-length"]
    : "transfer-encoding" in req.headers;
}

function requestHeaders(event: RequestEvent, req: IncomingMessage): string[] {
  const isAnswered = (name: string): boolean => event === "request" && name.toLowerCase() === "expect";
  const headers = withoutHopHeaders(headersWithConnection(req))
    .filter(([name]) => !isAnswered(name))
    .flat();
  if (req.headers.host === undefined) {
    headers.push("Host", String(req.headers[":authority"] ?? ""));
  }
  if (isChunked(req)) {
    headers.push("Transfer-Encoding", req.headers["transfer-encoding"] ?? "chunked");
  } else if (req.headers["content-length"] === undefined && !WITHOUT_BODY.includes(req.method!)) {
    headers.push("Content-Length", "0");
  }
  return [...headers, "Connection", "close"];
}

function writeHead(res: ServerResponse, response: IncomingMessage): void {
  const values = new Map<string, [name: string, ...values: string[]]>();
  for (const [name, value] of withoutHopHeaders(response.rawHeaders)) {
    values.set(name.toLowerCase(), [...(values.get(name.toLowerCase()) ?? [name]), value]);
  }
  // Node.js recodes a `Content-Disposition` that follows the length.
  const length = response.headers["content-length"];
  values.delete("content-length");
  values.forEach(([name, ...all]) => res.setHeader(name, all.length === 1 ? all[0] : all));
  if (length !== undefined) {
    res.setHeader("Content-Length", length);
  }
  if (res.req.httpVersionMajor === 1) {
    res.statusMessage = response.statusMessage ?? "";
  }
  res.writeHead(response.statusCode!);
  if (length === undefined && res.req.method !== "HEAD" && !STATUSES_WITHOUT_BODY.includes(res.statusCode)) {
    // `flushHeaders` would send the head as UTF-8.
    res.write(Buffer.alloc(0));
  }
}

function withoutHopHeaders(rawHeaders: string[]): [name: string, value: string][] {
  return rawHeaders.flatMap((name, index): [string, string][] =>
    index % 2 === 0 && !HOP_HEADER.test(name) ? [[name, rawHeaders[index + 1]]] : [],
  );
}
