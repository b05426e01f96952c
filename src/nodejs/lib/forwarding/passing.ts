// Moves the connection of a WebSocket upgrade between workers that share a port. `bridge/workers/passing` sends the descriptor.
//
// The first worker's HTTP server sees the connection close, and the owner's `upgrade` listeners never get it.
// An owner at its limit of open files cannot take the connection. It warns, and the client stays on long-polling.

import { IncomingMessage, createServer } from "node:http";
import { Socket } from "node:net";
import { recognizer } from "../internals/recognize";
import type { NodeRequest, NodeSocket } from "../internals/types";
import type { NativePassing } from "../native";
import type { Connection } from "./engine-io";
import { findHandle } from "./forwarder";
import { headersWithConnection, headersWithState, setRemote } from "./request-state";

/** The listener with which an HTTP server begins to parse a connection. */
const [PARSER] = createServer().listeners("connection");
const isEngineUpgradeListener = recognizer("upgradeListener");

/** Workers of other versions read this too. */
interface PassedRequest {
  port: string;
  url: string | undefined;
  rawHeaders: string[];
  /** The bytes after the request, in Base64. */
  head: string;
  remoteAddress: string | undefined;
  remotePort: number | undefined;
  /** Whether it is routed by key, and no listener has seen it. */
  isKeyed?: boolean;
}

type Servers = Pick<NodeSocket, "server" | "_server">;

export class Passing {
  /** The servers behind each port. The engine limits the number of ports. */
  private readonly ports = new Map<string, Servers>();

  constructor(private readonly native: NativePassing) {}

  /** Lets the other workers of its port pass the WebSocket of the session that this request has begun. */
  expect({ socket, _addHeaderLines }: NodeRequest): void {
    const port = socket && _addHeaderLines && findHandle(socket) && portOf(socket);
    if (port && this.native.expect(port)) {
      const { server, _server } = socket as NodeSocket;
      this.ports.set(port, { server, _server });
    }
  }

  /** Passes a connection to the owner of the session `id`. Returns false if the upgrade has to be forwarded instead. */
  pass(req: IncomingMessage, socket: Connection, head: Buffer, id: string, isKeyed = false): boolean {
    const handle = req.method === "GET" && socket.readableLength === 0 && findHandle(socket);
    const port = handle && portOf(socket as Socket);
    if (!handle || !port) {
      return false;
    }
    const { remoteAddress, remotePort } = req.socket;
    const request: PassedRequest = {
      port,
      url: req.url,
      rawHeaders: isKeyed ? headersWithConnection(req) : headersWithState(req),
      head: head.toString("base64"),
      remoteAddress,
      remotePort,
      isKeyed,
    };
    if (!this.native.pass(id, port, handle.fd, JSON.stringify(request))) {
      return false;
    }
    // Unlike `end`, this only closes the descriptor of this process.
    socket.destroy();
    return true;
  }

  /** Takes a passed connection, and returns its request and the bytes after that. Returns nothing if the connection has ended. */
  adopt(number: number, text: string): [req: IncomingMessage, head: Buffer, isKeyed: boolean] | undefined {
    const fd = this.native.take(number);
    if (fd === null) {
      return undefined;
    }
    const {
      port,
      url,
      rawHeaders,
      head,
      remoteAddress,
      remotePort,
      isKeyed = false,
    }: PassedRequest = JSON.parse(text);
    const socket = new Socket({ fd, readable: true, writable: true, allowHalfOpen: true });
    // Without a listener, an error would end the process. `close` follows.
    socket.on("error", ignore);
    const isProxied =
      remoteAddress !== undefined &&
      (remoteAddress !== socket.remoteAddress || remotePort !== socket.remotePort);
    if (isProxied) {
      setRemote(socket, remoteAddress, remotePort);
    }
    attach(socket, this.ports.get(port) ?? {}, isProxied);
    const req: NodeRequest = new IncomingMessage(socket);
    req._addHeaderLines?.(rawHeaders, rawHeaders.length);
    const version = { httpVersion: "1.1", httpVersionMajor: 1, httpVersionMinor: 1 };
    Object.assign(req, version, { method: "GET", url, upgrade: true, complete: true }).push(null);
    return socket.destroyed ? undefined : [req, Buffer.from(head, "base64"), isKeyed];
  }
}

/** The same text in all workers that share the port or the Unix socket of this connection. */
function portOf(socket: Socket): string | undefined {
  // Packages for the PROXY protocol override the socket's own getters.
  const { address, port } = Socket.prototype.address.call(socket) as { address?: string; port?: number };
  const name = port ? `${address} ${port}` : (socket as NodeSocket)._server?.address();
  return typeof name === "string" ? `node ${name}` : undefined;
}

/**
 * Makes a socket one of its server's connections. `close` then waits for it, so packages that end the connections in a shutdown, such as
 * http-terminator, have to learn of it too. If the listeners read a PROXY header instead, they must not get the connection again, and it does not count.
 */
function attach(socket: Socket, servers: Servers, isProxied: boolean): void {
  const { server, _server } = servers;
  Object.assign(socket, { server });
  const listeners = server?.rawListeners("connection") ?? [];
  if (isProxied || !listeners.includes(PARSER)) {
    return;
  }
  // An application may end the sockets that its own `upgrade` listener has seen, and `close` would then wait for this one in vain.
  const hasOwnUpgrades = !server?.listeners("upgrade").every(isEngineUpgradeListener);
  if (_server && (_server.listening || _server._connections) && !hasOwnUpgrades) {
    Object.assign(socket, { _server });
    _server._connections!++;
  }
  listeners.forEach((listener) => listener === PARSER || listener.call(server, socket));
}

function ignore(): void {}
