// Refuses a client whose namespace the cluster cannot serve. It would otherwise miss the messages of all other servers.

import type { Namespace } from "./internals/types";
import { wrap } from "./internals/wrap";
import type { NativeNamespace } from "./native";
import type { Warnings } from "./warnings";

interface Adapter {
  readonly native: Pick<NativeNamespace, "admitFirstClient"> | undefined;
  readonly isClosed: boolean;
  readonly node: { readonly warnings: Warnings };
}

export function limitNamespace(nsp: Namespace, adapter: Adapter): void {
  wrap(nsp, "run", (run) => (socket, done) => {
    const { native, isClosed, node } = adapter;
    if (isClosed || nsp.sockets.size > 0 || native?.admitFirstClient()) {
      return run(socket, done);
    }
    if (native) {
      node.warnings.warn(
        "namespaces",
        "refused a client, because too many namespaces have clients: raise maxNamespaces",
      );
    }
    done(new Error(native ? "too many namespaces are in use" : "invalid namespace"));
  });
}
