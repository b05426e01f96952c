// Requests and WebSockets of clients that other servers answer.

import type { IncomingMessage, ServerResponse } from "node:http";
import { Socket } from "node:net";
import type { NativeDetour, NativeNode } from "../native";
import type { Connection } from "./engine-io";

/** When a WebSocket has ended, how long its client may read nothing of what is left, in milliseconds. */
const LINGER_MS = 5000;
/** How long a message may take to arrive after its client has left, in milliseconds. */
const ABANDONED_POST_MS = 60_000;

/** What comes from the engine for a request or a WebSocket. */
interface ResponsePart {
  /** The number of the request. */
  detour: number;
  /** With the first part of the answer to a request. */
  status?: number;
  headers?: Record<string, string[]>;
  /** Whether more follows. Of a WebSocket, first that it is open, and then that it has ended. */
  more?: boolean;
  failed?: boolean;
}

/** A request or a WebSocket that is passed on. */
export interface Forward {
  /** Refuses the request, or closes the WebSocket. */
  destroy(): void;
}

/** Passes requests and WebSockets on, and calls `refuse` if the other server does not answer: then the session is unknown. */
export class Forwarder {
  private lastId = 0;
  /** What takes the answers from the engine, by the numbers of the requests. */
  readonly pending = new Map<number, (response: ResponsePart, part: Buffer) => void>();

  constructor(private readonly native: NativeNode) {}

  /** Passes a request of long-polling on. Calls `begin` right before the answer. */
  forwardRequest(req: IncomingMessage, res: ServerResponse, id: string, body: Buffer, beforeResponse: () => void, refuse: () => void): Forward {
    const requestId = this.nextId();
    const { remoteAddress = "", remotePort = 0 } = req.socket;
    // HTTP/2 has another name for the host, and HTTP/1.0 may have none.
    const host = req.headers.host === undefined ? ["host", req.headers[":authority"] ?? ""] : [];
    // Node.js takes characters in addresses that the engine refuses.
    const url = req.url?.replace(/[^!$-;=?-~]/g, (letter) => `%${letter.charCodeAt(0).toString(16).padStart(2, "0")}`);
    const head = JSON.stringify([req.method, url, ...host, ...req.rawHeaders]);
    const native = this.native.ask(requestId, id, remoteAddress, remotePort, head, body);
    const end = () => this.end(requestId, native);
    let isClientGone = res.closed || res.headersSent;
    const fail = () => {
      if (!this.pending.has(requestId)) {
        // It was refused before, or all of the answer is there.
        return;
      }
      end();
      if (res.headersSent) {
        res.destroy();
      } else if (!isClientGone) {
        refuse();
      }
    };
    res.on("close", () => {
      isClientGone = true;
      // What a client sends arrives, also if it does not wait for the answer.
      if (req.method !== "POST") {
        end();
      } else if (this.pending.has(requestId)) {
        setTimeout(end, ABANDONED_POST_MS).unref();
      }
    });
    this.pending.set(requestId, ({ status, headers = {}, more, failed }, part) => {
      if (isClientGone) {
        return end();
      }
      if (failed) {
        return fail();
      }
      if (status) {
        beforeResponse();
        // Packages such as `compression` expect a text where there is one value.
        Object.entries(headers).forEach(([name, values]) => res.setHeader(name, values.length === 1 ? values[0] : values));
        res.writeHead(status);
        if (more) {
          res.on("drain", () => native.more());
        }
      }
      // The memory of `part` is used again.
      const data = Buffer.from(part);
      if (more) {
        // Programs and packages such as `compression` replace `write`. Then it may lose its callback, or return nothing.
        if ((res.write(data) as unknown) !== false) {
          native.more();
        }
      } else {
        this.pending.delete(requestId);
        res.end(data);
      }
    });
    return { destroy: fail };
  }

  /** Passes the request for a WebSocket on, and then the WebSocket. Calls `ended` at its end. */
  forwardUpgrade(req: IncomingMessage, socket: Connection, head: Buffer, id: string, onEnd: () => void, refuse: () => void): Forward {
    const requestId = this.nextId();
    const { remoteAddress = "", remotePort = 0 } = req.socket;
    const headers = req.rawHeaders.map((text, index) => text + (index % 2 ? "\r\n" : ": ")).join("");
    const request = Buffer.concat([Buffer.from(`${req.method} ${req.url} HTTP/1.1\r\n${headers}\r\n`, "latin1"), head]);
    const native = this.native.askUpgrade(requestId, id, remoteAddress, remotePort, request);
    const end = () => {
      this.end(requestId, native);
      onEnd();
    };
    const leave = () => {
      end();
      socket.destroy();
    };
    // Without a listener, an error would end the process. `close` follows.
    socket.on("error", () => {});
    socket.once("end", leave).once("close", leave);
    this.pending.set(requestId, ({ more, failed }) => {
      if (more) {
        socket.off("end", leave);
        splice(socket, native, leave);
      } else if (failed) {
        socket.off("end", leave).off("close", leave);
        end();
        refuse();
      } else {
        end();
        if ((socket as any)._handle === null) {
          // The engine has the connection.
          socket.destroy();
        } else {
          endWhenIdle(socket);
        }
      }
    });
    return { destroy: leave };
  }

  /** The engine has 32 bits for the number of a request. */
  private nextId(): number {
    this.lastId = (this.lastId % 0xffff_ffff) + 1;
    return this.lastId;
  }

  private end(requestId: number, native: NativeDetour): void {
    if (this.pending.delete(requestId)) {
      native.end();
    }
  }
}

/** Connects a client with the WebSocket that another server has opened for it. */
function splice(socket: Connection, native: NativeDetour, leave: () => void): void {
  // engine.io does the same for its own WebSockets.
  socket.setTimeout?.(0);
  socket.setNoDelay?.();
  const handle = findHandle(socket);
  let upstreamFd: number | null;
  try {
    upstreamFd = native.connect(handle?.fd, socket.read() ?? Buffer.alloc(0));
  } catch {
    // This process has too many open files, or it runs on Windows. The engine answers that the request has failed.
    return;
  }
  if (handle) {
    // The engine has the connection now. For the HTTP server and the program, the socket stays open as long as the WebSocket.
    handle.close();
    // Node.js calls `_final` when the program ends the socket.
    Object.assign(socket, { _handle: null, _final: leave });
    // Another server of engine.io on the same HTTP server ends sockets that nobody has written to.
    Object.defineProperty(socket, "bytesWritten", { value: 1 });
  }
  if (upstreamFd === null) {
    return;
  }
  // When the client has left, the engine still passes on what it has sent.
  socket.off("close", leave);
  const upstream = openSocket(upstreamFd);
  upstream.on("error", () => {});
  socket.pipe(upstream).pipe(socket, { end: false });
  socket.on("close", () => upstream.destroy());
  upstream.on("close", () => socket.end(() => socket.destroy()));
}

/** Ends the connection of a client that reads nothing more. */
function endWhenIdle(socket: Connection): void {
  const end = () => socket.destroy();
  if (socket.setTimeout) {
    socket.setTimeout(LINGER_MS, end);
  } else {
    setTimeout(end, LINGER_MS).unref();
  }
}

/**
 * What Node.js has for a connection that the engine can take over, so that the data costs the event loop nothing. That does not work with
 * HTTPS, and with streams that are no sockets of the system.
 */
function findHandle(socket: any): { fd: number; close(): void } | undefined {
  const { _handle: handle, encrypted, writableLength } = socket;
  // In Deno, `fd` is another number.
  const isPlain = socket instanceof Socket && !encrypted && writableLength === 0 && !("deno" in process.versions);
  return isPlain && handle?.fd >= 0 ? handle : undefined;
}

export function openSocket(fd: number): Socket {
  return new Socket({ fd, readable: true, writable: true });
}
