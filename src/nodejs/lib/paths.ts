// Warns when Socket.IO servers of this process have different paths, but get each other's broadcasts.

import { onAttached } from "./listening";
import { warn } from "./log";

interface Identity {
  id: string;
  address: string;
}

interface ClusterNode extends Identity {
  /** The node itself comes first. */
  members(): Identity[];
}

type SocketIoServer = Parameters<typeof onAttached>[0] & { path(): string };

/** The path of each running node's first Socket.IO server. */
const paths = new Map<ClusterNode, string>();
let hasWarned = false;

/** Notes the path of a Socket.IO server when it is attached. */
export function watchPath(io: SocketIoServer, node: ClusterNode): void {
  let isNoted = false;
  onAttached(io, (_, engine) => {
    // One server can be attached several times.
    if (isNoted) {
      return;
    }
    isNoted = true;
    // Only the engine has a path that was given to `attach`.
    const path = ((engine as { opts?: { path?: string } } | undefined)?.opts?.path ?? io.path()).replace(
      /\/$/,
      "",
    );
    compare(path, node.members());
    paths.set(node, paths.get(node) ?? path);
  });
}

/** Checks a new member of a node's cluster. */
export function checkPathOf(member: Identity, node: ClusterNode): void {
  const path = paths.get(node);
  if (path !== undefined) {
    compare(path, [member]);
  }
}

export function forgetPath(node: ClusterNode): void {
  paths.delete(node);
}

function compare(path: string, members: Identity[]): void {
  for (const [node, other] of paths) {
    if (
      !hasWarned &&
      other !== path &&
      members.some(({ id, address }) => id === node.id && address === node.address)
    ) {
      hasWarned = true;
      warn(
        `the Socket.IO servers on the paths ${JSON.stringify(other)} and ${JSON.stringify(path)} are in one cluster, so each gets the other's ` +
          'broadcasts: to keep them apart, give each its own `createAdapter({ cluster: "..." })`',
      );
    }
  }
}
