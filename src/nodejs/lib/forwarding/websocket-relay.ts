// Forwards a WebSocket that a framework, such as Nuxt, has accepted itself. Its handshake is over and the framework parses its frames, so the
// connection cannot be spliced. A second WebSocket is opened instead, which the owner sees as an ordinary forwarded upgrade, and messages are relayed.
//
// The owner applies its `engine.use` middleware and `maxHttpBufferSize`, which `onWebSocket` skips for local clients, and its response headers do not
// reach the client. If the framework still accepts WebSockets after `io.close()` has returned, their clients stay on long-polling.

import type { IncomingMessage } from "node:http";
import type { Socket } from "node:net";
import { type Duplex, duplexPair } from "node:stream";
import { WebSocket } from "ws";
import { endWebSocket } from "../shutdown/hang-up";
import type { AcceptedWebSocket } from "../internals/types";
import { Warnings } from "../warnings";
import { type Forward, type Forwarder, type UpgradeRequest, endWhenIdle } from "./forwarder";
import { hopHeaders } from "./hop-headers";
import { RELAYED_HEADER, headersWithState } from "./request-state";

/** A sender is paused while more than this many of its bytes wait for the receiver. */
const MAX_PENDING_BYTES = 64 << 10;
/** The memory of a pending message beside its data, in bytes. */
const MESSAGE_BYTES = 128;
/** Headers that describe only the client's own connection, including the pseudo-headers of HTTP/2. */
const CONNECTION_HEADER = hopHeaders("sec-websocket-.*", "host", "upgrade", "content-length");
/** Close codes that are reported but never sent (RFC 6455, section 7.4.1). */
const NO_STATUS = 1005;
const ABNORMAL_CLOSURE = 1006;
const TOO_LARGE = 1009;

const warnings = new Warnings();

/** Whether a WebSocket has the interface of `ws` 8.4 or later. `instanceof` would fail: crossws bundles its own copy, and passes a proxy. */
export function canRelay(webSocket: AcceptedWebSocket): boolean {
  return (["on", "send", "pause", "resume", "close", "terminate"] as const).every(
    (name) => typeof webSocket[name] === "function",
  );
}

/** Relays an open WebSocket to the owner of the session `id`, or closes it if the owner refuses. Calls `onEnd` once both sides have closed. */
export function relayWebSocket(
  forwarder: Forwarder,
  req: IncomingMessage,
  client: AcceptedWebSocket,
  id: string,
  onEnd: () => void,
): Forward {
  const [near, far] = connectInMemory();
  let upgrade: Forward | undefined;
  let isEnding = false;
  // The URL is not used. The owner is trusted, so its messages have no size limit.
  const owner = new WebSocket("ws://localhost", {
    createConnection: () => near as unknown as Socket,
    perMessageDeflate: false,
    maxPayload: 0,
    finishRequest: (request) => {
      const key = String(request.getHeader("sec-websocket-key"));
      // Node.js writes the request of `ws` in one piece. It is replaced by one with the URL and headers of the client.
      far.once("data", () => {
        const onUpgradeEnd = (): void => endWhenIdle(req.socket);
        upgrade = forwarder.forwardUpgrade(
          upgradeRequest(req, key),
          far,
          Buffer.alloc(0),
          id,
          onUpgradeEnd,
          () => far.destroy(),
        );
        if (isEnding) {
          upgrade.destroy();
        }
      });
      request.end();
    },
  });
  relay(client, owner, () => owner.close());
  relay(owner, client, () => void endWebSocket(client, () => client.close()));
  let openSides = 2;
  const onClose = (): void => {
    if (--openSides === 0) {
      onEnd();
    }
  };
  client.on("close", onClose);
  owner.on("close", onClose);
  owner.on("close", (code) => {
    // The framework's own WebSockets bypass this limit, so a single server does not show the problem.
    if (code === TOO_LARGE) {
      warnings.warn(
        "size",
        "a client's message exceeded maxHttpBufferSize on the server that owns its session: raise that option of engine.io",
      );
    }
  });
  return {
    destroy: () => {
      // The relay passes on the end of its upgrade, after the last messages.
      isEnding = true;
      upgrade?.destroy();
    },
  };
}

/** When `far` is destroyed, `near` reads its remaining data and closes. A bare pair would wait for ever to write to the destroyed end. */
function connectInMemory(): [near: Duplex, far: Duplex] {
  const [near, far] = duplexPair();
  near.once("end", () => near.destroy()).once("close", () => far.destroy());
  // Deno does not pass this on by itself.
  far.once("close", () => near.push(null));
  // Only the network connection can tell a slow client from a stalled one, so this one never times out.
  return [near, Object.assign(far, { setTimeout() {} })];
}

function upgradeRequest(req: IncomingMessage, key: string): UpgradeRequest {
  const { url, headers, socket } = req;
  const rawHeaders = headersWithState(req);
  const host = String(headers.host ?? headers[":authority"] ?? "");
  const handshake = {
    Host: host,
    Connection: "Upgrade",
    Upgrade: "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": key,
    [RELAYED_HEADER]: "1",
  };
  const kept = rawHeaders.filter((_, index) => !CONNECTION_HEADER.test(rawHeaders[index - (index % 2)]));
  return { method: "GET", url, rawHeaders: [...Object.entries(handshake).flat(), ...kept], socket };
}

/** Relays one direction: the messages, with backpressure, and then the close. `end` passes on an end without a close frame. */
function relay(from: AcceptedWebSocket, to: AcceptedWebSocket, end: () => void): void {
  let pendingBytes = 0;
  /** The sends that wait for `to` to open. They count as pending. */
  const early: (() => void)[] = [];
  to.on("open", () => early.splice(0).forEach((send) => send()));
  from.on("message", (data, binary) => {
    if (to.readyState > WebSocket.OPEN) {
      return;
    }
    const bytes = data.byteLength + MESSAGE_BYTES;
    pendingBytes += bytes;
    if (pendingBytes > MAX_PENDING_BYTES) {
      from.pause();
    }
    const onSent = (): void => {
      pendingBytes -= bytes;
      if (pendingBytes === 0) {
        from.resume();
      }
    };
    const send = (): void => to.send(data, { binary }, onSent);
    if (to.readyState === WebSocket.CONNECTING) {
      early.push(send);
    } else {
      send();
    }
  });
  // Without a listener, an error would end the process. `close` follows.
  from.on("error", () => {});
  from.on("close", (code, reason) => {
    // A paused WebSocket would not read the response to its close frame.
    to.resume();
    // Unlike `terminate`, `close` delivers the pending messages first. `ws` limits it to 30 seconds.
    if (code === ABNORMAL_CLOSURE && to.readyState === WebSocket.OPEN) {
      end();
    } else if (code === NO_STATUS || code === ABNORMAL_CLOSURE) {
      to.close();
    } else {
      to.close(code, reason);
    }
  });
}
