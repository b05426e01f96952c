// Sends one HTTP request to the holder of its key, and the response back. Both bodies stream with backpressure.

import { ClientRequest, type IncomingMessage, type ServerResponse } from "node:http";
import type { Socket } from "node:net";
import { hopHeaders } from "../forwarding/hop-headers";
import { MAX_HEADER_BYTES } from "../forwarding/index";
import type { RequestEvent } from "../forwarding/request-events";
import { headersWithConnection } from "../forwarding/request-state";
import type { NodeSocket } from "../internals/types";
import { nextTick } from "../timers";
import { onExchangeEnd } from "./exchange";

/** The length comes last in both directions, because Node.js recodes a `Content-Disposition` that follows it. */
const SKIPPED_HEADER = hopHeaders("content-length");
/** For other methods, Node.js announces a chunked body unless the request has a length. */
const WITHOUT_BODY = ["GET", "HEAD", "DELETE", "OPTIONS", "TRACE"];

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
  // Node.js writes a head without a body in the default encoding, and reads it as Latin-1.
  pipe.setDefaultEncoding("latin1");
  let forwarded: ClientRequest;
  try {
    // Tracers wrap the function `request`, and lose or change headers in this form.
    forwarded = new ClientRequest({
      method: req.method,
      path: req.url,
      headers: requestHeaders(event, req),
      createConnection: () => pipe,
      maxHeaderSize: MAX_HEADER_BYTES,
    });
  } catch {
    // The server's parser has accepted a character that the client's refuses.
    pipe.destroy();
    return fail();
  }
  // Otherwise the end of the response would end the upload.
  forwarded.shouldKeepAlive = true;
  if (event === "checkContinue") {
    forwarded.once("continue", () => res.writeContinue());
  }
  // A holder in Rust may accept an upgrade that this server has not seen as one.
  forwarded.on("upgrade", () => (pipe.destroy(), fail()));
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
    // Sends a head that has come alone. `flushHeaders` would send it as UTF-8.
    nextTick(() => response.complete || response.readableDidRead || res.write(Buffer.alloc(0)));
  });
  leaveTimeoutToHolder(req, res, forwarded);
  onExchangeEnd(req, res, upload(req, forwarded, pipe));
}

/** Sends the body, also after the response. Returns the function that closes the pipe. */
function upload(req: IncomingMessage, forwarded: ClientRequest, pipe: Socket): () => void {
  if (isChunked(req) || Number(req.headers["content-length"]) > 0) {
    // After its response, a request emits no `drain`.
    const send = (chunk: Buffer): void => {
      req.pause();
      forwarded.write(chunk, () => req.resume());
    };
    forwarded.flushHeaders();
    req.on("data", send).once("end", () => forwarded.end());
    // The client's connection can serve its next request only after the rest.
    pipe.once("close", () => req.off("data", send).resume());
  } else {
    forwarded.end();
  }
  return () => {
    // A connection or a stream can close while the last bytes wait here. In HTTP/2, an aborted request is `complete` too.
    const isComplete = req.httpVersionMajor === 1 ? req.complete : !req.destroyed && !req.aborted;
    if (isComplete && !forwarded.writableEnded) {
      req.removeAllListeners("data");
      for (let chunk = req.read(); chunk !== null; chunk = req.read()) forwarded.write(chunk);
      forwarded.end();
    }
    return forwarded.writableEnded ? pipe.destroySoon() : void pipe.destroy();
  };
}

/** The holder's handler can lift or handle `server.timeout`. So here it applies only while the client holds the response up, and afterwards. */
function leaveTimeoutToHolder(req: IncomingMessage, res: ServerResponse, forwarded: ClientRequest): void {
  const timeout = req.httpVersionMajor === 1 && (req.socket as NodeSocket).server?.timeout;
  if (timeout) {
    const restore = (): unknown => res.socket?.setTimeout(timeout);
    res.setTimeout(0).prependOnceListener("finish", restore);
    forwarded.once("response", (response) =>
      response
        .on("pause", restore)
        .on("end", restore)
        .on("resume", () => response.readableEnded || res.socket?.setTimeout(0)),
    );
  }
}

/** Ends an exchange so that its client sees an error. Without one, HTTP/2 reports a regular end; with one, HTTP/1 emits `clientError`. */
export function abortResponse(res: ServerResponse): void {
  if (res.req.httpVersionMajor === 2) {
    res.destroy(new Error("the response is incomplete"));
  } else {
    // A response that has ended has no connection, and its upload may go on.
    (res.writableFinished ? res.req : res).destroy();
  }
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
  } else if (req.headers["content-length"] !== undefined || !WITHOUT_BODY.includes(req.method!)) {
    headers.push("Content-Length", req.headers["content-length"] ?? "0");
  }
  // The pipe carries one request, but the holder must read an upload beyond its response.
  return [...headers, "Connection", "keep-alive"];
}

function writeHead(res: ServerResponse, response: IncomingMessage): void {
  const values = new Map<string, [name: string, ...values: string[]]>();
  for (const [name, value] of withoutHopHeaders(response.rawHeaders)) {
    values.set(name.toLowerCase(), [...(values.get(name.toLowerCase()) ?? [name]), value]);
  }
  const length = response.headers["content-length"];
  values.forEach(([name, ...all]) => res.setHeader(name, all.length === 1 ? all[0] : all));
  if (length !== undefined) {
    res.setHeader("Content-Length", length);
  }
  if (res.req.httpVersionMajor === 1) {
    res.statusMessage = response.statusMessage ?? "";
    res.shouldKeepAlive &&= !/\bclose\b/i.test(response.headers.connection ?? "");
  }
  res.writeHead(response.statusCode!);
}

function withoutHopHeaders(rawHeaders: string[]): [name: string, value: string][] {
  return rawHeaders.flatMap((name, index): [string, string][] =>
    index % 2 === 0 && !SKIPPED_HEADER.test(name) ? [[name, rawHeaders[index + 1]]] : [],
  );
}
