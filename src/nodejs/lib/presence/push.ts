// Keeps the clients of this server informed of who is in their rooms.

import { Adapter } from "socket.io-adapter";
import type { NativeWatch } from "../native";
import { hasTwin, isShared, nameOf } from "../rooms";
import { Groups, type PresenceOptions, type Present } from "./groups";
import type { PresenceReporter } from "./reporter";
import { Watch, type WatchHost, warnOf } from "./watch";

/**
 * The time between two events of a room is at least the first of these, and at least the second for each client in the room, in milliseconds.
 * So the clients of a room together get at most 10,000 changes a second, and a client that keeps asking for the complete list gets at most
 * 10,000 entries. New clients do not wait for their list.
 */
const MIN_INTERVAL_MS = 50;
const INTERVAL_PER_CLIENT_MS = 0.1;
/** How long the first list of a room waits for other servers, in milliseconds. The clients of slower ones are changes. */
const FIRST_SNAPSHOT_MS = 500;

/** What clients are told, and in which rooms. */
export interface InformOptions extends PresenceOptions {
  /**
   * What clients see of an entry: anything that `emit` can send. Clients do not hear of an entry whose value is `undefined` or `null`, and
   * hear of the others when the value has changed. There is no default, because `socket.data` may have what is not for other clients.
   */
  value: (present: Present) => unknown;
  /**
   * The rooms whose clients are informed: one name, several, or a function that returns `true` for them. There is no default, because clients
   * learn the name of each room and who is in it, and some rooms are internal.
   */
  rooms: string | readonly string[] | ((room: string) => boolean);
}

/** The parts of the adapter that pushing uses. Events go out through `broadcast` of the base class. */
type PushHost = Adapter & WatchHost & { readonly node: { serverId(server: object): string }; readonly recovery: object | undefined };

/** What clients were told of an entry, also as JSON, because the value may be changed later. */
interface SentValue {
  value: unknown;
  text: string;
}

/** A room with clients here that are informed. */
class PushedRoom extends Watch {
  /** The clients here that have a complete list. */
  private readonly synced = new Set<string>();
  /** The clients that have asked for it again. */
  private readonly resyncing = new Set<string>();
  private readonly groups: Groups;
  private readonly sent = new Map<string, SentValue>();
  /** Changes that clients have not heard of, by key, and when they will, on the clock of `performance`. */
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

  /** A client asks for the complete list. Until it gets it, it gets no changes. Those without a list get one anyway. */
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
    const ids = newcomers.flatMap(({ id, server: of }) => (of === server && this.reporter.has(this.room, id) ? [id] : []));
    ids.forEach((id) => this.left(id));
    this.flushWhenDue();
    this.sendSnapshot(ids);
  }

  /** Sends the changes, and the complete list to clients that ask, as soon as the pause is over. */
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
      this.nextFlushAt = performance.now() + Math.max(MIN_INTERVAL_MS, INTERVAL_PER_CLIENT_MS * this.groups.known.size);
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
      this.sendTo(ids, Array.from(this.sent, ([key, { value }]) => [key, value]), true);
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

  /** Sends the event to some clients here, and to nobody else in their own rooms. It is encoded once. */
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
    // Past connection state recovery: a client that comes back gets a complete list.
    const data: unknown[] = [this.event, entries, isComplete, this.room];
    if (this.adapter.recovery) {
      // The client would take a text at the end for the name of the last message that it got.
      data.push(null);
    }
    const to = Object.create(this.adapter, { apply: { value: apply } });
    Adapter.prototype.broadcast.call(to, { type: 2, data }, { rooms: new Set<string>(), flags: {} });
  }
}

/** @internal Pushes the presence lists of the selected rooms to their local clients, from the creation of each room until its deletion. */
export function pushPresence(adapter: PushHost, reporter: PresenceReporter, event: string, options: InformOptions): { close(): void } {
  const isWanted = readRooms(options.rooms);
  const rooms = new Map<string, PushedRoom>();
  const begin = (room: unknown) => {
    // A room with the id of a socket is its own.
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
      // It ends with the room.
      pushed.ready.catch(() => {});
    } catch (error) {
      adapter.node.warnings.warn("inform", `clients do not hear who is in their room: ${(error as Error).message}`);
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
  const disableResync = reporter.intercept(`${event}?`, (id) => rooms.forEach((room) => room.requestResync(id)));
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
        throw new TypeError(`the function \`rooms\` has to return true or false, not a value of type ${typeof isWanted}`);
      }
      return isWanted;
    };
  }
  const names = [rooms].flat();
  if (!names.every(isShared)) {
    const expected = 'a room like "lobby", a list of rooms, or a function like (room) => room.startsWith("chat-")';
    throw new TypeError(`invalid option rooms: expected ${expected}, not ${JSON.stringify(rooms)}`);
  }
  const wanted = new Set(names.map(nameOf));
  return (room) => wanted.has(room);
}
