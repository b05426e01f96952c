// Emits from a process that is no server: a job, a script, an API without clients of its own.

import * as defaultParser from "socket.io-parser";
import { RoomcastAdapter } from "./adapter";
import { warn } from "./log";
import { Node } from "./node";
import { type NodeOptions, refuseRedis } from "./options";

export const RESERVED_EVENTS = new Set(["connect", "connect_error", "disconnect", "disconnecting", "newListener", "removeListener"]);

/** So many namespaces are kept for the next call of `of()`. */
const MAX_KEPT = 1000;
/** This many open emitters in a process suggest that it creates one for each job, and closes none. */
const MANY_OPEN = 32;

const open = new Set<Node>();
let hasWarned = false;

interface Flags {
  volatile?: boolean;
  compress?: boolean;
}

/** Names of events, each with the type of its listener, as `Server` of Socket.IO takes them. */
export interface EventsMap {
  [event: string]: any;
}

/** Any event, with any arguments. */
export interface DefaultEventsMap {
  [event: string]: (...args: any[]) => void;
}

/** Messages of an emitter that a server did not get, or may not have got. */
export interface LostMessages {
  /** The server. An emitter that has reached no server names itself. */
  id: string;
  messages: number;
}

type EventName<Events extends EventsMap> = keyof Events & string;

/** Chooses who gets something. Each call returns a new one. */
export class BroadcastOperator<EmitEvents extends EventsMap = DefaultEventsMap> {
  /** @internal */
  constructor(
    /** @internal */
    protected readonly adapter: RoomcastAdapter,
    private readonly rooms: Set<any> = new Set(),
    private readonly exceptRooms: Set<any> = new Set(),
    private readonly flags: Flags = {},
  ) {}

  /** The members of a room, or of several. */
  to(room: string | number | (string | number)[]): BroadcastOperator<EmitEvents> {
    return new BroadcastOperator(this.adapter, union(this.rooms, room), this.exceptRooms, this.flags);
  }

  /** The same as `to`. */
  in(room: string | number | (string | number)[]): BroadcastOperator<EmitEvents> {
    return this.to(room);
  }

  /** But not the members of a room. */
  except(room: string | number | (string | number)[]): BroadcastOperator<EmitEvents> {
    return new BroadcastOperator(this.adapter, this.rooms, union(this.exceptRooms, room), this.flags);
  }

  /** With `false`, servers that compress messages do not compress this one. */
  compress(compress: boolean): BroadcastOperator<EmitEvents> {
    return new BroadcastOperator(this.adapter, this.rooms, this.exceptRooms, { ...this.flags, compress });
  }

  /** The message may be lost when a server or a client cannot take it at once. */
  get volatile(): BroadcastOperator<EmitEvents> {
    return new BroadcastOperator(this.adapter, this.rooms, this.exceptRooms, { ...this.flags, volatile: true });
  }

  /** Emits an event to the clients. */
  emit<Name extends EventName<EmitEvents>>(event: Name, ...args: Parameters<EmitEvents[Name]>): true {
    if (RESERVED_EVENTS.has(event)) {
      throw new Error(`"${event}" is a reserved event name`);
    }
    if (typeof args.at(-1) === "function") {
      const text = `an Emitter gets no acknowledgements, so the callback for ${JSON.stringify(event)} is never called: remove it, or emit from a server`;
      this.adapter.node.warnings.warn("callback", text);
    }
    this.adapter.broadcast({ type: defaultParser.PacketType.EVENT, data: [event, ...args] }, this.options());
    return true;
  }

  /** Makes the clients join rooms. */
  socketsJoin(rooms: string | string[]): void {
    this.adapter.addSockets(this.options(), [rooms].flat());
  }

  /** Makes the clients leave rooms. */
  socketsLeave(rooms: string | string[]): void {
    this.adapter.delSockets(this.options(), [rooms].flat());
  }

  /** Disconnects the clients; with `close`, from every namespace. */
  disconnectSockets(close = false): void {
    this.adapter.disconnectSockets(this.options(), close);
  }

  private options() {
    return { rooms: this.rooms, except: this.exceptRooms, flags: this.flags };
  }
}

/**
 * Emits to the clients of a cluster from a process that is no server. It has the calls of `@socket.io/redis-emitter`.
 *
 * @example
 * const emitter = new Emitter({ seeds: ["chat:7946"], secret: process.env.ROOMCAST_SECRET });
 * emitter.to("lobby").emit("message", "the shop opens");
 * await emitter.close();
 *
 * @typeParam EmitEvents - the events that clients get, as for `Server`
 * @typeParam ServerSideEvents - the events that servers get
 */
export class Emitter<
  EmitEvents extends EventsMap = DefaultEventsMap,
  ServerSideEvents extends EventsMap = DefaultEventsMap,
> extends BroadcastOperator<EmitEvents> {
  private readonly node: Node;
  private readonly parser: any;
  private readonly namespaces: Map<string, Emitter<any, any>>;

  /**
   * What is emitted before the servers are found waits for them, and so does a burst: at most `memoryBytes`, which is 512 MiB here.
   *
   * @param options - where the cluster is, and the `parser` of its Socket.IO servers, if they have one
   */
  constructor(options?: NodeOptions & { parser?: any });
  /** @internal */
  constructor(of: Emitter<any, any>, namespace: string);
  constructor(
    options: (NodeOptions & { parser?: any }) | Emitter<any, any> = {},
    /** The namespace. */
    readonly nsp = "/",
  ) {
    let parser: any;
    let node: Node;
    if (options instanceof Emitter) {
      ({ parser, node } = options);
    } else {
      refuseRedis(options);
      const { parser: given = defaultParser, ...rest } = options;
      parser = given;
      node = new Node(rest, true);
      if (open.add(node).size >= MANY_OPEN && !hasWarned) {
        hasWarned = true;
        warn(
          `${MANY_OPEN} emitters are open in this process. Each keeps a thread and its links, and a server accepts only a limited number: ` +
            "share one Emitter between jobs, or call close() on each",
        );
      }
    }
    // As much of a namespace as the adapter needs.
    const server = { encoder: new parser.Encoder(), _parser: parser, opts: {} };
    super(new RoomcastAdapter({ name: nsp, server, sockets: new Map() }, node, false));
    this.node = node;
    this.parser = parser;
    this.namespaces = options instanceof Emitter ? options.namespaces : new Map();
    if (this.namespaces.size >= MAX_KEPT) {
      this.namespaces.clear();
    }
    this.namespaces.set(nsp, this);
    // Nothing comes here, so the namespace takes no place. What is emitted still goes out.
    void this.adapter.close();
  }

  /** Another namespace. */
  of(namespace: string): Emitter<EmitEvents, ServerSideEvents> {
    const path = namespace.startsWith("/") ? namespace : `/${namespace}`;
    return this.namespaces.get(path) ?? new Emitter(this, path);
  }

  /** Emits an event to the servers themselves. Answers are not possible. */
  serverSideEmit<Name extends EventName<ServerSideEvents>>(event: Name, ...args: Parameters<ServerSideEvents[Name]>): void {
    if (typeof args.at(-1) === "function") {
      throw new Error("acknowledgements are not supported by the emitter");
    }
    this.adapter.serverSideEmit([event, ...args]);
  }

  /**
   * Resolves when every server has everything that was emitted so far, in all namespaces. Await it before the process may be paused, as at the
   * end of a call on a function platform. Rejects if any message of this emitter was ever lost, or if no server was found within 10 s.
   */
  flush(): Promise<void> {
    return this.node.flushed();
  }

  /** Listens for lost messages, in all namespaces. */
  on(event: "lost", listener: (lost: LostMessages) => void): this {
    this.node.on(event, listener);
    return this;
  }

  /** Like `on`, for the next loss only. */
  once(event: "lost", listener: (lost: LostMessages) => void): this {
    this.node.once(event, listener);
    return this;
  }

  /** Removes a listener. */
  off(event: "lost", listener: (lost: LostMessages) => void): this {
    this.node.off(event, listener);
    return this;
  }

  /** The same as `off`, which `once` of `node:events` calls by this name. */
  removeListener(event: "lost", listener: (lost: LostMessages) => void): this {
    return this.off(event, listener);
  }

  /**
   * Waits until every server has everything: for 5 s (`ROOMCAST_DRAIN_TIMEOUT`), or for as long as a server keeps acknowledging a backlog.
   * Rejects if no server was found within 10 s, but not for a loss.
   */
  async close(): Promise<void> {
    open.delete(this.node);
    try {
      await this.node.linked();
      await this.node.flushesLinked;
    } finally {
      await this.node.drain();
    }
  }
}

function union(rooms: Set<any>, more: unknown): Set<any> {
  return new Set([...rooms, ...[more].flat()]);
}
