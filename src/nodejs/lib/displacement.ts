// A server whose id a newer process has taken is cut off from the cluster. It releases its clients, and takes no new ones while that lasts.

import { clientsOf, refuseClients } from "./connections";

export class Displacement {
  /** For each Socket.IO server that refuses clients, the function that ends this. */
  private readonly refusing = new Map<object, () => void>();

  constructor(
    /** Runs code that can call listeners of the application. */
    private readonly callUser: (code: () => void) => void,
  ) {}

  /** `servers` are the Socket.IO servers of the node. */
  set(isDisplaced: boolean, servers: { engine?: object }[]): void {
    if (!isDisplaced) {
      this.refusing.forEach((accept) => accept());
      this.refusing.clear();
      return;
    }
    for (const io of servers) {
      if (io.engine && !this.refusing.has(io)) {
        this.refusing.set(io, refuseClients(io));
        clientsOf(io.engine).forEach((client) => this.callUser(() => client.close(true)));
      }
    }
  }
}
