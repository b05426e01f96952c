// The clients of a Socket.IO server and of its cluster: how many there are, how they come back, and how they go.

import { RoomcastAdapter } from "./adapter";
import type { IncompleteReason } from "./client";
import { awaitLastPolls, clientsOf, refuseClients } from "./shutdown/connections";
import { forwardsOf, endUpgrades } from "./forwarding/index";
import { keyScopes } from "./keys/key-scope";
import { handlersOf } from "./shutdown/handlers";
import { hangUp } from "./shutdown/hang-up";
import { callUser } from "./node";
import { performance, sleep } from "./timers";

/** What chooses clients in Socket.IO: a server, a namespace, or what `io.to("room")` returns. */
export interface Selection {
  in(rooms: string[]): unknown;
}

/** Why `rejoin` resolved with `false`: a reason that the page also gets, or `pending` if a server is slow to answer or the client has gone. */
export type RejoinReason = IncompleteReason | "pending";

/** The options of `rejoin`. */
export interface RejoinOptions {
  /** Nothing that was emitted before this time is replayed, whatever ticket the page has: a date, or Unix time in milliseconds. */
  since?: Date | number | undefined;
  /** Called with the reason before `rejoin` resolves with `false`. */
  onIncomplete?: ((reason: RejoinReason) => void) | undefined;
}

/** How fast clients go. */
export interface Slices {
  /**
   * How many clients go at a time. More do where all would not be gone in `timeoutMs`.
   * @default 50
   */
  clientsPerSlice?: number | undefined;
  /**
   * The time from one slice to the next, in milliseconds.
   * @default 200
   */
  intervalMs?: number | undefined;
  /**
   * How long it may take until all have gone, in milliseconds.
   * @default 15000
   */
  timeoutMs?: number | undefined;
}

/**
 * How many clients there are on all servers: `io.in("room").fetchSockets()` without the sockets, so it costs one small answer for each server,
 * whatever their number. Rejects as `fetchSockets()` does when a server does not answer in time; the error has the number of the others as `count`.
 *
 * @example
 * const players = await countSockets(io.of("/game").in("room"));
 */
export async function countSockets(selection: Selection): Promise<number> {
  // No room more, and an operator in any case.
  const operator = selection.in([]) as any;
  const { adapter, rooms, exceptRooms: except, flags } = operator;
  // A server that is alone may have another adapter.
  return adapter instanceof RoomcastAdapter && rooms && except && flags ? adapter.countSockets({ rooms, except, flags }) : (await operator.fetchSockets()).length;
}

/**
 * Lets a client join rooms, as `socket.join` does. If it was in them a moment ago, on this server or another one, it first gets what it has missed
 * there, in order and before newer messages. Nobody gets anything from before they were first in a room.
 *
 * This needs the option `keepMissed`, and a page with `keepUp` of `roomcast/client`; otherwise it is a plain join. The client is a member at
 * once. In a middleware, it resolves with the verdict, and the client gets the messages when it is connected.
 *
 * @example
 * io.on("connection", async (socket) => {
 *   socket.on("say", (text) => socket.to("lobby").emit("said", text)); // first: clients send at once what waited
 *   await rejoin(socket, "lobby");
 * });
 *
 * @returns whether the client has everything. The event `rejoined` tells the page, too
 */
export async function rejoin(
  socket: { join(rooms: any): unknown },
  rooms: string | number | (string | number)[],
  options?: RejoinOptions,
): Promise<boolean> {
  const { since, onIncomplete } = options ?? {};
  const sinceMs = since?.valueOf();
  if (sinceMs !== undefined && !Number.isFinite(sinceMs)) {
    throw new TypeError(`invalid since: expected a date or Unix time in milliseconds, not ${since}`);
  }
  const { adapter } = (socket as any)?.nsp ?? {};
  if (adapter instanceof RoomcastAdapter) {
    const reason = await adapter.replay.rejoin(socket as any, Array.isArray(rooms) ? rooms : [rooms], sinceMs);
    if (reason !== undefined) {
      onIncomplete?.(reason);
    }
    return reason === undefined;
  }
  if (typeof socket?.join !== "function") {
    throw new TypeError('expected a socket of Socket.IO: write `await rejoin(socket, "lobby")`');
  }
  await socket.join(rooms);
  return true;
}

/**
 * Closes the connections of all clients a few at a time, so that they do not all come to the other servers at once. They reconnect by
 * themselves. This server takes no new clients any more, and says that it leaves. Call `io.close()` afterwards.
 */
export async function closeInSlices(io: { engine: any; of(name: string): { adapter: any } }, slices: Slices = {}): Promise<void> {
  const { clientsPerSlice = 50, intervalMs = 200, timeoutMs = 15_000 } = slices;
  for (const [name, value] of Object.entries({ clientsPerSlice, intervalMs, timeoutMs })) {
    if (typeof value !== "number" || !(value >= 0)) {
      throw new TypeError(`invalid ${name}: expected a number that is not negative, not ${value}`);
    }
  }
  if (typeof io?.of !== "function") {
    throw new TypeError("expected a Socket.IO server: for a namespace, write `closeInSlices(namespace.server)`");
  }
  const { adapter } = io.of("/");
  if (adapter instanceof RoomcastAdapter) {
    adapter.node.leave();
  }
  handlersOf(io).isAwaited = true;
  if (!io.engine) {
    return;
  }
  const latest = performance.now() + timeoutMs + 1000;
  refuseClients(io);
  const upgrades = endUpgrades(io);
  const keys = adapter instanceof RoomcastAdapter ? adapter.node.keys : undefined;
  await keys?.releaseInSlices(upgrades, clientsPerSlice, intervalMs, timeoutMs);
  await upgrades;
  // The release of its key closes any other client.
  const clients = clientsOf(io.engine).filter((client) => !keyScopes.has(client)).map((client) => ({ close: () => hangUp(client) }));
  // Those of other servers whose requests come through this one have to go elsewhere, too.
  clients.push(...Array.from(forwardsOf(io.engine), (detour) => ({ close: () => detour.destroy() })));
  const size = Math.max(clientsPerSlice, Math.ceil(clients.length / (Math.floor(timeoutMs / intervalMs) || 1)), 1);
  while (clients.length > 0) {
    if (adapter instanceof RoomcastAdapter) {
      adapter.node.catchUp();
    }
    clients.splice(0, size).forEach((client) => callUser(() => client.close()));
    if (clients.length > 0) {
      await sleep(intervalMs);
    }
  }
  await keys?.released();
  await awaitLastPolls(io.engine, latest);
}
