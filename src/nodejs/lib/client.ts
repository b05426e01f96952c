// For clients, also in browsers: it needs nothing else of the package.

/** A socket of `socket.io-client`. */
export interface ClientSocket {
  on(event: string, listener: (...data: any[]) => void): unknown;
}

/**
 * Keeps the lists of who is in the rooms of this client, from the event of `informPresence`, or of `inform` in Rust. Calls `show` with each
 * new list: a map from keys to values. A client that leaves a room hears no more of it, so its last list stays.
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
    // Changes that arrive before the complete list are in it.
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
    // The complete lists may have come before. This event goes past the queue of the option `retries`: servers of 0.1.1 do not acknowledge
    // it, and other events would wait.
    Object.assign(client.flags ?? {}, { fromQueue: true });
    client.emit?.(`${event}?`);
  }
  return () => {
    // An event that is just being emitted still calls its listener.
    show = () => {};
    client.off?.(event, listen);
  };
}

/** The text in the mark of a message: the run of the server that sent it, and its number there. A mark without a text means nothing. */
const MARK = /^([\w-]{8})\.(\d{1,20})$|^$/;
/** How many messages are remembered, so that none is shown twice. */
const REMEMBERED = 16_384;
/** After this time, a room that the client has not joined again is forgotten. */
const RETURN_MS = 30_000;
/** Servers forget their messages after 5 minutes at most. */
const FORGET_MS = 600_000;

/** @internal Whether the last argument of an event is a mark. */
export function isMark(value: any): boolean {
  return typeof value?.["~"] === "string" && MARK.test(value["~"]) && Object.keys(value).length === 1;
}

/**
 * Lets a client get what it misses while it connects again, also from another server. On the server, rooms are joined with `rejoin`.
 *
 * ```js
 * const socket = keepUp(io(url, { transports: ["websocket", "polling"], tryAllTransports: true }));
 * socket.on("rejoined", (room, ticket, isComplete) => isComplete || location.reload());
 * ```
 *
 * The event `rejoined` comes for each room, and with `null` for what is said to everybody. It says whether the client has everything. When the
 * client leaves a room, it comes without a ticket.
 *
 * What the application sets as `auth` stays, and can be changed at any time.
 *
 * @returns the same socket
 */
export function keepUp<Socket extends ClientSocket>(socket: Socket): Socket {
  const client = socket as any;
  if (client.connected) {
    console.warn("keepUp: call it before the client connects, as in `keepUp(io(url))`: what this client misses the next time may be lost");
  }
  /** The last message of each run of a server: its number, and when it came. */
  const seen = new Map<string, { last: number; at: number }>();
  /** The newest messages. */
  const got = new Set<string>();
  const tickets = new Map<string | null, string>();
  /** The rooms that the client was in before, and has not joined again yet. */
  const open = new Set<string | null>();
  const was: string[] = [];
  /** What the client had seen when it was last in all its rooms. */
  let place = { seen: {} as Record<string, number>, at: Date.now() };
  let heardAt = Date.now();
  let connectedAt = 0;
  /** How long the last connection was there. None if the client has not been connected since it last said what it has seen. */
  let connectedMs: number | undefined;

  const state = () => {
    const now = Date.now();
    // A client that is cut off while it returns begins again where it was, because other rooms may be ahead.
    if (connectedMs !== undefined && (!open.size || connectedMs > RETURN_MS)) {
      open.forEach((room) => tickets.delete(room));
      seen.forEach(({ at }, run) => now - at > FORGET_MS && seen.delete(run));
      place = { seen: Object.fromEntries([...seen].map(([run, { last }]) => [run, last])), at: heardAt };
    }
    connectedMs = undefined;
    connectedAt = 0;
    open.clear();
    tickets.forEach((_, room) => open.add(room));
    return { seen: place.seen, away: Math.max(0, now - place.at), was, tickets: [...tickets] };
  };

  let own = client.auth;
  const auth = (send: (data: object) => void) => {
    // An application may also write `socket.auth.token = ...`.
    const add = (data: object) => send({ ...data, ...auth, roomcast: state() });
    if (typeof own === "function") own(add);
    else add(own);
  };
  Object.defineProperty(client, "auth", {
    configurable: true,
    enumerable: true,
    get: () => auth,
    set: (value) => {
      own = value;
      Object.keys(auth).forEach((key) => delete (auth as any)[key]);
    },
  });

  socket.on("connect", () => {
    connectedAt = heardAt = Date.now();
    if (!was.includes(client.id) && was.push(client.id) > 16) was.shift();
  });
  // The event also comes when an attempt to connect has failed.
  socket.on("disconnect", () => connectedAt && (connectedMs = Date.now() - connectedAt));
  client.io?.on?.("ping", () => (heardAt = Date.now()));
  socket.on("rejoined", (room: string | null, ticket: string | null) => {
    if (ticket) tickets.set(room, ticket);
    else tickets.delete(room);
    open.delete(room);
  });

  /** Notes a message. Returns whether it is new. */
  const note = (mark: string) => {
    const [, run, number] = MARK.exec(mark) ?? [];
    if (!run) return true;
    const at = (heardAt = Date.now());
    seen.set(run, { last: Math.max(+number, seen.get(run)?.last ?? 0), at });
    if (got.has(mark)) return false;
    if (got.add(mark).size > REMEMBERED) got.delete(got.values().next().value!);
    return true;
  };
  /** Where the mark of a message is: at the end, or before what Socket.IO's connection state recovery adds. */
  const placeOf = (data: any[]) => (client._pid && !isMark(data.at(-1)) ? -2 : -1) + data.length;
  const { onevent } = client;
  if (typeof onevent === "function") {
    // Handlers see neither marks nor repeated messages.
    client.onevent = (packet: { data: any[] }) => {
      const { data } = packet;
      const place = placeOf(data);
      if (!isMark(data[place])) return onevent.call(client, packet);
      if (note(data[place]["~"])) onevent.call(client, { ...packet, data: data.filter((_, index) => index !== place) });
    };
  } else {
    client.onAny?.((...data: any[]) => isMark(data.at(-1)) && note(data.at(-1)["~"]));
  }
  return socket;
}
