// A server is displaced, and cut off from the cluster, when a newer process takes its id. While that lasts, it disconnects its clients and refuses
// new ones.

import { clientsOf, refuseClients } from "./shutdown/connections";
import { hangUp } from "./shutdown/hang-up";

export class Displacement {
  /** For each Socket.IO server that refuses clients, the function that makes it accept them again. */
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
        clientsOf(io.engine).forEach((client) => this.callUser(() => hangUp(client, true)));
      }
    }
  }
}
