// The API that 0.6.0 added, as TypeScript programs for 0.6.0 use it. A test compiles this file against the current types; nothing runs it. It
// is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import { Emitter, Node, createAdapter } from "roomcast";
import type { NodeOptions, RoomcastOptions } from "roomcast";
import { Cluster } from "roomcast/testing";
import type { ClusterOptions, Serve } from "roomcast/testing";
import type { Server } from "socket.io";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [NodeOptions, ClusterOptions] = [
  { allClusters: undefined, failureDomain: undefined, batchWrites: undefined },
  { hosts: undefined },
];

export function start(allClusters: string[], failureDomain: string, batchWrites: boolean): void {
  const options: RoomcastOptions = { cluster: "chat", allClusters, failureDomain, batchWrites, findWorkers: "name" };
  console.log(createAdapter(options), new Node(options), new Emitter({ cluster: "chat", allClusters, findWorkers: "name" }));
}

export async function hosts(serve: Serve<Server>): Promise<void> {
  const options: ClusterOptions = { hosts: ["a", "a", "b", "c"] as const };
  const cluster: Cluster<Server> = await Cluster.start(4, serve, options);
  const poweredOff: Promise<void> = cluster.powerOff("a");
  await poweredOff;
  const added: Promise<number> = cluster.add("d");
  await cluster.client(await added);
  await Cluster.run(2, serve, (running) => running.powerOff("b"), { hosts: ["a", "b"] });
}
