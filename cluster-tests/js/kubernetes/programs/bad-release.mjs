// A server that links to the cluster, and throws before it listens. It throws when the clock reaches a multiple of its argument, in
// milliseconds, so that pods crash together although their kubelets restart them at different times.

import { setTimeout as sleep } from "node:timers/promises";
import { Node, closeOnSignal, createAdapter } from "roomcast";
import { Server } from "socket.io";

const periodMs = Number(process.argv[2]);
const node = new Node({ keepMissed: true });
closeOnSignal(new Server({ adapter: createAdapter(node) }));
await node.ready();

const at = Math.ceil((Date.now() + 1000) / periodMs) * periodMs;
await sleep(at - Date.now());
const peers = node.members().flatMap(({ id, state }) => (state === "live" ? [id] : []));
console.log(`crashing: ${JSON.stringify({ pod: process.env.POD_NAME, at, peers })}`);
throw new Error("this release cannot start");
