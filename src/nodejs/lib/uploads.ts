// Compares the size of the messages that clients may send with the limits of the cluster.

import type { NativeNode } from "./native";

/** The options of Engine.IO come from Socket.IO, or from an engine that the application binds later. */
interface Server {
  opts?: { maxHttpBufferSize?: number };
  engine?: Pick<Server, "opts">;
}

export class Uploads {
  /** The size that was last checked for each Socket.IO server, and the result. */
  private readonly checked = new WeakMap<Server, { bytes: number; exceeds: boolean }>();

  constructor(private readonly engine: Pick<NativeNode, "uploadWarning">) {}

  /** Whether a server's clients may send more than the cluster carries. Warns once if so. */
  exceedLimits(server: Server): boolean {
    const bytes = Number(server.engine?.opts?.maxHttpBufferSize ?? server.opts?.maxHttpBufferSize) || 0;
    const known = this.checked.get(server);
    if (known?.bytes === bytes) {
      return known.exceeds;
    }
    const warning = this.engine.uploadWarning(bytes);
    this.checked.set(server, { bytes, exceeds: warning !== null });
    if (warning !== null) {
      process.emitWarning(`roomcast: ${warning}`);
    }
    return warning !== null;
  }
}
