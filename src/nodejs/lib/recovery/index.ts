// Connection state recovery across servers: a client that reconnects, to any server, gets its rooms, its data and its missed messages. If a message
// may be missing, it gets a new session instead. The client presents its session (`pid`) and its last message (`offset`). On a single server,
// `SessionAwareAdapter` of `socket.io-adapter` does this. Here, each server keeps the messages that it has delivered (`log.ts`) and the sessions of
// its clients (`sessions.ts`), and the servers exchange these requests:
//
//   find                 Locates a session. The new server then holds its rooms, so that the client misses nothing from then on.
//   take                 Transfers the session and the messages after the offset. After a crash, each server sends its part (`migration.ts`).
//   catch up             A barrier: the response of a server follows everything that it has sent before (`host.ts`).
//   heir, hold, inherit  A closing server hands its sessions over to a successor (`handover.ts`).
//   standby              Creates a successor for a namespace that no other server has open (`standby.ts`, `succession.ts`).
//   holder, copy         Another server keeps replicas of the sessions, in case their server crashes (`replication.ts`).
//
// Known limits:
// - A client starts a new session if it has no offset, if it moves to or from a Python or Rust server, or if its messages were evicted at
//   `recoveryBytes`. Volatile messages and those with acknowledgements carry no offset.
// - A volatile message without arguments, or with a string as the last one, also gets the argument `null`. Clients would otherwise take the
//   last string for an offset.
// - If a cluster of two servers is partitioned, a client that moves between them can miss or repeat messages.
// - With replay too, the client drops duplicates if it has missed at most 16,384 messages. `since` does not limit what recovery sends, and a recovery
//   after a broken replay can deliver messages after newer ones.

import type { Socket } from "../internals/types";
import { wrapNextCall } from "../internals/wrap";
import type { Payload } from "../packets";
import { Handover } from "./handover";
import { type Host, type Session, catchUp } from "./host";
import { Log, type Message, isOffset } from "./log";
import { SessionMigration } from "./migration";
import { type Replica, ReplicaStore, Replicator } from "./replication";
import { Sessions } from "./sessions";
import { SocketEmits } from "./socket-emits";
import type { Standbys } from "./standby";
import type { Succession } from "./succession";
import { LONGEST_MS } from "../timers";

/** The number of expiry steps per retention period. */
const EXPIRY_STEPS = 10;
/** The type of the Socket.IO packet for an event. */
const EVENT = 2;

/** Connection state recovery for one namespace, as its adapter calls it. */
export class Recovery {
  readonly log: Log;
  readonly sessions: Sessions;
  readonly socketEmits = new SocketEmits();
  /** The missed messages of clients that have been restored but are not connected yet, by socket id. */
  readonly returning = new Map<string, () => unknown[][]>();
  /** Replicas of the sessions of other servers. */
  private readonly replicas: ReplicaStore;
  private readonly replicator: Replicator;
  private readonly migration: SessionMigration;
  private readonly handover: Handover;
  /** The time of the newest logged message at each of the last expiry steps. */
  private readonly steps: number[] = [];
  private readonly timer: NodeJS.Timeout;
  /** Whether `close` is running. */
  private isClosing = false;

  /** Clients may stay disconnected for `maxMs`. As in Socket.IO, `undefined` means forever. */
  constructor(
    readonly host: Host,
    maxMs: number,
    maxBytes: number,
    /** Only in the main namespace: the parts that all namespaces of the server share. */
    readonly shared?: { standbys: Standbys; succession: Succession },
  ) {
    maxMs = maxMs < LONGEST_MS ? maxMs : LONGEST_MS;
    // A client has everything from before the last sign of life of its connection, so it needs nothing older than this.
    const retentionMs = maxMs + host.silenceMs;
    this.log = new Log(maxBytes, host.serverId);
    // A standby lasts only as long as no server could hold its replicas.
    this.sessions = new Sessions(
      host,
      this.log,
      maxMs,
      maxBytes,
      () => host.isStandby || this.replicator.start(),
    );
    this.replicator = new Replicator(
      host,
      () => this.toReplicate(),
      retentionMs,
      () => !this.sessions.isEmpty(),
    );
    this.replicas = new ReplicaStore(maxBytes / 4, retentionMs);
    this.migration = new SessionMigration(host, this.sessions, this.replicas);
    this.handover = new Handover(host, this.sessions, this.migration);
    this.timer = setInterval(() => this.expire(), Math.max(1000, retentionMs / EXPIRY_STEPS)).unref();
  }

  /** Logs a message, and returns its offset. A message from another server already has its offset. */
  keep(message: Omit<Message, "offset" | "at"> & { payload: Payload }, offset?: string): string {
    const { rooms, isLocal, isOwn, payload } = message;
    // A payload may also have a `text`, which is not logged.
    const { body, attachments } = payload;
    const served = this.sessions.clientsWith(offset);
    if (offset !== undefined) {
      this.sessions.emitters.add(offset);
    }
    const except = served.length > 0 ? message.except.concat(served) : message.except;
    return this.log.keep(
      { rooms, except, payload: { body, attachments }, isLocal, isOwn },
      Date.now(),
      offset,
    ).offset;
  }

  /** Restores the session of a reconnecting client. `connected` then sends it the missed messages. */
  async restore(pid: string, offset: string): Promise<(Session & { missed(): unknown[][] }) | null> {
    if (pid.length > 64 || !isOffset(offset)) {
      return null;
    }
    this.sessions.disconnect(pid);
    await this.migration.fetch(pid, offset);
    if (this.host.areLinksMissing()) {
      // Whether this server has missed messages only shows once it is linked to the others again.
      await catchUp(this.host);
    }
    // The client's connection is closing. A resumed session would miss the handover.
    const resumed = !this.isClosing && this.sessions.resume(pid, offset);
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

  /** Sends a client its missed messages. `convert` turns the logged events into the form for this client. */
  connected(socket: Socket, convert: (events: unknown[][]) => unknown[][]): void {
    const missed = this.returning.get(socket.id);
    if (missed) {
      this.returning.delete(socket.id);
      sendMissed(socket, () => convert(missed()));
    }
  }

  /** Serves a request from another server, possibly with a promise. `undefined` means no response. */
  serve(name: string, data: any): unknown {
    switch (name) {
      case "find":
        // 0.1.0 servers request only the rooms.
        return data.isNew ? this.migration.find(data) : this.sessions.roomsOf(data.pid);
      case "take":
        return this.migration.take(data);
      case "holder":
        return this.handover.isLeaving || this.host.isStandby ? undefined : this.host.serverId;
      case "heir":
        return this.handover.isLeaving ? undefined : this.host.serverId;
      case "standby":
        return this.shared?.standbys.serve(data);
      case "hold":
        return this.handover.hold(data);
      case "inherit":
        return this.handover.inherit(data);
      case "copy":
        return this.replicas.apply(data) || undefined;
    }
  }

  /** Hands the sessions over to another server, because this one closes. */
  async close(): Promise<void> {
    this.isClosing = true;
    this.handover.isLeaving = true;
    this.migration.isClosed = true;
    clearInterval(this.timer);
    this.shared?.standbys.close();
    try {
      await this.replicator.close();
      await this.handover.leave();
    } finally {
      await this.shared?.succession.finish();
      this.isClosing = false;
    }
  }

  /** All sessions of this server. A client that has reconnected may not have received its missed messages, so only its offset is reliable. */
  private *toReplicate(): Iterable<Replica> {
    for (const client of this.sessions.clients.values()) {
      const session = this.host.session(client);
      if (session) {
        yield { session, start: client.returns > 0 ? 0 : client.start, returns: client.returns };
      }
    }
    for (const { session, start = 0, returns, origin } of this.sessions.all()) {
      // A time on another server's clock is meaningless here.
      yield { session, start: origin || returns > 0 ? 0 : start, returns };
    }
  }

  private expire(): void {
    // By steps, not by the clock: while this process is stalled, no connection times out either.
    this.steps.push(this.log.lastAt);
    if (this.steps.length > EXPIRY_STEPS) {
      this.log.forget(this.steps.shift()!);
    }
    this.replicas.expire();
    this.sessions.expire();
  }
}

/**
 * Sends a client its missed messages together with the next packet, which is CONNECT. Socket.IO would send them before it. The official client
 * buffers such early messages even if the connection breaks, and then gets them a second time over the next connection.
 */
function sendMissed(socket: Socket, missed: () => unknown[][]): void {
  wrapNextCall(socket, "packet", (write) => (connected, options) => {
    const events = missed();
    const send = () => events.forEach((data) => write({ type: EVENT, data }));
    const { conn } = socket;
    const { transport } = conn;
    if (transport.name !== "polling") {
      // Each message arrives separately. A connected client remembers the offset of the last one.
      write(connected, options);
      return send();
    }
    // One poll response carries all of them, and arrives atomically. So Socket.IO's order is safe.
    const { writable } = transport;
    transport.writable = false;
    send();
    write(connected, options);
    transport.writable = writable;
    // It is not `true` if no poll is pending, or if the transport is corked for messages from other servers.
    if (writable === true) {
      conn.flush();
    }
  });
}
