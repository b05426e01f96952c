// The entry point for clients, also in browsers. It only imports the files in `client/`; `bundle.mjs` joins them for use without a bundler.

import { type SocketInternals, hookSocket } from "./client/hooks";

// Node.js gives a CommonJS module itself as the default. Bundlers and TypeScript read this property instead.
Object.defineProperty(exports, "default", { value: exports });

/** A socket of `socket.io-client`. */
export interface ClientSocket {
  on(event: string, listener: (...data: any[]) => void): unknown;
}

/**
 * Maintains the presence lists of this client's rooms, from the event of `informPresence`, or of `inform` in Rust. Calls `show` with each new list: a
 * map from keys to values. A client that leaves a room gets no more updates for it, so its last list stays.
 *
 * ```js
 * const end = listPresence(socket, "people", (people, room) => draw(people));
 * ```
 *
 * @returns a function that ends the list, which an effect of React can return
 */
export function listPresence<Value>(
  socket: ClientSocket,
  event: string,
  show: (people: Map<string, Value>, room: string) => void,
): () => void {
  const rooms = new Map<string, Map<string, Value>>();
  const listen = (changes: [string, Value | null][], isComplete: boolean, room: string) => {
    // Changes that arrive before the complete list are included in it.
    if (!isComplete && !rooms.has(room)) {
      return;
    }
    const people = new Map(isComplete ? [] : rooms.get(room));
    for (const [key, value] of changes) {
      if (value === null) people.delete(key);
      else people.set(key, value);
    }
    rooms.set(room, people);
    show(people, room);
  };
  socket.on(event, listen);
  const client = socket as any;
  if (client.connected) {
    // The complete lists may have arrived earlier, so request a resync. This event bypasses the queue of the option `retries`: a server
    // without this presence event does not acknowledge it, and other events would wait.
    Object.assign(client.flags ?? {}, { fromQueue: true });
    client.emit?.(`${event}?`);
  }
  return () => {
    // An event that is currently being dispatched still calls its listener.
    show = () => {};
    client.off?.(event, listen);
  };
}

/**
 * Why a replay is incomplete. Later versions may add reasons.
 *
 * - `expired`: the client was away for longer than messages are kept.
 * - `evicted`: messages were dropped at the memory limit.
 * - `lost`: servers that held messages have been lost, or a parser could not read a message.
 * - `unkept`: a source that keeps no messages may have emitted to the room.
 * - `invalid`: the client had no valid ticket for the room.
 */
export type IncompleteReason = "expired" | "evicted" | "lost" | "unkept" | "invalid" | (string & {});

/**
 * A listener for the event `rejoined`.
 *
 * @param room the room, or `null` for broadcasts to the whole namespace
 * @param ticket the proof of membership, or `null` if the client has left the room
 * @param isComplete whether the client has received every kept message of the room
 * @param reason why it has not
 */
export type RejoinedListener = (
  room: string | null,
  ticket: string | null,
  isComplete: boolean,
  reason?: IncompleteReason,
) => void;

/** Adds the event `rejoined` to a socket with typed events. */
export interface RejoinedEvents {
  // TypeScript would prefer a signature with a literal parameter to the socket's own, and so change the types of existing listeners. It compares
  // overloaded methods without their type parameters, so the `never` overloads keep a plain socket assignable to the result of `keepUp`.
  on<Name extends "rejoined">(event: Name, listener: RejoinedListener): this;
  on(event: never, listener: never): this;
  once<Name extends "rejoined">(event: Name, listener: RejoinedListener): this;
  once(event: never, listener: never): this;
  off<Name extends "rejoined">(event: Name, listener?: RejoinedListener): this;
  off(event: never, listener: never): this;
}

/**
 * Replays the messages that a client misses while it reconnects, also to another server. On the server, rooms are joined with `rejoin`.
 *
 * ```js
 * const socket = keepUp(io(url, { transports: ["websocket", "polling"], tryAllTransports: true }));
 * socket.on("rejoined", (room, ticket, isComplete, reason) => isComplete || location.reload());
 * ```
 *
 * The event `rejoined` says for each room whether the client has every message: see {@link RejoinedListener}. It also comes while the client is
 * connected, if its server loses messages or its parser refuses one. `socket.auth` and the listeners are left alone, and a second call has no effect.
 *
 * Call it before the socket first connects. A socket that is already connected has no tickets, so the first `rejoined` of each room is
 * incomplete. A namespace that is opened on an existing connection sends its CONNECT packet at once; `keepUp` then connects it again before
 * `connect` is raised, and the server sees a short-lived extra socket. To avoid that, create it with `autoConnect: false` on the manager.
 *
 * @returns the same socket
 */
export function keepUp<Socket extends ClientSocket & { once: unknown; off: unknown; io: unknown }>(
  socket: Socket,
): Socket & RejoinedEvents;
export function keepUp<Socket extends ClientSocket>(socket: Socket): Socket;
export function keepUp(socket: ClientSocket): ClientSocket {
  hookSocket(socket as unknown as SocketInternals);
  return socket;
}
