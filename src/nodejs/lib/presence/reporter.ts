// Reports the local members of watched rooms to the engine: joins, leaves and data. The engine keeps the lists. A room is reported only while some
// server watches it, starting with a snapshot.

import type { Adapter } from "socket.io-adapter";
import type { Socket } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeNamespace } from "../native";
import type { OwnOptions } from "../options";
import { nameOf } from "../rooms";
import type { Warnings } from "../warnings";
import { clearInterval, performance, setImmediate, setInterval } from "../timers";
import { fitData } from "./data";

/** How often the data of watched sockets is compared with the last report, in milliseconds. No event signals a change of `socket.data`. */
const SCAN_INTERVAL_MS = 1000;
/** The limits of one scan in this process: sockets, and milliseconds. The remaining sockets follow in the next scan. */
const SCAN_BATCH_SOCKETS = 2000;
const SCAN_BUDGET_MS = 20;
/** Data that does not fit is compared again only after this many times as long as its last comparison took. */
const PAUSE_FACTOR = 100;

/** The parts of the adapter that the reporter uses. */
export interface ReporterHost extends Pick<Adapter, "nsp" | "rooms" | "sids"> {
  readonly node: { options: Pick<OwnOptions, "maxDataBytes" | "presenceData">; warnings: Warnings };
  readonly native: Pick<NativeNamespace, "takeWatched"> | undefined;
  /** Maps cluster room names to local rooms. */
  known(names: string[]): Set<any>;
  /** Queues a record for the engine. */
  order(head: object, payload: string): void;
}

/** A room that some server watches. */
interface WatchedRoom {
  /** Whether the watchers need its clients, and not only their number. */
  wantsClients: boolean;
  /** The ids of the sockets that have joined or left since the last report, each with whether it has left. It may have rejoined since. */
  changed: Map<string, boolean>;
}

/** Reports the sockets of one namespace. */
export class PresenceReporter {
  /** By cluster room name. */
  private readonly rooms = new Map<string, WatchedRoom>();
  /** The rooms with changes. */
  private readonly changed = new Set<string>();
  /** The last reported data of each socket, as JSON. */
  readonly data = new Map<string, string>();
  /** The handlers of intercepted client events, by event name. */
  private readonly handlers = new Map<string, Set<(id: string) => void>>();
  /** The sockets whose `onevent` is replaced. */
  private readonly hooked = new WeakSet<object>();
  /** The sockets whose data has not fit, each with the time of its next comparison. Each causes one warning. */
  private readonly unfit = new WeakMap<object, number>();

  constructor(private readonly adapter: ReporterHost) {}

  /** Fetches the changes to the set of watched rooms from the engine. */
  update(): void {
    const wanted: [string, boolean | null][] = JSON.parse(this.adapter.native?.takeWatched() ?? "[]");
    for (const [name, wantsClients] of wanted) {
      this.rooms.delete(name);
      if (wantsClients !== null) {
        const ids = [...this.adapter.known([name])].flatMap((room) => [
          ...(this.adapter.rooms.get(room) ?? []),
        ]);
        const room = { wantsClients, changed: new Map(ids.map((id) => [id, false])) };
        this.rooms.set(name, room);
        this.report(name, room, true);
      }
    }
    if (this.rooms.size > 0) {
      reporters.add(this);
      timer ??= setInterval(scanBatch, SCAN_INTERVAL_MS).unref();
    } else {
      this.close();
    }
  }

  /** A socket has joined or left a room. */
  membershipChanged(room: unknown, id: string, hasLeft: boolean): void {
    const name = this.rooms.size > 0 ? nameOf(room) : "";
    const watched = this.rooms.get(name);
    if (!watched) {
      return;
    }
    watched.changed.set(id, hasLeft || watched.changed.get(id) === true);
    if (this.changed.size === 0) {
      setImmediate(() => this.flush());
    }
    this.changed.add(name);
  }

  /** A socket is connected. It may have joined rooms before. */
  connected(id: string): void {
    this.adapter.sids.get(id)?.forEach((room) => this.membershipChanged(room, id, false));
    this.hook(this.adapter.nsp.sockets.get(id));
  }

  /** Calls `handler` with the id of each client that emits the event. Returns a function that removes the handler. */
  intercept(event: string, handler: (id: string) => void): () => void {
    const handlers = this.handlers.get(event) ?? new Set();
    this.handlers.set(event, handlers.add(handler));
    this.adapter.nsp.sockets.forEach((socket: Socket) => this.hook(socket));
    return () => {
      handlers.delete(handler);
      if (handlers.size === 0 && this.handlers.get(event) === handlers) {
        this.handlers.delete(event);
      }
    };
  }

  /** Intercepts events before the application sees them, because its middlewares may reject unknown event names. */
  private hook(socket: Socket | undefined): void {
    if (!socket || this.handlers.size === 0 || this.hooked.has(socket)) {
      return;
    }
    this.hooked.add(socket);
    wrap(socket, "onevent", (onevent) => (packet) => {
      const handlers = this.handlers.get(packet.data?.[0]);
      if (!handlers) {
        return onevent(packet);
      }
      handlers.forEach((handler) => handler(socket.id));
      if (packet.id !== undefined) {
        // A client with the option `retries` sends nothing else until it has this acknowledgement.
        socket.ack(packet.id)();
      }
    });
  }

  /** Whether a connected socket is in a room. Its private room, which is named after its id, does not count. */
  has(name: string, id: string, names = [...this.adapter.known([name])]): boolean {
    const rooms = this.adapter.nsp.sockets.has(id) ? this.adapter.sids.get(id) : undefined;
    return !!rooms && names.some((room) => room !== id && rooms.has(room));
  }

  close(): void {
    this.rooms.clear();
    this.data.clear();
    reporters.delete(this);
  }

  private flush(): void {
    const names = [...this.changed];
    this.changed.clear();
    for (const name of names) {
      const room = this.rooms.get(name);
      if (room) {
        this.report(name, room, false);
      }
    }
  }

  private report(name: string, room: WatchedRoom, isSnapshot: boolean): void {
    const left: string[] = [];
    const here: [id: string, data: string][] = [];
    const names = [...this.adapter.known([name])];
    for (const [id, hasLeft] of room.changed) {
      const isHere = this.has(name, id, names);
      if (hasLeft || !isHere) {
        left.push(id);
      }
      if (isHere) {
        here.push([id, room.wantsClients ? this.currentData(id) : ""]);
      }
    }
    room.changed.clear();
    this.adapter.order({ present: [name, room.wantsClients] }, JSON.stringify([isSnapshot, left, here]));
  }

  /** The data of a socket that has joined a room. If the data has changed, the other rooms of the socket get it, too. */
  private currentData(id: string): string {
    if (this.data.has(id)) {
      this.reportIfChanged(id);
    }
    return this.data.get(id) ?? this.serialize(id);
  }

  /** Serializes the data of a socket for other servers, and caches the result. */
  private serialize(id: string): string {
    const socket = this.adapter.nsp.sockets.get(id)!;
    const { options, warnings } = this.adapter.node;
    const began = performance.now();
    const last = this.data.get(id);
    if (last !== undefined && began < (this.unfit.get(socket) ?? 0)) {
      return last;
    }
    const { text, fault } = fitData(this.selectData(socket), options.maxDataBytes);
    if (fault && !this.unfit.has(socket)) {
      const advice = "the option presenceData selects the data for presence lists";
      warnings.warn("data", `a client is listed with only a part of its data, ${fault}; ${advice}`);
    }
    if (fault) {
      this.unfit.set(socket, began + PAUSE_FACTOR * (performance.now() - began));
    }
    this.data.set(id, text);
    return text;
  }

  /** The part of a socket that the option `presenceData` exposes. */
  private selectData(socket: unknown): unknown {
    const { options, warnings } = this.adapter.node;
    const { presenceData } = options;
    try {
      return presenceData(socket);
    } catch (error) {
      const text = error instanceof Error ? (error.stack ?? error.message) : String(error);
      warnings.warn(
        "presenceData",
        `a client is listed without its data, because \`presenceData\` threw: ${text}`,
      );
      return {};
    }
  }

  /** Reports the data of a socket if it has changed. */
  reportIfChanged(id: string): void {
    const rooms = [...(this.adapter.sids.get(id) ?? [])].filter(
      (room) => room !== id && this.rooms.get(nameOf(room))?.wantsClients,
    );
    if (rooms.length === 0 || !this.adapter.nsp.sockets.has(id)) {
      this.data.delete(id);
    } else if (this.data.get(id) !== this.serialize(id)) {
      const report = JSON.stringify([false, [], [[id, this.data.get(id)]]]);
      rooms.forEach((room) => this.adapter.order({ present: [nameOf(room), true] }, report));
    }
  }
}

/** The namespaces of this process with watched rooms. */
const reporters = new Set<PresenceReporter>();
let timer: NodeJS.Timeout | undefined;
let scan = scanSteps();

function* scanSteps(): Generator<() => void> {
  for (const reporter of reporters) {
    for (const id of reporter.data.keys()) {
      yield () => reporter.reportIfChanged(id);
    }
  }
}

/** Resumes where the previous scan stopped. */
function scanBatch(): void {
  const end = performance.now() + SCAN_BUDGET_MS;
  for (let count = 0; count < SCAN_BATCH_SOCKETS && performance.now() < end; count++) {
    const next = scan.next();
    if (next.done) {
      scan = scanSteps();
      break;
    }
    next.value();
  }
  if (reporters.size === 0) {
    clearInterval(timer);
    timer = undefined;
  }
}
