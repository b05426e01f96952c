// Watches who is in a room, on all servers.

import { EventEmitter } from "node:events";
import { LONGEST_MS, RoomcastAdapter } from "../adapter";
import type { NativeWatch } from "../native";
import { callUser } from "../node";
import { People, type Present, type PresenceChange, type PresenceKey } from "./groups";
import { isShared, nameOf } from "../rooms";
import { GRACE_MS } from "../serving";

/** A namespace; or a server, for its namespace `/`. */
export interface NamespaceOrServer {
  adapter: any;
}

/** How the clients in a room are listed. */
export interface PresenceOptions {
  /**
   * Returns the key of a client. Clients with the same key are one entry, for example the tabs of one person. A client whose key is `undefined`
   * or `null` is not in the list. Without this function, each client is an entry of its own.
   */
  key?: PresenceKey | undefined;
}

/** A room that is watched. */
export abstract class Watch extends EventEmitter {
  /** The servers that had not told of their clients when the watch began. Their clients come later, as changes. */
  missing: string[] = [];
  /** @internal Ends when the first list is complete. */
  readonly begun: Promise<void>;
  private readonly native: NativeWatch;
  private readonly number: number;
  private begin!: (error?: Error) => void;

  /** @internal */
  constructor(
    /** @internal */
    protected readonly adapter: RoomcastAdapter,
    name: string,
    onlySize: boolean,
    mostMs = LONGEST_MS,
  ) {
    super();
    const { requestsTimeout, watches } = adapter;
    const native = adapter.native;
    if (!native || adapter.isClosed) {
      throw new Error(`nobody can watch who is in a room of the namespace ${adapter.nsp.name}: it is not in the cluster, or it is closed`);
    }
    this.number = ++adapter.lastWatch;
    const waitMs = Math.min(Math.ceil(Math.max(requestsTimeout, 0) || 0), mostMs);
    this.native = native.watch(name, onlySize, this.number, waitMs);
    watches.set(this.number, this);
    this.begun = new Promise((resolve, reject) => {
      // Who waits for the first list wants this process to run until then.
      const alive = setTimeout(() => {}, waitMs + GRACE_MS);
      this.begin = (error) => {
        clearTimeout(alive);
        if (error) {
          reject(error);
        } else {
          resolve();
        }
      };
    });
  }

  /** Ends the watch. `io.close()` does it, too. The event `close` follows. */
  close(): void {
    if (!this.adapter.watches.delete(this.number)) {
      return;
    }
    this.native.close();
    this.begin(new Error("the server was closed before it knew who is in the room"));
    callUser(() => this.emit("close"));
  }

  /** @internal Takes what the engine says. */
  hear({ missing, isOver }: { missing?: string[]; isOver?: boolean }): void {
    if (isOver) {
      this.close();
      return;
    }
    if (missing) {
      this.missing = missing;
    }
    this.changed(this.native, !!missing);
    if (missing) {
      this.begin();
    }
  }

  /** @internal Takes what has changed. */
  protected abstract changed(native: NativeWatch, isFirst: boolean): void;
}

/**
 * Who is in a room: see `watchPresence`.
 *
 * Events: `change` (a list of `PresenceChange`), `close` (the watch has ended).
 */
export class PresenceList extends Watch {
  private readonly people: People;

  /** @internal */
  constructor(adapter: RoomcastAdapter, name: string, key: PresenceKey | undefined) {
    super(adapter, name, false);
    this.people = new People(key, (error) => warnOf(adapter, "key", error));
  }

  /** The number of entries in the list. */
  get size(): number {
    return this.people.size;
  }

  /** Who is in the room now, in no particular order. */
  list(): Present[] {
    return this.people.list();
  }

  override on(event: "change", listener: (changes: PresenceChange[]) => void): this;
  override on(event: "close", listener: () => void): this;
  override on(event: string, listener: (...args: any[]) => void): this {
    return super.on(event, listener);
  }

  /** @internal */
  protected changed(native: NativeWatch, isFirst: boolean): void {
    const { changes } = this.people.apply(JSON.parse(native.take()));
    if (!isFirst && changes.length > 0) {
      callUser(() => this.emit("change", changes));
    }
  }
}

/**
 * How many clients are in a room: see `watchPresenceCount`.
 *
 * Events: `change` (the new number), `close` (the watch has ended).
 */
export class PresenceCount extends Watch {
  /** The number of clients now. */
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
 * Watches who is in a room, on all servers, those in Rust included. Resolves when every server that can be reached has told of its
 * clients, or after `requestsTimeout`. Rejects when the namespace is closed, or when 65,536 rooms are watched already.
 *
 * Changes of `socket.data` are seen within a second, or later on a server with more than 2,000 clients in watched rooms.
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
  await list.begun;
  return list;
}

/**
 * Watches how many clients are in a room, on all servers. Each server sends one number for each change, however many clients there are.
 *
 * @example
 * const players = await watchPresenceCount(io.of("/game"), "room-1");
 * players.on("change", (count) => console.log(`${count} players`));
 */
export async function watchPresenceCount(namespace: NamespaceOrServer, room: string): Promise<PresenceCount> {
  const count = new PresenceCount(adapterOf(namespace), nameOfOne(room), true);
  await count.begun;
  return count;
}

function nameOfOne(room: string): string {
  if (!isShared(room)) {
    throw new TypeError(`expected the name of a room, not ${JSON.stringify(room)}`);
  }
  return nameOf(room);
}

/** @internal */
export function adapterOf(namespace: NamespaceOrServer): RoomcastAdapter {
  const server = namespace as any;
  const adapter = typeof server?.of === "function" ? server.of("/").adapter : server?.adapter;
  if (!(adapter instanceof RoomcastAdapter)) {
    throw new TypeError('expected a namespace like io.of("/") of a server that has `adapter: createAdapter()`');
  }
  return adapter;
}

/** @internal */
export function checkFunction<T>(name: string, value: T): T {
  if (value !== undefined && typeof value !== "function") {
    throw new TypeError(`invalid option ${name}: expected a function, not ${JSON.stringify(value)}`);
  }
  return value;
}

/** @internal An error in a function of the user, which is called for any client. */
export function warnOf(adapter: RoomcastAdapter, name: string, error: unknown): void {
  const text = error instanceof Error ? (error.stack ?? error.message) : String(error);
  adapter.node.warnings.warn(`presence ${name}`, `a client is left out of a list, because \`${name}\` has thrown: ${text}`);
}
