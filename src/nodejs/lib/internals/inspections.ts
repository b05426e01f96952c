// The code of other libraries that roomcast recognizes by its source or name. `recognize.ts` applies this table. (pure)
//
// In a bundle, a changed method or listener can pass for the application's own, and then gets the fallback without a warning.

import { TESTED } from "./members";

export interface Inspection {
  library: keyof typeof VERSIONS;
  /** Continues "roomcast does not recognize". */
  subject: string;
  /** A part of the subject's text. A source fragment has to survive minification. */
  pattern: string | RegExp;
  /** The text of a function is its source, unless this says otherwise. */
  reads?: "name" | "source without spaces";
  /**
   * Shows that a subject without the pattern is the library's all the same, and not the application's: its source is part of the library's loaded
   * exports, or matches this weaker pattern. Only then is a mismatch a failure.
   */
  evidence: "exports" | RegExp | "none";
  /** The effect of a mismatch. Continues "so". */
  fallback: string;
}

export type InspectionName = keyof typeof INSPECTIONS;

/** The oldest and the newest version in the tests. */
export const VERSIONS = {
  ...TESTED,
  ws: ["8.2.3", "8.23.4"],
  "@socket.io/admin-ui": ["0.5.1"],
  "@socket.io/redis-streams-adapter": ["0.3.1"],
  "@socket.io/sticky": ["2.0.1"],
  pm2: ["7.1.5"],
  "Node.js": ["26"],
};

const UNCHECKED = "its private members are not checked";

export const INSPECTIONS = {
  broadcast: bypassed("socket.io-adapter", "Adapter.broadcast", ".notifyOutgoingListeners("),
  apply: bypassed("socket.io-adapter", "Adapter.apply", "this.computeExceptSids("),
  computeExceptSids: bypassed("socket.io-adapter", "Adapter.computeExceptSids", "this.rooms.get("),
  writeToEngine: bypassed("socket.io", "Client.writeToEngine", "this.conn.write("),
  write: bypassed("engine.io", "Socket.write", "this.sendPacket("),
  sendPacket: bypassed("engine.io", "Socket.sendPacket", "this.packetsFn.push("),
  flush: bypassed("engine.io", "Socket.flush", "this.sentCallbackFn.push"),
  transportSend: bypassed("engine.io", "WebSocket.send", "this._canSendPreEncodedFrame("),
  sendFrame: bypassed("ws", "Sender.sendFrame", "this._socket.write(", "broadcasts take a slower path"),
  webSocketSend: bypassed(
    "ws",
    "WebSocket.send",
    "this._sender.send(",
    "binary broadcasts take a slower path",
  ),
  adminListener: {
    library: "@socket.io/admin-ui",
    subject: 'the "packetCreate" listener',
    // The whole listener: a version that does anything more has to see every packet.
    pattern: new RegExp(
      String.raw`^\(\{data(:[\w$]+)?\}\)=>\{(if\([\w$]+\)\{|[\w$]+&&\()` +
        String.raw`[\w$]+\._eventBuffer\.push\("packetsOut",(undefined|void0)\)[;,]` +
        String.raw`[\w$]+\._eventBuffer\.push\("bytesOut",(undefined|void0),Buffer\.byteLength\([\w$]+\)\)[;)}]+$`,
    ),
    reads: "source without spaces",
    evidence: /\.push\("(packets|bytes)Out",\s*(undefined|void 0)/,
    fallback: "broadcasts are written one by one",
  },
  upgradeListener: {
    library: "engine.io",
    subject: 'the "upgrade" listener',
    pattern: ".destroyUpgrade",
    evidence: "exports",
    fallback: "httpServer.close() does not wait for WebSockets that another worker has passed to this one",
  },
  stickyListener: {
    library: "@socket.io/sticky",
    subject: "the listeners",
    pattern: "sticky:connection",
    evidence: "exports",
    fallback:
      "this worker is not ready before its first connection, and its shutdown neither diverts new clients nor waits for HTTP requests",
  },
  wsServer: {
    library: "ws",
    subject: "the server class",
    pattern: /^WebSocketServer$/,
    reads: "name",
    evidence: "exports",
    fallback: "each forwarded WebSocket is watched for a refusal, as with another wsEngine",
  },
  streamsAdapter: {
    library: "@socket.io/redis-streams-adapter",
    subject: "the adapter class",
    // esbuild adds the underscore.
    pattern: /^_?RedisStreamsAdapter$/,
    reads: "name",
    evidence: /\bstatic nextOffset\(/,
    fallback: "alongside assumes that it keeps requests and server events in order with broadcasts",
  },
  bundledServer: {
    library: "socket.io",
    subject: "the bundled class Server",
    pattern: "this.sockets.serverSideEmit(",
    evidence: /this\.parentNsps\.keys\(/,
    fallback: UNCHECKED,
  },
  bundledNamespace: {
    library: "socket.io",
    subject: "the bundled class Namespace",
    pattern: "this.adapter.serverSideEmit(",
    evidence: /this\._fns\b/,
    fallback: UNCHECKED,
  },
  bundledEngine: {
    library: "engine.io",
    subject: "the bundled class Server",
    pattern: ".errorMessages[",
    evidence: /new this\.opts\.wsEngine\(/,
    fallback: UNCHECKED,
  },
  uwsEngine: {
    library: "engine.io",
    subject: "the class uServer",
    pattern: ".writeStatus(",
    evidence: /\.onAborted\(/,
    fallback: "it is checked for the private members that an HTTP server needs",
  },
  // Since Socket.IO 4.5.
  outgoingListeners: optional("socket.io", "Socket.onAnyOutgoing", "onAnyOutgoing("),
  attachmentLimit: optional("socket.io-parser", "the option maxAttachments", "maxAttachments"),
  // Not on uWebSockets.js.
  wsUpgrades: optional("engine.io", "the use of ws", "noServer"),
  pm2Fork: {
    library: "pm2",
    subject: "the script that runs an instance in fork mode",
    pattern: /[\\/]ProcessContainerFork\w*\.js$/,
    // `warnOfOtherInstances` reports the effect, whatever its cause.
    evidence: "none",
    fallback: "the instances do not find each other",
  },
  httpConnections: {
    library: "Node.js",
    subject: "the symbol for the connections of an HTTP server",
    pattern: /^http\.server\.connections$/,
    // Servers also lack it before they listen, and in other runtimes.
    evidence: "none",
    fallback: "a shutdown does not end quiet connections that are older than the Socket.IO server",
  },
} satisfies Record<string, Inspection>;

/** Some classes have no use for a private member. It is then expected only if their source passes this inspection. */
export const EXPECTED_WITH: Record<string, InspectionName | undefined> = {
  "Socket._anyOutgoingListeners": "outgoingListeners",
  "Socket.notifyOutgoingListeners": "outgoingListeners",
  "Decoder.opts": "attachmentLimit",
  "Engine.onWebSocket": "wsUpgrades",
};

/**
 * A method that shared frames bypass, unless it is wrapped. Instrumentation replaces methods on prototypes before roomcast is loaded, and copies
 * their names, so only the source identifies the original.
 */
function bypassed(
  library: Inspection["library"],
  subject: string,
  pattern: string,
  fallback = "broadcasts are written one by one",
): Inspection {
  return { library, subject, pattern, evidence: "exports", fallback };
}

/** A feature that some supported versions lack, so its absence is no failure. */
function optional(library: Inspection["library"], subject: string, pattern: string): Inspection {
  return { library, subject, pattern, evidence: "none", fallback: UNCHECKED };
}
