// Tells the engine on which ports a worker serves clients. It warns if workers without settings differ in them.

import type { Server } from "node:net";
import { onAttached } from "./listening";
import type { NativeNode } from "./native";

export function reportPorts(
  io: Parameters<typeof onAttached>[0],
  native: Pick<NativeNode, "reportPort">,
): void {
  onAttached(io, (httpServer: Server) => {
    const report = (): void => {
      const address = httpServer.address();
      if (address) {
        native.reportPort(typeof address === "string" ? address : String(address.port));
      }
    };
    if (httpServer.listening) {
      report();
    } else {
      httpServer.once("listening", report);
    }
  });
}
