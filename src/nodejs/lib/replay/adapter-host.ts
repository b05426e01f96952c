// Implements the `Host` of replay on an adapter. The namespace is hooked only if `keepMissed` is set.

import type { Namespace, Socket } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeNamespace } from "../native";
import type { Node } from "../node";
import type { Packets } from "../packets";
import type { Broadcasts } from "../writes/broadcasts";
import { admit } from "./admission";
import type { Host } from "./host";

/** The parts of the adapter that replay uses. */
interface AdapterParts {
  readonly nsp: Namespace;
  readonly node: Pick<Node, "options" | "ask" | "outgoing" | "warnings">;
  readonly packets: Packets;
  readonly broadcasts: Pick<Broadcasts, "send" | "begin">;
  readonly native: Pick<NativeNamespace, "session"> | undefined;
  readonly isClosed: boolean;
  readonly recovery: object | undefined;
  readonly replay: { close(id: string): void };
  socket(id: string): Socket | undefined;
}

export function hostOf(adapter: AdapterParts): Host {
  const { nsp, node, packets } = adapter;
  const isEnabled = node.options.keepMissed;
  const connecting = isEnabled && nsp.run && !nsp._preConnectSockets ? trackMiddlewares(adapter) : undefined;
  const handshakes = isEnabled && nsp.run ? keepHandshakes(adapter) : undefined;
  return {
    packets,
    isEnabled,
    hasRecovery: () => adapter.recovery !== undefined,
    socket: (id) => adapter.socket(id) ?? connecting?.get(id),
    handshake: (socket) =>
      handshakes?.has(socket) ? handshakes.get(socket) : socket.handshake.auth?.roomcast,
    openSession: (id, handshake) => (adapter.isClosed ? undefined : adapter.native?.session(id, handshake)),
    request: (end) => node.ask({ end }),
    flush: () => node.outgoing.flush(),
    broadcast: (packet, opts) => adapter.broadcasts.send(packet, opts),
    deliver: (opts) => adapter.broadcasts.begin<Socket>(opts),
    warn: (kind, text) => node.warnings.warn(kind, text),
  };
}

/** Keeps the field `roomcast` of each socket from before the middlewares, which may replace `auth` with a validated copy. */
function keepHandshakes({ nsp }: AdapterParts): WeakMap<Socket, unknown> {
  const handshakes = new WeakMap<Socket, unknown>();
  wrap(nsp, "run", (run) => (socket, done) => {
    const handshake = socket.handshake.auth?.roomcast;
    if (handshake === undefined) {
      return run(socket, done);
    }
    handshakes.set(socket, handshake);
    // Socket.IO discards a socket whose connection has closed meanwhile. The error makes sure that it never connects without its middlewares.
    admit(() =>
      socket.conn.readyState === "open" ? run(socket, done) : done(new Error("the connection has closed")),
    );
  });
  return handshakes;
}

/** Lists the sockets that are in a middleware. Older versions of Socket.IO have no such list, and do not tell the adapter of a rejection. */
function trackMiddlewares(adapter: AdapterParts): Map<string, Socket> {
  const { nsp } = adapter;
  const connecting = new Map<string, Socket>();
  wrap(nsp, "run", (run) => (socket, done) => {
    const forget = (): boolean => connecting.delete(socket.id);
    connecting.set(socket.id, socket);
    socket.conn.once("close", forget);
    run(socket, (error?: Error) => {
      socket.conn.off("close", forget);
      done(error);
      // Socket.IO connects or rejects the socket in the next tick.
      process.nextTick(() => {
        forget();
        if (error) {
          adapter.replay.close(socket.id);
        }
      });
    });
  });
  return connecting;
}
