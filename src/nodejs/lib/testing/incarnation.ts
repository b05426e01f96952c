// One incarnation of an application server in a test: traces its cluster events, and ends it. A restart creates a new one.

import type { Server as HttpServer } from "node:http";
import type { Socket } from "node:net";
import { Node } from "../node";
import type { Trace } from "./trace";

/** The parts of a Socket.IO server that the cluster uses. */
export interface SocketIoServer {
  of(namespace: string): { adapter: unknown };
  close(): unknown;
}

/** The result of the function that starts a server: its Socket.IO server, or an object that has it as `io`. */
export type Served = SocketIoServer | { io: SocketIoServer };

export class Incarnation<T extends Served> {
  readonly io: SocketIoServer;
  /** `undefined` if the server does not use roomcast. */
  readonly node: Node | undefined;
  private readonly http: HttpServer;
  private readonly connections = new Set<Socket>();

  constructor(
    readonly id: string,
    readonly served: T,
    trace: Trace,
  ) {
    const io = (served && ("io" in served ? served.io : served)) as SocketIoServer;
    const http = (io as { httpServer?: HttpServer } | undefined)?.httpServer;
    if (!http) {
      throw new TypeError(
        `${id}: the function has to return its Socket.IO server, or an object with it as \`io\`, on an HTTP server of Node.js`,
      );
    }
    this.io = io;
    this.http = http;
    http.on("connection", (socket: Socket) =>
      this.connections.add(socket.once("close", () => this.connections.delete(socket))),
    );
    const { node } = io.of("/").adapter as { node?: unknown };
    this.node = node instanceof Node ? node : undefined;
    if (!this.node) {
      trace.add(id, "started without the adapter of roomcast");
      return;
    }
    const others = this.node.members().slice(1);
    trace.add(
      id,
      others.length > 0
        ? `started, and has met ${others.map((member) => member.id).join(", ")}`
        : "started alone",
    );
    this.node.on("join", (member) => trace.add(id, `has met ${member.id}`));
    this.node.on("state", (member) => trace.add(id, `${member.id} is ${member.state}`));
    this.node.onLost = (gap): void =>
      trace.add(id, `lost ${gap.messages} messages ${gap.outgoing ? "to" : "from"} ${gap.id}`);
  }

  /** `undefined` until the server listens. */
  get url(): string | undefined {
    const address = this.http.address();
    if (!address || typeof address === "string") {
      return undefined;
    }
    const host = ["::", "0.0.0.0"].includes(address.address) ? "127.0.0.1" : address.address;
    return `http://${host.includes(":") ? `[${host}]` : host}:${address.port}`;
  }

  /** Ends the server as a crash does. Its packets must be cut off already. */
  async kill(): Promise<void> {
    this.node?.abort();
    await this.close();
  }

  /** Breaks the clients' connections, and leaves the cluster. */
  async close(): Promise<void> {
    this.connections.forEach((socket) => socket.destroy());
    await this.io.close();
    await this.node?.drain();
  }
}
