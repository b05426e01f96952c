// Socket.IO, engine.io, `ws` and Node.js as this package sees them. No other file of the server declares their private members.
//
// `Private` has the members that are private, protected or undocumented in their library. Each needs a row in `members.ts`.

import type { EventEmitter } from "node:events";
import type { IncomingMessage, Server as NodeHttpServer, ServerResponse } from "node:http";
import type { Duplex } from "node:stream";
import type { BroadcastOptions } from "socket.io-adapter";
import type { Packet } from "../writes/batch";
import type { Part } from "../writes/frames";

export interface Private {
  Server: {
    _nsps: Map<string, Namespace>;
    _parser: object;
    encoder: object;
    /** Before Socket.IO 4.6, it is set after the first adapter. */
    opts?: {
      cleanupEmptyChildNamespaces?: boolean;
      upgradeTimeout?: number;
      connectionStateRecovery?: object;
      maxHttpBufferSize?: number;
      pingInterval?: number;
      pingTimeout?: number;
    };
    parentNsps: Map<unknown, unknown>;
  };
  Namespace: {
    _ids: number;
    _onServerSideEmit(args: unknown[]): void;
    /** With `cleanupEmptyChildNamespaces`, a child has its own version, which also closes it after its last socket. */
    _remove?(socket: Socket): void;
    _preConnectSockets?: Map<string, Socket>;
    /** The middlewares, and the method that runs them. An emitter's namespace has neither. */
    _fns?: unknown[];
    run?(socket: Socket, done: (error?: Error) => void): void;
    emitReserved?(event: string, socket: Socket): unknown;
  };
  Socket: {
    acks: Map<number, unknown>;
    /** The modifiers of the next emit. */
    flags?: { timeout?: number };
    pid?: string;
    packet(packet: SocketPacket, options?: object): void;
    onevent(packet: SocketPacket): void;
    ack(id: number): () => void;
    /** Runs the middlewares of an event. */
    run?(packet: unknown[], done: (error?: Error) => void): void;
    emitReserved?(event: string, ...args: unknown[]): unknown;
    leaveAll(): void;
    _onclose(...args: unknown[]): unknown;
    _cleanup?(): void;
    /** The middlewares of its events. */
    fns?: unknown[];
    _anyListeners?: unknown[];
    _anyOutgoingListeners?: unknown[];
    notifyOutgoingListeners?(packet: object): void;
  };
  Client: {
    server?: Server;
    writeToEngine(parts: Part[], options: object): void;
  };
  BroadcastOperator: {
    adapter?: object;
    rooms?: Set<string>;
    exceptRooms?: Set<string>;
    flags?: BroadcastOptions["flags"];
  };
  Adapter: {
    encoder: object;
    apply(opts: BroadcastOptions, action: (socket: Socket) => void): void;
    _encode(packet: object, options: object): Part[];
    computeExceptSids?: unknown;
  };
  Decoder: {
    opts?: Record<string, unknown>;
  };
  Engine: {
    /** The local sessions, by id. */
    clients: Record<string, Connection>;
    /** Absent if the server does not use the Node.js HTTP server. */
    onWebSocket?(req: Request, socket: Duplex, webSocket: AcceptedWebSocket): void;
  };
  Request: {
    _query?: Record<string, unknown>;
  };
  Connection: {
    id: string;
    server: Engine;
    upgrading?: boolean;
    writeBuffer: Packet[];
    sendPacket?(type: "ping" | "noop"): void;
    flush(): void;
    onClose(reason: string): void;
  };
  Transport: {
    writable: boolean | 0;
    supportsBinary?: boolean;
    discard?(): void;
    onError(reason: string): void;
  };
  PollingTransport: {
    res?: PollResponse;
    write?(payload: unknown, options: unknown): void;
    /** Set while the transport waits for a last poll. It ends that wait. */
    shouldClose?: (() => void) | null;
  };
  WebSocketTransport: {
    socket?: WebSocket;
    send?(packets: unknown[]): void;
    doClose?(onClosed?: () => void): void;
    /** Completes a write. Since engine.io 6.6, which also has the event `ready`. */
    _onSentLast?(): void;
    _canSendPreEncodedFrame?(packet: Packet): boolean;
  };
  WebSocket: {
    _socket?: Stream | null;
    _sender?: Sender;
  };
}

type PrivateOf<Owner extends keyof Private> = Private[Owner];

export interface Server extends PrivateOf<"Server"> {
  engine?: Engine;
  httpServer?: HttpServer;
  /** The main namespace. */
  sockets: Namespace;
  /** Since Socket.IO 4.6, like connection state recovery. */
  serverSideEmitWithAck?: unknown;
  bind(engine: Engine): unknown;
  close(listener?: (error?: Error) => void): unknown;
}

/** The listeners of an `EventEmitter`, by event. */
export interface Listeners {
  _events?: Record<
    string,
    ((...args: unknown[]) => unknown) | ((...args: unknown[]) => unknown)[] | undefined
  >;
}

export interface Namespace extends Listeners, PrivateOf<"Namespace"> {
  name: string;
  server: Server;
  sockets: Map<string, Socket>;
  adapter: { close(): unknown };
  listenerCount(event: string): number;
}

export interface Socket extends Listeners, PrivateOf<"Socket"> {
  id: string;
  nsp: Namespace;
  connected: boolean;
  recovered?: boolean;
  rooms: Set<any>;
  data: unknown;
  handshake: { issued: number; auth?: { roomcast?: unknown } };
  conn: Connection;
  client: Client;
  join(rooms: unknown): unknown;
  disconnect(close?: boolean): unknown;
  listenersAnyOutgoing?(): unknown[];
}

export interface SocketPacket {
  type: number;
  data?: any;
  id?: number;
}

export interface Client extends PrivateOf<"Client"> {
  conn: Connection;
}

/** An engine.io server. */
export interface Engine extends EventEmitter, PrivateOf<"Engine"> {
  opts: {
    path?: string;
    addTrailingSlash?: boolean;
    transports?: string[];
    allowUpgrades?: boolean;
    upgradeTimeout?: number;
    allowEIO3?: boolean;
    wsEngine?: { name: string };
    allowRequest?: any;
    perMessageDeflate?: false | { threshold?: number };
    maxHttpBufferSize: number;
    maxBufferedChunks?: number;
    httpRequestBodyTimeout?: number;
  };
  clientsCount: number;
  handleRequest(req: IncomingMessage, res: ServerResponse): void;
  handleUpgrade(req: IncomingMessage, socket: Duplex, head: Buffer): void;
  close(): unknown;
}

export type Request = IncomingMessage & Private["Request"];

/** An engine.io socket, which is one session. */
export interface Connection extends EventEmitter, PrivateOf<"Connection"> {
  readyState: string;
  /** The Engine.IO protocol version. */
  protocol: number;
  /** The handshake request. Absent with WebTransport. */
  request?: Request;
  transport: Transport;
  write: unknown;
  close(discard?: boolean): unknown;
}

export interface Transport
  extends
    EventEmitter,
    PrivateOf<"Transport">,
    PrivateOf<"PollingTransport">,
    PrivateOf<"WebSocketTransport"> {
  name: string;
  readyState: string;
  close(onClosed?: () => void): void;
}

/** The response to a poll. It holds its own copy of the packets until the client has read them. */
export interface PollResponse {
  socket?: Stream | null;
  writableFinished?: boolean;
  destroyed?: boolean;
  destroy?(): void;
}

/** A WebSocket of `ws`, or of another library with a part of its interface. */
export interface WebSocket extends PrivateOf<"WebSocket"> {
  readyState?: number;
  bufferedAmount?: number;
  extensions?: string;
  /** In uWebSockets.js only. */
  getBufferedAmount?(): number;
  send(data: string, ...optionsAndCallback: unknown[]): unknown;
  ping?(data: Buffer, mask: boolean, onWritten: () => void): unknown;
  on?(event: "pong", listener: (data: Buffer) => void): unknown;
  once?(event: "close", listener: () => void): unknown;
  prependListener?(event: "close", listener: (code: number) => void): unknown;
  terminate?(): unknown;
}

/** The part of `ws` that compresses, frames and writes messages. */
export interface Sender {
  _socket?: Stream;
  /** The bytes that are being compressed, or wait behind such a message. */
  _bufferedBytes?: number;
  send(data: Buffer, options: object, onWritten?: unknown): void;
  sendFrame(list: Buffer[], onWritten?: unknown): void;
}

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

// The private members of Node.js are not checked. Deno and Bun lack some of them, so each use has a fallback.

/** The TCP or TLS connection of a WebSocket, or the stream of a forwarded one. */
export interface Stream extends NodeSocket {
  encrypted?: boolean;
  /** Whether the forwarding server parses the frames, and sends each message by itself. */
  isRelayed?: boolean;
  writable: boolean;
  bytesWritten?: number;
  writableLength?: number;
  writableCorked?: number;
  write(data: Buffer): unknown;
  /** Takes all of a buffer that other clients get too, in order and without a callback. Returns false if it has taken nothing. */
  writeShared?(data: Buffer): boolean;
  cork?(): void;
  uncork(): void;
  end?(): unknown;
}

export interface NodeSocket {
  _handle?: Handle | null;
  _httpMessage?: { writableEnded?: boolean };
  parser?: unknown;
  /** The HTTP server that has parsed its requests, and the server that counts it as a connection. */
  server?: HttpServer | null | undefined;
  _server?: HttpServer | null | undefined;
}

export interface NodeProcess {
  _exiting?: boolean;
  _getActiveHandles?(): object[];
}

export interface NodeRequest extends IncomingMessage {
  _addHeaderLines?(rawHeaders: string[], count: number): void;
}

export interface NodeResponse extends ServerResponse {
  /** The head, once it is complete. */
  _header?: string | null;
}

export interface HttpServer extends NodeHttpServer {
  _handle?: Handle | null;
  _connections?: number;
}

/** The handle of a plain connection that has a descriptor. */
export interface SocketHandle {
  fd: number;
  close(): void;
}

interface Handle {
  fd?: number;
  bytesWritten?: number;
  /** The bytes that the kernel has not taken. */
  writeQueueSize?: number;
  /** With TLS, the handle of the TCP connection. */
  _parent?: Handle;
}

/** A server to which the Admin UI may have added its counters. They are no member of Socket.IO, and are checked where they are used. */
export type Instrumented = Server & {
  _eventBuffer?: { push(type: string, subType: undefined, count: number): void };
};
