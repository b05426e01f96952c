// The shutdown, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import cluster from "node:cluster";
import { createServer } from "node:http";
import type { createSecureServer } from "node:http2";
import type { createServer as createHttpsServer } from "node:https";
import { closeInSlices, closeOnSignal } from "roomcast";
import type { ShutdownOptions, Slices } from "roomcast";
import type { Server } from "socket.io";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [Slices, ShutdownOptions] = [
  { clientsPerSlice: undefined, intervalMs: undefined, timeoutMs: undefined },
  {
    beforeClose: undefined,
    beforeDisconnect: undefined,
    afterClose: undefined,
    deadlineMs: undefined,
    handlerMs: undefined,
    clientsPerSlice: undefined,
    intervalMs: undefined,
    timeoutMs: undefined,
  },
];

export async function close(io: Server): Promise<void> {
  const slices: Slices = { clientsPerSlice: 50, intervalMs: 200, timeoutMs: 15_000 };
  const closed: Promise<void>[] = [closeInSlices(io), closeInSlices(io, {}), closeInSlices(io, slices)];
  await Promise.all(closed);
}

export function shutDown(io: Server, closeDatabase: () => Promise<number>): void {
  const options: ShutdownOptions = {
    beforeClose: () => io.emit("bye"),
    afterClose: closeDatabase,
    deadlineMs: 20_000,
    handlerMs: 1000,
    clientsPerSlice: 100,
    intervalMs: 50,
    timeoutMs: 10_000,
  };
  closeOnSignal(io);
  closeOnSignal(io, options);
  closeOnSignal(cluster);
  closeOnSignal(cluster, { deadlineMs: 25_000 });
}

export function notify(io: Server): void {
  closeOnSignal(io, { beforeDisconnect: () => io.local.emit("restarting") });
  closeOnSignal(io, { beforeDisconnect: async () => console.log(await io.local.fetchSockets()) });
}

export function closeWithoutSocketIo(
  https: ReturnType<typeof createHttpsServer>,
  http2: ReturnType<typeof createSecureServer>,
): void {
  closeOnSignal(createServer());
  closeOnSignal(https, { deadlineMs: 10_000 });
  closeOnSignal(http2, { afterClose: () => console.log("closed") });
}
