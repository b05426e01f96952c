// The API that 0.5.0 added, as TypeScript programs for 0.5.0 use it. A test compiles this file against the current types; nothing runs it. It
// is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import cluster from "node:cluster";
import { Emitter, Node, closeOnSignal, createAdapter, flush } from "roomcast";
import type { FlushError, FlushOptions, Logger, NodeOptions, RoomcastOptions, ShutdownOptions } from "roomcast";
import type { Server } from "socket.io";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [NodeOptions, FlushOptions, ShutdownOptions] = [
  { logger: undefined },
  { timeout: undefined },
  { beforeClose: undefined, afterClose: undefined, deadlineMs: undefined, clientsPerSlice: undefined, intervalMs: undefined, timeoutMs: undefined },
];

export function log(lines: string[]): void {
  const least: Logger = { error: (message) => lines.push(message), warn: (message) => lines.push(message) };
  const logger: Logger = { ...least, info: (message) => lines.push(message), debug: (message) => lines.push(message) };
  const options: RoomcastOptions = { logger };
  console.log(createAdapter(options), new Emitter({ logger: least }), new Node({ logger: console }));
}

export async function post(io: Server<{ say: (text: string) => void }>, node: Node): Promise<string[]> {
  const options: FlushOptions = { timeout: 1000 };
  const flushes: Promise<void>[] = [flush(io), flush(io.of("/chat"), options), node.flush(), node.flush(options)];
  try {
    await Promise.all(flushes);
    return [];
  } catch (error) {
    const failure: Error = error as FlushError;
    return [failure.message, ...(error as FlushError).missing];
  }
}

export function shutDown(io: Server, closeDatabase: () => Promise<number>): void {
  const options: ShutdownOptions = {
    beforeClose: () => io.emit("bye"),
    afterClose: closeDatabase,
    deadlineMs: 20_000,
    clientsPerSlice: 100,
    intervalMs: 50,
    timeoutMs: 10_000,
  };
  closeOnSignal(io);
  closeOnSignal(io, options);
  closeOnSignal(cluster);
  closeOnSignal(cluster, { deadlineMs: 25_000 });
}
