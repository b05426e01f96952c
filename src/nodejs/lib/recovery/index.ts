// Connection state recovery on several servers: a client that comes back, to any server, gets its rooms, its data and what it missed. It names
// its session (`pid`) and its last message (`offset`). On one server, `SessionAwareAdapter` of `socket.io-adapter` does this. Here, each server
// keeps the messages that it has delivered (`log.ts`) and the sessions of its clients (`sessions.ts`), and the servers ask each other:
//
//   find                 Which server has this session? The new server then opens its rooms, so that the client misses nothing from now on.
//   take                 Gives the session away, with the messages after the offset. After a crash, each server gives its part (`moves.ts`).
//   catch up             Has everything arrived? The answer of a server comes after all that it has sent before (`host.ts`).
//   heir, hold, inherit  A server that closes gives its sessions to another one (`handover.ts`).
//   holder, copy         Another server keeps copies of the sessions, in case their server crashes (`copies.ts`).

import type { Payload } from "../packets";
import { Replicator, ReplicaStore, type Replica } from "./replication";
import { Handover } from "./handover";
import { type Host, type Session, catchUp } from "./host";
import { Log, type Message, isOffset } from "./log";
import { SessionMigration } from "./migration";
import { Sessions } from "./sessions";
import { SocketEmits } from "./socket-emits";

/** The longest time for which clients may stay away, in milliseconds: a timer takes no longer one. */
const LONGEST_MS = 2 ** 31 - 1;
/** Old messages are forgotten in this many steps during the time for which each is kept. */
const EXPIRY_STEPS = 10;
/** The type of the Socket.IO packet for an event. */
const EVENT = 2;

/** The recovery of one namespace, as its adapter calls it. */
export class Recovery {
  readonly log: Log;
  readonly sessions: Sessions;
  readonly socketEmits = new SocketEmits();
  /** Clients that have come back and are not connected yet, by their ids, and what they missed. */
  readonly returning = new Map<string, () => unknown[][]>();
  /** Copies of the sessions of other servers. */
  private readonly replicas: ReplicaStore;
  private readonly replicator: Replicator;
  private readonly migration: SessionMigration;
  private readonly handover: Handover;
  /** The time of the newest message in the log at each of the last steps. */
  private readonly steps: number[] = [];
  private readonly timer: NodeJS.Timeout;

  /** Clients may stay away for `maxMs`. As in Socket.IO, `undefined` is for ever. */
  constructor(
    private readonly host: Host,
    maxMs: number,
    maxBytes: number,
  ) {
    maxMs = maxMs < LONGEST_MS ? maxMs : LONGEST_MS;
    // A client has everything from before the last sign of life of its connection, so it needs nothing older than this.
    const retentionMs = maxMs + host.silenceMs;
    this.log = new Log(maxBytes, host.serverId);
    this.sessions = new Sessions(host, this.log, maxMs, maxBytes, () => this.replicator.start());
    this.replicator = new Replicator(host, () => this.toReplicate(), retentionMs, () => !this.sessions.isEmpty());
    this.replicas = new ReplicaStore(maxBytes / 4, retentionMs);
    this.migration = new SessionMigration(host, this.sessions, this.replicas);
    this.handover = new Handover(host, this.sessions, this.migration.transfers);
    this.timer = setInterval(() => this.expire(), Math.max(1000, retentionMs / EXPIRY_STEPS)).unref();
  }

  /** Keeps a message, and returns its offset. A message from another server has its offset already. */
  keep(message: Omit<Message, "offset" | "at"> & { payload: Payload }, offset?: string): string {
    const { rooms, isLocal, isOwn, payload } = message;
    // A payload may also have a text, which is not kept.
    const { body, attachments } = payload;
    const served = this.sessions.clientsWith(offset);
    const except = served.length > 0 ? message.except.concat(served) : message.except;
    return this.log.keep({ rooms, except, payload: { body, attachments }, isLocal, isOwn }, Date.now(), offset).offset;
  }

  /** Restores the session of a client that comes back. The client gets what it missed when it is `connected`. */
  async restore(pid: string, offset: string): Promise<(Session & { missed(): unknown[][] }) | null> {
    if (pid.length > 64 || !isOffset(offset)) {
      return null;
    }
    this.sessions.disconnect(pid);
    await this.migration.fetch(pid, offset);
    if (this.host.areLinksMissing()) {
      // Whether this server missed something shows when it is linked to the others again.
      await catchUp(this.host);
    }
    const resumed = this.sessions.resume(pid, offset);
    if (!resumed) {
      return null;
    }
    const { session, names } = resumed.stored;
    const { lastAt } = this.log;
    const decode = ({ payload, offset }: Message) => this.host.decode(payload!, offset);
    const decoded = resumed.missed.map(decode);
    const missed = () => [...decoded, ...this.log.after(names, lastAt).map(decode)];
    this.returning.set(session.sid, missed);
    return { ...session, missed };
  }

  /** Sends a client what it missed. `convert` turns the logged events into the form for this client. */
  connected(socket: any, convert: (events: unknown[][]) => unknown[][]): void {
    const missed = this.returning.get(socket.id);
    if (missed) {
      this.returning.delete(socket.id);
      sendMissed(socket, () => convert(missed()));
    }
  }

  /** Answers a question of another server, perhaps with a promise. `undefined` is no answer. */
  serve(name: string, data: any): unknown {
    switch (name) {
      case "find":
        // Servers of 0.1.0 ask for the rooms alone.
        return data.isNew ? this.migration.find(data) : this.sessions.roomsOf(data.pid);
      case "take":
        return this.migration.take(data);
      case "holder":
      case "heir":
        return this.handover.isLeaving ? undefined : this.host.serverId;
      case "hold":
        return this.handover.hold(data);
      case "inherit":
        return this.handover.inherit(data);
      case "copy":
        return this.replicas.apply(data) || undefined;
    }
  }

  /** Gives the sessions to another server, because this one closes. */
  async close(): Promise<void> {
    this.handover.isLeaving = true;
    clearInterval(this.timer);
    await this.replicator.close();
    await this.handover.leave();
  }

  /** All sessions of this server. A client that has come back may not have got what it missed, so only its offset says what it has. */
  private *toReplicate(): Iterable<Replica> {
    for (const client of this.sessions.clients.values()) {
      const session = this.host.session(client);
      if (session) {
        yield { session, start: client.returns > 0 ? 0 : client.start, returns: client.returns };
      }
    }
    for (const { session, start = 0, returns, origin } of this.sessions.all()) {
      // A time on the clock of another server says nothing here.
      yield { session, start: origin || returns > 0 ? 0 : start, returns };
    }
  }

  private expire(): void {
    // By steps, not by the clock: while this process stands still, no connection ends, either.
    this.steps.push(this.log.lastAt);
    if (this.steps.length > EXPIRY_STEPS) {
      this.log.forget(this.steps.shift()!);
    }
    this.replicas.expire();
    this.sessions.expire();
  }
}

/**
 * Sends a client what it missed, together with the next packet, which tells it that it is connected. Socket.IO would send it before. The
 * official client keeps such early messages even if the connection breaks, and then gets them a second time over the next connection.
 */
function sendMissed(socket: any, missed: () => unknown[][]): void {
  // Replaces the method of the class for one call.
  socket.packet = (connected: object, options?: object) => {
    delete socket.packet;
    const events = missed();
    const send = () => events.forEach((data) => socket.packet({ type: EVENT, data }));
    const { conn } = socket;
    const { transport } = conn;
    if (transport.name !== "polling") {
      // Each message arrives by itself. A client that is connected remembers the last one.
      socket.packet(connected, options);
      return send();
    }
    // One answer has all of them, and arrives as a whole or not at all. So the order can be that of Socket.IO.
    const { writable } = transport;
    transport.writable = false;
    send();
    socket.packet(connected, options);
    transport.writable = writable;
    // It is not `true` if no request of the client waits, or if messages of other servers are being gathered for it.
    if (writable === true) {
      conn.flush();
    }
  };
}
