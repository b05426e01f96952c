// Compares the size of the messages that clients may send with the limits of the cluster.

import type { Server } from "./internals/types";
import { warn } from "./log";
import type { NativeNode } from "./native";

/** The default of `maxHttpBufferSize`. */
const DEFAULT_BYTES = 1e6;

export class Uploads {
  /** The size that was last checked for each Socket.IO server. */
  private readonly checked = new WeakMap<Server, number>();

  constructor(private readonly engine: Pick<NativeNode, "uploadWarning">) {}

  /** Warns once if a server's clients may send more than the cluster carries. */
  check(server: Server): void {
    const bytes = limitOf(server);
    if (this.checked.get(server) === bytes) {
      return;
    }
    this.checked.set(server, bytes);
    const warning = this.engine.uploadWarning(bytes);
    if (warning !== null) {
      warn(`roomcast: ${warning}`);
    }
  }
}

/** Whether the limit is raised. It applies to each binary value, so one event can be many times as large. */
export function acceptsUploads(server: Server): boolean {
  return limitOf(server) > DEFAULT_BYTES;
}

/** The options of Engine.IO come from Socket.IO, or from an engine that the application binds later. */
function limitOf({ engine, opts }: Server): number {
  return Number(engine?.opts?.maxHttpBufferSize ?? opts?.maxHttpBufferSize) || DEFAULT_BYTES;
}
