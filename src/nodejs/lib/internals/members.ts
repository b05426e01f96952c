// The features that need each private member. The compiler keeps this table in step with `Private`. (pure)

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
  "engine.io": ["6.1.3", "6.6.13"],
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
    run: ["keepMissed"],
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
