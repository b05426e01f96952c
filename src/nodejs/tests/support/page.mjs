// Clients ("pages") that reconnect on demand, for the replay tests.

import { once } from "node:events";
import { keepUp } from "../../dist/client.js";
import { rejoin } from "../../dist/index.js";
import { listen, startCluster, startConnecting, until } from "../cluster.mjs";

/** On the servers that `start` starts, `rejoin` waits for its verdict also on a slow machine. */
export async function withPatientRejoin(start) {
  process.env.TEST_ROOMCAST_VERDICT_MS = "60000";
  try {
    return await start();
  } finally {
    delete process.env.TEST_ROOMCAST_VERDICT_MS;
  }
}

/** Servers with `keepMissed` that close after the test. */
export async function startReplayCluster(t, count, { roomcast, ...options } = {}) {
  const servers = await startCluster(count, { ...options, roomcast: { keepMissed: true, ...roomcast } });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  return servers;
}

/** A connection handler that rejoins the rooms in `auth.rooms`, and stores the verdict as `socket.data.verdict`: `true` or the reason. */
export async function rejoinRooms(socket) {
  let reason;
  const isComplete = await rejoin(socket, socket.handshake.auth.rooms ?? [], {
    onIncomplete: (given) => (reason = given),
  });
  socket.data.verdict = isComplete || reason;
}

/** An official client, wrapped by `prepare` (`keepUp` by default). `got` collects the arguments of its `said` events. */
export class Page {
  /** The newest verdict for each room on this connection: `true`, the reason, or `false` if there is none. */
  verdicts = new Map();
  /** The rooms that a control message has marked as live. Only recorded with the default parser, in the main namespace. */
  live = new Set();

  constructor(t, { url }, rooms, { path = "", prepare = keepUp, create = startConnecting, ...options } = {}) {
    this.client = prepare(create(url + path, { auth: { rooms }, autoConnect: false, ...options }));
    this.got = listen(this.client, "said");
    this.client.on("rejoined", (room, ticket, isComplete, reason) => {
      if (ticket) this.verdicts.set(room, isComplete || (reason ?? false));
    });
    t.after(() => this.client.disconnect());
  }

  /** Connects, and waits for the verdicts of the namespace and of these rooms. */
  static async open(t, server, rooms, options) {
    const page = new Page(t, server, rooms, options);
    await page.connect(server, rooms);
    return page;
  }

  /** The first argument of each `said` event. */
  get texts() {
    return this.got.map(([text]) => text);
  }

  /** Connects to a server, and returns the verdicts of these rooms. */
  async connect({ url }, rooms = []) {
    this.verdicts.clear();
    this.client.io.uri = url;
    this.client.connect().io.engine.on("data", (packet) => {
      if (String(packet).startsWith('2["~rc",{'))
        JSON.parse(packet.slice(1))[1].live?.forEach((room) => this.live.add(room));
    });
    return (await this.verdictsOf([null, ...rooms])).slice(1);
  }

  async verdictsOf(rooms) {
    await until(`the page has verdicts for ${rooms.slice(0, 5).map(String)}`, () =>
      rooms.every((room) => this.verdicts.has(room)),
    );
    return rooms.map((room) => this.verdicts.get(room));
  }

  async receives(count) {
    await until(`the page has ${count} messages`, () => this.got.length >= count);
    return this.texts;
  }

  /** Breaks the connection, and waits until the server has noticed. */
  async drop({ io }) {
    const { id, nsp } = this.client;
    const gone = once(this.client, "disconnect");
    this.client.io.engine.close();
    await gone;
    await until("the server has noticed", () => !io._nsps.get(nsp)?.sockets.has(id));
  }
}

/** The `auth.roomcast` of a client that presents these tickets, and claims to have received nothing. */
export function fieldWith(tickets) {
  const groups = tickets.length > 0 ? [{ rooms: tickets.length, position: null, seen: {} }] : [];
  return { v: 2, was: [], tickets, groups };
}

/** Records the `~rc` events of a client without `keepUp`: the offsets and arguments of its `said` events, and its tickets and verdicts by room. */
export function recordReplay(client) {
  const record = { offsets: [], got: [], tickets: new Map(), verdicts: new Map() };
  client.on("~rc", (head, event, ...args) => {
    if (event === "said") {
      record.offsets.push(head);
      record.got.push(args);
    }
    head.tickets?.forEach(([room, ticket]) => record.tickets.set(room, ticket));
    head.rejoined?.forEach(([room, reason]) => record.verdicts.set(room, reason ?? true));
  });
  return record;
}
