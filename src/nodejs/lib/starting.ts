// A new container refuses clients until it is ready. Its other routes stay open, because its host may list it only once it is healthy.

import type { Server } from "./internals/types";
import { onBound } from "./listening";
import type { NativeNode } from "./native";
import { refuseWhileStarting } from "./shutdown/connections";

export function refuseUntilReady(io: Server, native: Pick<NativeNode, "awaitsCluster">): void {
  if (native.awaitsCluster()) {
    onBound(io, (engine) => engine && refuseWhileStarting(engine, () => native.awaitsCluster()));
  }
}
