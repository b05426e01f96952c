// The API that 0.8.0 added, as TypeScript programs for 0.8.0 use it. A test compiles this file against the current types; nothing runs it. It
// is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import { Node, createAdapter, exemptFromRebalancing } from "roomcast";
import type { NodeOptions, RoomcastOptions } from "roomcast";
import type { Socket } from "socket.io";

/** The option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: NodeOptions = { rebalance: undefined };

export function start(pool: string): void {
  const options: RoomcastOptions = { rebalance: pool };
  console.log(createAdapter(options), new Node(options), createAdapter({ rebalance: false }));
}

export function exempt(socket: Socket, isExempt: boolean): void {
  exemptFromRebalancing(socket);
  exemptFromRebalancing(socket, isExempt);
}
