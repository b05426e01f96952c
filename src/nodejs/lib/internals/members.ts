// The features that need each private member. The compiler keeps this table in step with `Private`. (pure)
//
// `check.ts` compares names, not behaviour. roomcast wraps these methods, on the objects of one server and its clients, and never on a prototype:
// - Readiness and shutdown: `io.bind`, `io.close`, `engine.onWebSocket` and `httpServer.close`. While closing, also `httpServer.emit`,
//   `httpServer.closeIdleConnections`, the option `allowRequest`, and a transport's `write` or `doClose`.
// - Running handlers: `run` and `emitReserved` of a namespace and a socket, and `socket.onevent`. Their listeners are replaced until the first one runs.
//   The exception is NestJS, where `shutdown/nest.ts` patches the prototype of the gateways' controller.
// - Clients that leave during a middleware: `namespace.run` and their `socket.join`; in old versions, `socket._onclose`.
// - The limit of namespaces: `namespace.run`.
// - Delayed upgrades: `close` of the new transport.
// - Reserved event names: `namespace.run` and `socket.emit`.
// - `anyServer`: the engine's `handleRequest`, `handleUpgrade`, `onWebSocket` and `close`. The session id in the handshake gets a suffix.
// - `batchWrites`: `close` of the connection and its transport, the WebSocket's `close` and `terminate`, and the methods that change a room's set or
//   `adapter.sids`. With `perMessageDeflate`, also `_canSendPreEncodedFrame` and `_sender.sendFrame`.
// - `keepMissed`: `namespace.run`, the socket's `packet`, `disconnect` and `_onclose`, and `send` of uWebSockets.js.
// - `connectionStateRecovery`: `namespace.run`, and the socket's `emit` and `packet`; with `cleanupEmptyChildNamespaces`, `namespace._remove`.
// - `informPresence`: `socket.onevent`.
// - `alongside`: the other adapter's message handlers, and its calls to its broker, such as `sSubscribe` and `sUnsubscribe`.
// - `keepUp`, in the client: the socket's `packet`, `onopen`, `onconnect` and `onevent`, and the manager's `open` and `decoder.add`.

import type { Private } from "./types";

/** `adapter` is always on, and includes the backlog limit and the graceful shutdown. Without one of its members, `batchWrites` is turned off. */
export type Feature =
  | "adapter"
  | "anyServer"
  | "keepMissed"
  | "connectionStateRecovery"
  | "informPresence"
  | "alongside"
  | "batchWrites";

export type Owner = keyof Private;

/** The oldest and the newest version in the tests. */
export const TESTED = {
  "socket.io": ["4.4.0", "4.8.4"],
  "engine.io": ["6.1.3", "6.6.14"],
  "socket.io-adapter": ["2.5.9"],
  "socket.io-parser": ["4.2.8"],
};

/** A member without a feature has a fallback where it is used. */
export const MEMBERS: { [O in Owner]: Record<keyof Private[O], Feature[]> } = {
  Server: {
    _nsps: ["adapter"],
    _parser: ["adapter"],
    encoder: ["adapter"],
    opts: ["adapter"],
    parentNsps: ["alongside"],
  },
  Namespace: {
    _ids: ["adapter"],
    _onServerSideEmit: ["adapter"],
    run: ["keepMissed", "connectionStateRecovery"],
    emitReserved: [],
    _remove: [],
    _preConnectSockets: [],
    _fns: [],
  },
  Socket: {
    acks: ["adapter"],
    pid: ["connectionStateRecovery"],
    packet: ["keepMissed", "connectionStateRecovery"],
    onevent: ["informPresence"],
    ack: ["informPresence"],
    _onclose: ["keepMissed"],
    _anyOutgoingListeners: ["keepMissed", "batchWrites"],
    notifyOutgoingListeners: ["keepMissed", "batchWrites"],
    flags: [],
    run: [],
    fns: [],
    _anyListeners: [],
    emitReserved: [],
    leaveAll: [],
    _cleanup: [],
  },
  Client: { writeToEngine: ["adapter"], server: [] },
  BroadcastOperator: { adapter: [], rooms: [], exceptRooms: [], flags: [] },
  Adapter: { encoder: ["adapter"], apply: ["adapter"], _encode: [], computeExceptSids: [] },
  Decoder: { opts: ["adapter"] },
  Engine: { clients: ["adapter"], onWebSocket: ["adapter"] },
  Request: { _query: ["adapter"] },
  Connection: {
    server: ["adapter"],
    upgrading: ["adapter"],
    writeBuffer: ["adapter"],
    id: ["anyServer"],
    sendPacket: ["keepMissed", "anyServer"],
    flush: ["connectionStateRecovery"],
    onClose: ["connectionStateRecovery"],
  },
  Transport: {
    writable: ["adapter"],
    onError: ["anyServer"],
    discard: ["connectionStateRecovery"],
    supportsBinary: [],
  },
  PollingTransport: { res: ["adapter"], write: ["adapter"], shouldClose: [] },
  WebSocketTransport: {
    socket: ["adapter"],
    send: ["adapter"],
    doClose: ["adapter"],
    _onSentLast: [],
    _canSendPreEncodedFrame: [],
  },
  WebSocket: { _socket: [], _sender: [] },
};
