// The public API of presence: the clients in a room, across all servers. The engine owns the lists: `reporter.ts` feeds it the local members, and
// `watch.ts` subscribes to the merged result. This is the only file of the folder that imports the adapter.

import { LONGEST_MS, RoomcastAdapter } from "../adapter";
import { RESERVED_EVENTS } from "../emitter";
import { isOwnEvent } from "../reserved-events";
import { checkFeature } from "../internals/check";
import type { NativeWatch } from "../native";
import { callUser } from "../node";
import { isShared, nameOf } from "../rooms";
import { Groups, type PresenceChange, type PresenceKey, type PresenceOptions, type Present } from "./groups";
import { type InformOptions, pushPresence } from "./push";
import { Watch, type WatchHost, warnOf } from "./watch";

export type { Present, PresenceChange, PresenceKey, PresenceOptions, PresentClient } from "./groups";
export type { InformOptions } from "./push";

/** A namespace; or a server, for its namespace `/`. */
export interface NamespaceOrServer {
  adapter: any;
}

/**
 * The presence list of a room: see `watchPresence`.
 *
 * Events: `change` (a list of `PresenceChange`), `close` (the watch has ended).
 */
export class PresenceList extends Watch {
  private readonly groups: Groups;

  /** @internal */
  constructor(adapter: WatchHost, name: string, key: PresenceKey | undefined) {
    super(adapter, name, false, LONGEST_MS);
    this.groups = new Groups(key, (error) => warnOf(adapter, "key", error));
  }

  /** The number of entries in the list. */
  get size(): number {
    return this.groups.size;
  }

  /** The current entries, in no particular order. */
  list(): Present[] {
    return this.groups.list();
  }

  override on(event: "change", listener: (changes: PresenceChange[]) => void): this;
  override on(event: "close", listener: () => void): this;
  override on(event: string, listener: (...args: any[]) => void): this {
    return super.on(event, listener);
  }

  /** @internal */
  protected changed(native: NativeWatch, isFirst: boolean): void {
    const { changes } = this.groups.apply(JSON.parse(native.take()));
    if (!isFirst && changes.length > 0) {
      callUser(() => this.emit("change", changes));
    }
  }
}

/**
 * The number of clients in a room: see `watchPresenceCount`.
 *
 * Events: `change` (the new number), `close` (the watch has ended).
 */
export class PresenceCount extends Watch {
  /** The current number of clients. */
  count = 0;

  override on(event: "change", listener: (count: number) => void): this;
  override on(event: "close", listener: () => void): this;
  override on(event: string, listener: (...args: any[]) => void): this {
    return super.on(event, listener);
  }

  /** @internal */
  protected changed(native: NativeWatch, isFirst: boolean): void {
    const before = this.count;
    this.count = native.size();
    if (!isFirst && this.count !== before) {
      callUser(() => this.emit("change", this.count));
    }
  }
}

/**
 * Watches the clients in a room across all servers, including Rust servers. Resolves when every reachable server has reported its clients, or after
 * `requestsTimeout`. Rejects if the namespace is closed, or if 65,536 rooms are already watched.
 *
 * Changes of `socket.data` are detected within a second, or later on a server with more than 2,000 clients in watched rooms.
 *
 * @example
 * const people = await watchPresence(io.of("/"), "lobby", { key: (client) => client.data.user });
 * console.log(people.list()); // [{ key: "ann", clients: [{ id: "…", node: "chat-1", data: { user: "ann" } }] }]
 * people.on("change", (changes) => {
 *   for (const { type, key } of changes) console.log(key, type); // ann left
 * });
 */
export async function watchPresence(
  namespace: NamespaceOrServer,
  room: string,
  options: PresenceOptions = {},
): Promise<PresenceList> {
  if (typeof options !== "object") {
    throw new TypeError("expected options, such as { key: (client) => client.data.user }");
  }
  const list = new PresenceList(adapterOf(namespace), nameOfOne(room), checkFunction("key", options.key));
  await list.ready;
  return list;
}

/**
 * Watches the number of clients in a room across all servers. Each server sends one number per change, however many clients it has.
 *
 * @example
 * const players = await watchPresenceCount(io.of("/game"), "room-1");
 * players.on("change", (count) => console.log(`${count} players`));
 */
export async function watchPresenceCount(namespace: NamespaceOrServer, room: string): Promise<PresenceCount> {
  const count = new PresenceCount(adapterOf(namespace), nameOfOne(room), true, LONGEST_MS);
  await count.ready;
  return count;
}

/**
 * Pushes the cluster-wide presence lists of rooms to their members. Each server pushes to its own clients, so call this on every server.
 *
 * The event has three arguments: a list of `[key, value]`, whether this list is complete, and the room. A client that joins a room first gets the
 * complete list, and then the changes. The value of a key that has left is `null`. To resync, a client emits the event name with a question mark,
 * such as `people?`, and gets the complete lists of its rooms again. Rust servers do the same.
 *
 * @example
 * informPresence(io.of("/"), "people", {
 *   rooms: "lobby",
 *   key: (client) => client.data.user,
 *   value: ({ clients }) => clients.length,
 * });
 *
 * // In the browser:
 * socket.on("people", (people, isComplete, room) => {
 *   if (isComplete) list.clear();
 *   for (const [user, devices] of people) show(user, devices); // null: has left
 * });
 *
 * @returns an object whose `close()` ends this; `io.close()` does it, too
 */
export function informPresence(
  namespace: NamespaceOrServer,
  event: string,
  options: InformOptions,
): { close(): void } {
  const adapter = adapterOf(namespace);
  if (typeof event !== "string" || RESERVED_EVENTS.has(event) || isOwnEvent(event)) {
    throw new Error(`invalid event name "${event}": expected a string that is not reserved`);
  }
  checkFunction("key", options?.key);
  if (!checkFunction("value", options?.value)) {
    throw new TypeError(
      "the option value is missing: expected a function that returns what clients see, like ({ clients }) => clients.length",
    );
  }
  checkFeature(adapter.nsp.server, "informPresence");
  return pushPresence(adapter, adapter.telling, event, options);
}

function nameOfOne(room: string): string {
  if (!isShared(room)) {
    throw new TypeError(`expected the name of a room, not ${JSON.stringify(room)}`);
  }
  return nameOf(room);
}

function adapterOf(namespace: NamespaceOrServer): RoomcastAdapter {
  const server = namespace as any;
  const adapter = typeof server?.of === "function" ? server.of("/").adapter : server?.adapter;
  if (!(adapter instanceof RoomcastAdapter)) {
    throw new TypeError(
      'expected a namespace like io.of("/") of a server that has `adapter: createAdapter()`',
    );
  }
  return adapter;
}

function checkFunction<T>(name: string, value: T): T {
  if (value !== undefined && typeof value !== "function") {
    throw new TypeError(`invalid option ${name}: expected a function, not ${JSON.stringify(value)}`);
  }
  return value;
}
