// Warns when Socket.IO servers of this process have different paths, but get each other's broadcasts.

import type { Server } from "./internals/types";
import { onAttached } from "./listening";
import { warn } from "./log";
import { setImmediate } from "./timers";

interface Identity {
  id: string;
  address: string;
}

interface ClusterNode extends Identity {
  /** The node itself comes first. */
  members(): Identity[];
}

type SocketIoServer = Server & { path(): string };

interface Watched {
  node: ClusterNode;
  /** Set when the server is first attached. */
  path?: string;
}

/** The Socket.IO servers of the running nodes. */
const servers = new Map<SocketIoServer, Watched>();
let isScheduled = false;
let hasWarned = false;

/** Call it for each namespace of a Socket.IO server. */
export function watchPath(io: SocketIoServer, node: ClusterNode): void {
  if (!servers.has(io)) {
    const watched: Watched = { node };
    servers.set(io, watched);
    onAttached(io, (_, engine) => {
      // Only the engine has a path that was given to `attach`.
      const path = (engine as { opts?: { path?: string } } | undefined)?.opts?.path ?? io.path();
      watched.path ??= path.replace(/\/$/, "");
      checkPaths();
    });
  }
  checkPaths();
}

/** Compares the servers after the code that sets them up. Call it when a node's cluster has a new member. */
export function checkPaths(): void {
  if (!isScheduled && !hasWarned && servers.size > 1) {
    isScheduled = true;
    setImmediate(compare).unref();
  }
}

export function forgetPath(node: ClusterNode): void {
  servers.forEach((watched, io) => watched.node === node && servers.delete(io));
}

function compare(): void {
  isScheduled = false;
  const attached = [...servers].filter(([, { path }]) => path !== undefined);
  for (const [index, [io, { node, path }]] of attached.entries()) {
    const other = attached
      .slice(0, index)
      .find(([otherIo, it]) => it.path !== path && isLinked(node, it.node) && shareNamespace(io, otherIo));
    if (other) {
      hasWarned = true;
      return warn(
        `the Socket.IO servers on the paths ${JSON.stringify(other[1].path)} and ${JSON.stringify(path)} are in one cluster, so each gets the other's ` +
          'broadcasts: to keep them apart, give each its own `createAdapter({ cluster: "..." })`',
      );
    }
  }
}

function isLinked(node: ClusterNode, other: ClusterNode): boolean {
  return node.members().some(({ id, address }) => id === other.id && address === other.address);
}

function shareNamespace(io: Server, other: Server): boolean {
  const names = new Set(usedNamespaces(io));
  return usedNamespaces(other).some((name) => names.has(name));
}

/** Every server has the main namespace. Beside others, as with a NestJS gateway, it counts only if it has a handler or a middleware. */
function usedNamespaces(io: Server): string[] {
  const hasHandler = ["connection", "connect"].some((event) => io.sockets.listenerCount(event) > 0);
  const hasMiddleware = Boolean(io._nsps.get("/")?._fns?.length);
  const names = [...io._nsps.keys()];
  return hasHandler || hasMiddleware || names.length === 1 ? names : names.filter((name) => name !== "/");
}
