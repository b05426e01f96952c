// Pushes presence lists to the local members of a room (`informPresence`). A client gets a snapshot first, and deltas only after it.

import { Adapter } from "socket.io-adapter";
import type { NativeWatch } from "../native";
import { hasTwin, isShared, nameOf } from "../rooms";
import { Groups, type PresenceOptions, type Present } from "./groups";
import type { PresenceReporter } from "./reporter";
import { Watch, type WatchHost, warnOf } from "./watch";
import { clearTimeout, performance, setTimeout } from "../timers";

/**
 * The minimum interval between two events of a room is the larger of a fixed time and a time per client in the room, in milliseconds. So the clients
 * of a room together get at most 10,000 deltas a second, and a client that keeps requesting a resync gets at most 10,000 entries a second. New
 * clients get their snapshot without delay.
 */
const MIN_INTERVAL_MS = 50;
const INTERVAL_PER_CLIENT_MS = 0.1;
/** How long the first snapshot of a room waits for other servers, in milliseconds. The clients of slower servers follow as deltas. */
const FIRST_SNAPSHOT_MS = 500;

/** The values that are pushed to clients, and the rooms in which they are. */
export interface InformOptions extends PresenceOptions {
  /**
   * Returns the value that clients see for an entry: anything that `emit` can send. An entry whose value is `undefined` or `null` is hidden, and any
   * other entry is pushed when its value changes. There is no default, because `socket.data` may hold private data.
   */
  value: (present: Present) => unknown;
  /**
   * The rooms whose members get the list: one name, several, or a function that returns `true` for them. There is no default, because clients learn
   * the name and the members of each room, and some rooms are internal.
   */
  rooms: string | readonly string[] | ((room: string) => boolean);
}

/** The parts of the adapter that pushing uses. Events go out through `broadcast` of the base class. */
type PushHost = Adapter &
  WatchHost & { readonly node: { serverId(server: object): string }; readonly recovery: object | undefined };

/** The last published value of an entry. It is also kept as JSON, because the application may mutate the value later. */
interface SentValue {
  value: unknown;
  text: string;
}

/** A room whose list is pushed to its local members. */
class PushedRoom extends Watch {
  /** The local clients that have a snapshot. */
  private readonly synced = new Set<string>();
  /** The clients that have requested a resync. */
  private readonly resyncing = new Set<string>();
  private readonly groups: Groups;
  private readonly sent = new Map<string, SentValue>();
  /** The unsent deltas by key, and the earliest time of the next flush, on the `performance` clock. */
  private readonly pending = new Map<string, unknown>();
  private nextFlushAt = 0;
  private timer: NodeJS.Timeout | undefined;

  constructor(
    protected override readonly adapter: PushHost,
    private readonly reporter: PresenceReporter,
    private readonly room: string,
    private readonly event: string,
    private readonly options: InformOptions,
  ) {
    super(adapter, room, false, FIRST_SNAPSHOT_MS);
    this.groups = new Groups(options.key, (error) => warnOf(adapter, "key", error));
  }

  override close(): void {
    clearTimeout(this.timer);
    super.close();
  }

  /** A client requests a snapshot, and gets no deltas until it is sent. A client that has no snapshot yet gets one anyway. */
  requestResync(id: string): void {
    if (this.synced.delete(id)) {
      this.resyncing.add(id);
      this.flushWhenDue();
    }
  }

  left(id: string): void {
    this.synced.delete(id);
    this.resyncing.delete(id);
  }

  protected changed(native: NativeWatch): void {
    const { changes, newcomers } = this.groups.apply(JSON.parse(native.take()));
    for (const { type, ...present } of changes) {
      const before = this.sent.get(present.key);
      const now = type === "left" ? undefined : this.project(present);
      if (now && now.text !== before?.text) {
        this.sent.set(present.key, now);
        this.pending.set(present.key, now.value);
      } else if (!now && before) {
        this.sent.delete(present.key);
        this.pending.set(present.key, null);
      }
    }
    const { nsp } = this.adapter;
    const server = this.adapter.node.serverId(nsp.server);
    const ids = newcomers.flatMap(({ id, server: of }) =>
      of === server && this.reporter.has(this.room, id) ? [id] : [],
    );
    ids.forEach((id) => this.left(id));
    this.flushWhenDue();
    this.sendSnapshot(ids);
  }

  /** Sends the pending deltas and the requested snapshots as soon as the minimum interval has passed. */
  private flushWhenDue(): void {
    const waitMs = this.nextFlushAt - performance.now();
    if (waitMs > 0) {
      this.timer ??= setTimeout(() => {
        this.timer = undefined;
        this.flushWhenDue();
      }, waitMs).unref();
      return;
    }
    if (this.pending.size > 0 || this.resyncing.size > 0) {
      this.nextFlushAt =
        performance.now() + Math.max(MIN_INTERVAL_MS, INTERVAL_PER_CLIENT_MS * this.groups.known.size);
    }
    if (this.pending.size > 0) {
      this.sendTo(this.synced, [...this.pending], false);
      this.pending.clear();
    }
    this.sendSnapshot([...this.resyncing]);
    this.resyncing.clear();
  }

  private sendSnapshot(ids: string[]): void {
    if (ids.length > 0) {
      this.sendTo(
        ids,
        Array.from(this.sent, ([key, { value }]) => [key, value]),
        true,
      );
      ids.forEach((id) => this.synced.add(id));
    }
  }

  private project(present: Present): SentValue | undefined {
    try {
      const value = this.options.value(present);
      return value === undefined || value === null ? undefined : { value, text: JSON.stringify(value) };
    } catch (error) {
      warnOf(this.adapter, "value", error);
      return undefined;
    }
  }

  /** Sends the event to these local clients only, not to other members of their private rooms. It is encoded once. */
  private sendTo(ids: Iterable<string>, entries: unknown[], isComplete: boolean): void {
    const { sockets } = this.adapter.nsp;
    const apply = (_: unknown, send: (socket: unknown) => void) => {
      for (const id of ids) {
        const socket = sockets.get(id);
        if (socket) {
          send(socket);
        }
      }
    };
    // This bypasses connection state recovery: a reconnecting client gets a snapshot.
    const data: unknown[] = [this.event, entries, isComplete, this.room];
    if (this.adapter.recovery) {
      // The client would take a trailing string for its recovery offset.
      data.push(null);
    }
    const to = Object.create(this.adapter, { apply: { value: apply } });
    Adapter.prototype.broadcast.call(to, { type: 2, data }, { rooms: new Set<string>(), flags: {} });
  }
}

/** @internal Pushes the presence lists of the selected rooms to their local clients, from the creation of each room until its deletion. */
export function pushPresence(
  adapter: PushHost,
  reporter: PresenceReporter,
  event: string,
  options: InformOptions,
): { close(): void } {
  const isWanted = readRooms(options.rooms);
  const rooms = new Map<string, PushedRoom>();
  const begin = (room: unknown) => {
    // A room named after a socket id is that socket's private room.
    if (!isShared(room) || adapter.sids.has(room as string) || adapter.isClosed) {
      return;
    }
    const name = nameOf(room);
    try {
      if (rooms.has(name) || !isWanted(name)) {
        return;
      }
      const pushed = new PushedRoom(adapter, reporter, name, event, options);
      rooms.set(name, pushed);
      // The promise rejects if the room is deleted first.
      pushed.ready.catch(() => {});
    } catch (error) {
      adapter.node.warnings.warn(
        "inform",
        `cannot push the presence list of a room to its clients: ${(error as Error).message}`,
      );
    }
  };
  const end = (room: unknown) => {
    const name = nameOf(room);
    if (!hasTwin(adapter.rooms, room)) {
      rooms.get(name)?.close();
      rooms.delete(name);
    }
  };
  const left = (room: unknown, id: string) => rooms.get(nameOf(room))?.left(id);
  const disableResync = reporter.intercept(`${event}?`, (id) =>
    rooms.forEach((room) => room.requestResync(id)),
  );
  adapter.on("create-room", begin).on("delete-room", end).on("leave-room", left);
  [...adapter.rooms.keys()].forEach(begin);
  return {
    close() {
      disableResync();
      adapter.off("create-room", begin).off("delete-room", end).off("leave-room", left);
      rooms.forEach((room) => room.close());
      rooms.clear();
    },
  };
}

function readRooms(rooms: InformOptions["rooms"]): (room: string) => boolean {
  if (typeof rooms === "function") {
    return (room) => {
      const isWanted: unknown = rooms(room);
      // A promise would select all rooms.
      if (typeof isWanted !== "boolean") {
        throw new TypeError(
          `the function \`rooms\` must return true or false, not a value of type ${typeof isWanted}`,
        );
      }
      return isWanted;
    };
  }
  const names = [rooms].flat();
  if (!names.every(isShared)) {
    const expected =
      'a room like "lobby", a list of rooms, or a function like (room) => room.startsWith("chat-")';
    throw new TypeError(`invalid option rooms: expected ${expected}, not ${JSON.stringify(rooms)}`);
  }
  const wanted = new Set(names.map(nameOf));
  return (room) => wanted.has(room);
}
