// Implements the `Host` of recovery on an adapter. It is the only file of this folder that reaches the node and the engine.

import type { BroadcastOptions } from "socket.io-adapter";
import type { Namespace, Socket } from "../internals/types";
import type { NativeNamespace } from "../native";
import { type Node, type Question, callUser } from "../node";
import type { Packets, Payload } from "../packets";
import { RECOVERY } from "../serving";
import type { Host, RequestOptions } from "./host";

/** The default of `waitMs`. The option `requestsTimeout` applies only to the application's requests. */
const DEFAULT_WAIT_MS = 5000;

/** The parts of the adapter that recovery uses. */
interface AdapterParts extends Pick<Host, "hold" | "whenHeld" | "release"> {
  readonly nsp: Namespace;
  readonly node: Pick<Node, "serverId" | "areLinksMissing" | "members" | "dropped">;
  readonly packets: Packets;
  readonly native: Pick<NativeNamespace, "servers"> | undefined;
  readonly isClosed: boolean;
  socket(id: string): Socket | undefined;
  ask(
    op: string,
    names: string[],
    opts: BroadcastOptions & { server?: string },
    timeoutMs: number,
    payload: Payload,
    request: Question,
  ): void;
}

export function hostOf(adapter: AdapterParts): Host {
  const { nsp, packets } = adapter;
  const node = adapter.node;
  const { pingInterval = 25_000, pingTimeout = 20_000 } = nsp.server.opts!;
  return {
    serverId: node.serverId(nsp.server),
    // engine.io restarts its ping timeout when a packet other than the pong arrives.
    silenceMs: pingInterval + 2 * pingTimeout,
    hold: (room) => adapter.hold(room),
    whenHeld: () => adapter.whenHeld(),
    release: (room) => adapter.release(room),
    areLinksMissing: () => node.areLinksMissing(),
    isAnyAlive: (servers, { orLeaving = false } = {}) =>
      servers.length > 0 &&
      node
        .members()
        .some(
          ({ id, state }) => servers.includes(id) && state !== "dead" && (orLeaving || state !== "leaving"),
        ),
    servers: () => adapter.native?.servers() ?? 1,
    allServers: () => (nsp.server.sockets.adapter as Partial<AdapterParts>).native?.servers() ?? 1,
    ask: async (name, data, options = {}) => {
      try {
        return adapter.native && !adapter.isClosed ? await ask(adapter, name, data, options) : [];
      } catch (error) {
        node.dropped(error);
        return [];
      }
    },
    decode: (payload, offset) => [...packets.decode(payload), offset],
    session: ({ sid, pid }) => {
      const socket = adapter.socket(sid);
      return socket?.pid === pid ? { sid, pid, rooms: [...socket.rooms], data: socket.data } : undefined;
    },
    disconnect: ({ sid, pid }) => {
      const socket = nsp.sockets.get(sid);
      if (socket?.pid === pid) {
        // Otherwise engine.io waits up to 30 s for the next poll, and keeps the process alive.
        socket.conn.transport.discard?.();
        callUser(() => socket.conn.onClose("transport close"));
      }
    },
  };
}

/** A recovery request is a server event with a reserved name. */
function ask(
  adapter: AdapterParts,
  name: string,
  data: object,
  { server, waitMs = DEFAULT_WAIT_MS, isEnough, miss }: RequestOptions,
): Promise<any[]> {
  return new Promise((resolve) => {
    const responses: any[] = [];
    const resolveIfEnough = () => isEnough?.(responses) && resolve(responses);
    resolveIfEnough();
    const payload = { body: Buffer.from(JSON.stringify(data)), attachments: [] };
    adapter.ask("ServerEvent", [RECOVERY + name], { rooms: new Set(), server }, waitMs, payload, {
      answer: ({ failed }, body) => {
        if (!failed) {
          responses.push(JSON.parse(body.toString()));
          resolveIfEnough();
        }
      },
      end: (missing) => {
        miss?.(missing);
        resolve(responses);
      },
    });
  });
}
