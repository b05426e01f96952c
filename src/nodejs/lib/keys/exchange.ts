// An HTTP exchange: its wait for a key or a holder, and its end.

import type { IncomingMessage, ServerResponse } from "node:http";
import { hold } from "../forwarding/turns";

/**
 * Begins the wait of a request. The returned function ends it, and says whether the request is still to be served.
 *
 * A client may send a change and leave at once, as a beacon does. Node.js discards the body when it reads the end of the connection, so that is not
 * read during the wait.
 */
export function beginWait(req: IncomingMessage & { upgrade?: boolean }): () => boolean {
  const { socket, method, upgrade } = req;
  const isHeld = req.httpVersionMajor === 1 && !upgrade && method !== "GET" && method !== "HEAD";
  if (isHeld) hold(socket, 1);
  // Without a listener, an error would end the process.
  if (upgrade) socket.on("error", () => {});
  return () => {
    if (isHeld) hold(socket, -1);
    // The application's listeners would miss this end.
    if (upgrade && socket.readableEnded) socket.destroy();
    return !socket.destroyed;
  };
}

/** Calls `listener` once: when the response has ended, and also an upload that is still being read by then. */
export function onExchangeEnd(req: IncomingMessage, res: ServerResponse, listener: () => unknown): void {
  const { socket } = req;
  // A pipelined response that is still queued when its connection closes gets no event of its own.
  const isQueued = !res.socket;
  const end = (): void => {
    req.off("close", end);
    socket.off("close", end);
    listener();
  };
  const onResponseEnd = (): void => {
    res.off("close", onResponseEnd);
    if (isQueued) socket.off("close", onResponseEnd);
    const isRead = req.listenerCount("data") + req.listenerCount("readable") > 0;
    // An HTTP/2 response closes only with its stream.
    if (!isRead || !req.readable || socket.destroyed || req.httpVersionMajor !== 1) {
      return void listener();
    }
    // After the response, a request does not learn of the end of its connection.
    req.on("close", end);
    socket.on("close", end);
  };
  res.on("close", onResponseEnd);
  if (isQueued) socket.on("close", onResponseEnd);
}
