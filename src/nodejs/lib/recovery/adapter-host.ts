// Sets recovery up for an adapter, and implements its `Host`. It is the only file of this folder that reaches the node and the engine.

import type { BroadcastOptions } from "socket.io-adapter";
import { isInterruptedByForwarder } from "../forwarding/interruptions";
import type { Namespace, Socket } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeNamespace } from "../native";
import { type Node, type Question, callUser } from "../node";
import type { Packets, Payload } from "../packets";
import { RECOVERY } from "../serving";
import { isHungUp } from "../shutdown/hang-up";
import { nextTick } from "../timers";
import type { Host, RequestOptions } from "./host";
import { Recovery } from "./index";
import { type StandbyHost, Standbys } from "./standby";
import { Succession, type SuccessionHost } from "./succession";

/** The default of `waitMs`. The option `requestsTimeout` applies only to the application's requests. */
const DEFAULT_WAIT_MS = 5000;
/** A server with this many namespaces, or with half of `maxNamespaces`, opens no standby. The rest is for the application. */
const STANDBY_NAMESPACES = 8192;

/** The number of clients whose sessions are being restored, in each namespace. */
const restoring = new WeakMap<Namespace, { count: number }>();

/** The parts of the adapter that recovery uses. */
interface AdapterParts extends Pick<Host, "hold" | "whenHeld" | "release"> {
  readonly nsp: Namespace;
  readonly node: Pick<
    Node,
    | "serverId"
    | "areLinksMissing"
    | "members"
    | "noticeCrashes"
    | "dropped"
    | "options"
    | "departure"
    | "receivers"
    | "warnings"
  >;
  readonly packets: Packets;
  readonly native: Pick<NativeNamespace, "servers"> | undefined;
  readonly isClosed: boolean;
  readonly standbyGroup: object | undefined;
  readonly recovery: Recovery | undefined;
  /** Missing if a standby would not get all messages. */
  readonly createStandby: ((nsp: object) => AdapterParts) | undefined;
  close(): Promise<void>;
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

/** Clients may stay disconnected for `maxMs`. */
export function startRecovery(adapter: AdapterParts, maxMs: number): Recovery {
  const host = hostOf(adapter);
  const shared =
    adapter.nsp.name === "/"
      ? {
          standbys: new Standbys(standbyHostOf(adapter, host)),
          succession: new Succession(successionHostOf(adapter, host)),
        }
      : undefined;
  const recovery = new Recovery(host, maxMs, adapter.node.options.recoveryBytes, shared);
  checkAfterMiddlewares(adapter.nsp, recovery);
  return recovery;
}

/** A socket cannot give up a restored session. If that becomes outdated in a middleware, the client has to reconnect, and then starts a new one. */
function checkAfterMiddlewares(nsp: Namespace, recovery: Recovery): void {
  wrap(nsp, "run", (run) => (socket, done) => {
    run(socket, (error) => {
      if (socket.recovered && !error) {
        // Socket.IO connects the socket in the tick that directly follows this one, unless its connection has closed.
        nextTick(() => recovery.isOutdated(socket.id) && closeConnection(socket));
      }
      done(error);
    });
  });
}

function closeConnection({ conn }: Socket): void {
  // Otherwise engine.io waits up to 30 s for the next poll, and keeps the process alive.
  conn.transport.discard?.();
  callUser(() => conn.onClose("transport close"));
}

/** Hands the sessions of a closing adapter over. The main namespace stays open for that. */
export function closeRecovery({ nsp }: AdapterParts, recovery: Recovery): Promise<void> {
  const closed = recovery.close();
  return (nsp.name !== "/" && successionOf(nsp)?.track(closed)) || closed;
}

/**
 * Restores a session, and keeps its namespace open meanwhile. Otherwise the client would connect to a closed namespace if the last socket left,
 * which may be the client's own previous one. Socket.IO later removes the new socket in any case, and then closes an empty namespace.
 */
export async function restoreSession(
  { nsp, recovery }: AdapterParts,
  pid: string,
  offset: string,
): Promise<Awaited<ReturnType<Recovery["restore"]>> | undefined> {
  const clients = restoring.get(nsp) ?? deferCleanup(nsp);
  clients.count += 1;
  try {
    return await recovery?.restore(pid, offset);
  } finally {
    clients.count -= 1;
  }
}

function deferCleanup(nsp: Namespace): { count: number } {
  const clients = { count: 0 };
  restoring.set(nsp, clients);
  if (nsp.server.opts?.cleanupEmptyChildNamespaces && Object.hasOwn(nsp, "_remove")) {
    const { _remove: removeOnly }: Namespace = Object.getPrototypeOf(nsp);
    wrap(
      nsp,
      "_remove",
      (remove) => (socket) =>
        clients.count > 0 && removeOnly ? removeOnly.call(nsp, socket) : remove(socket),
    );
  }
  return clients;
}

export function hostOf(adapter: AdapterParts): Host {
  const { nsp, packets, standbyGroup } = adapter;
  const node = adapter.node;
  const { pingInterval = 25_000, pingTimeout = 20_000 } = nsp.server.opts!;
  const host: Host = {
    serverId: node.serverId(standbyGroup ?? nsp.server),
    isStandby: standbyGroup !== undefined,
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
    noticeCrashes: () => node.noticeCrashes(),
    servers: () => adapter.native?.servers() ?? 1,
    ask: async (name, data, options = {}) => {
      try {
        return adapter.native && !adapter.isClosed ? await ask(adapter, name, data, options) : [];
      } catch (error) {
        node.dropped(error);
        return [];
      }
    },
    requestStandby: (deadline, mayBeLocal) =>
      nsp.name === "/"
        ? undefined
        : successionOf(nsp)?.requestStandby(nsp.name, host.ask, deadline, mayBeLocal),
    reportLoss: () => successionOf(nsp)?.reportLoss(nsp.name),
    decode: (payload, offset) => [...packets.decode(payload), offset],
    session: ({ sid, pid }) => {
      const socket = adapter.socket(sid);
      return socket?.pid === pid ? { sid, pid, rooms: [...socket.rooms], data: socket.data } : undefined;
    },
    isInterrupted: ({ sid }) => {
      const conn = adapter.socket(sid)?.conn;
      return conn !== undefined && (isHungUp(conn) || isInterruptedByForwarder(conn));
    },
    disconnect: ({ sid, pid }) => {
      const socket = nsp.sockets.get(sid);
      if (socket?.pid === pid) {
        closeConnection(socket);
      }
    },
  };
  return host;
}

function standbyHostOf(adapter: AdapterParts, host: Host): StandbyHost {
  const { nsp, node } = adapter;
  const limit = Math.min(STANDBY_NAMESPACES, (node.options.maxNamespaces ?? Infinity) / 2);
  return {
    serverId: host.serverId,
    hasCapacity: () => !!adapter.createStandby && node.receivers.size < limit,
    open: (name) => {
      const standby = adapter.createStandby!({
        name,
        server: nsp.server,
        sockets: new Map(),
        listenerCount: () => 0,
      });
      const { host, sessions } = standby.recovery!;
      return { host, isEmpty: () => sessions.isEmpty(), close: () => standby.close() };
    },
  };
}

function successionHostOf(adapter: AdapterParts, { ask, isAnyAlive }: Host): SuccessionHost {
  const { node } = adapter;
  return {
    ask,
    isAnyAlive,
    isLeaving: () => node.departure.isClosing || node.members()[0]?.state === "leaving",
    hasLeftOthers: () => node.departure.isLate,
    openStandby: (namespace) => adapter.recovery?.shared?.standbys.serve({ namespace }),
    warn: (text) => node.warnings.warn("handover", text),
  };
}

function successionOf(nsp: Namespace): Succession | undefined {
  return mainOf(nsp).recovery?.shared?.succession;
}

/** The adapter of the main namespace, which need not be roomcast's. */
function mainOf({ server }: Namespace): Partial<AdapterParts> {
  return server.sockets.adapter as Partial<AdapterParts>;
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
