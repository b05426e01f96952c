// Connection state recovery across servers: a client that reconnects, to any server, gets its rooms, its data and its missed messages. If a message
// may be missing, or the session is out of date (`commands.ts`), it gets a new session instead.
//
// The client presents its session (`pid`) and its last message (`offset`). On a single server,
// `SessionAwareAdapter` of `socket.io-adapter` does this. Here, each server keeps the messages that it has delivered (`log.ts`) and the sessions of
// its clients (`sessions.ts`), and the servers exchange these requests:
//
//   find                 Locates a session. The new server then holds its rooms, so that the client misses nothing from then on.
//   take                 Transfers the session and the messages after the offset (`migration.ts`).
//   catch up             A barrier: the response of a server follows everything that it has sent before (`host.ts`).
//   heir, hold, inherit  A closing server hands its sessions over to a successor (`handover.ts`).
//   standby, holder      Creates a successor for a namespace that no other server has open (`standby.ts`, `succession.ts`).
//
// Known limits:
// - A client starts a new session if it has no offset, if it moves to or from a Python or Rust server, or if its messages were evicted at
//   `recoveryBytes`. Volatile messages and those with acknowledgements carry no offset.
// - A volatile message without arguments, or with a string as the last one, also gets the argument `null`. Clients would otherwise take the
//   last string for an offset.
// - A crash or a partition ends the sessions whose last message precedes it (`crashes.ts`). Later ones miss the other side of a partition as connected
//   clients do.
// - With replay too, the client drops duplicates if it has missed at most 16,384 messages. A recovery after a broken
//   replay can deliver messages after newer ones.

import type { Socket } from "../internals/types";
import { wrapNextCall } from "../internals/wrap";
import type { Payload } from "../packets";
import { nameOf } from "../rooms";
import { type Command, affects } from "./commands";
import { Handover } from "./handover";
import { type Host, type Session, catchUp } from "./host";
import { Log, type Message, isOffset } from "./log";
import { SessionMigration } from "./migration";
import { Sessions } from "./sessions";
import { SocketEmits } from "./socket-emits";
import type { Standbys } from "./standby";
import type { Succession } from "./succession";
import { LONGEST_MS } from "../timers";

/** The number of expiry steps per retention period. */
const EXPIRY_STEPS = 10;
/** The type of the Socket.IO packet for an event. */
const EVENT = 2;

/** A client whose session is restored, but which is not connected yet. */
interface Returning {
  names: string[];
  /** The arrival time of the last logged message when the session was restored, or when the client last left a room. */
  lastAt: number;
  /** The messages that it has missed up to `lastAt`. */
  missed: unknown[][];
  /** Whether a command or a loss has affected the client since then. */
  isStale: boolean;
}

/** Connection state recovery for one namespace, as its adapter calls it. */
export class Recovery {
  readonly log: Log;
  readonly sessions: Sessions;
  readonly socketEmits = new SocketEmits();
  /** By socket id. */
  readonly returning = new Map<string, Returning>();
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
    this.sessions = new Sessions(host, this.log, maxMs, maxBytes);
    this.migration = new SessionMigration(host, this.sessions);
    this.handover = new Handover(host, this.sessions, this.migration);
    this.timer = setInterval(() => this.expire(), Math.max(1000, retentionMs / EXPIRY_STEPS)).unref();
  }

  /** Logs a message, and returns its offset. A message from another server already has its offset. */
  keep(message: Omit<Message, "offset" | "at"> & { payload: Payload }, offset?: string): string {
    const { rooms, isLocal, payload } = message;
    // A payload may also have a `text`, which is not logged.
    const { body, attachments } = payload;
    const served = this.sessions.clientsWith(offset);
    if (offset !== undefined) {
      this.sessions.emitters.add(offset);
    }
    const except = served.length > 0 ? message.except.concat(served) : message.except;
    return this.log.keep({ rooms, except, payload: { body, attachments }, isLocal }, Date.now(), offset)
      .offset;
  }

  /** Restores the session of a reconnecting client. `connected` then sends it the missed messages. */
  async restore(pid: string, offset: string): Promise<(Session & { missed(): unknown[][] }) | null> {
    if (pid.length > 64 || !isOffset(offset)) {
      return null;
    }
    this.sessions.disconnect(pid);
    const hasCaughtUp = await this.migration.fetch(pid, offset);
    if (!this.sessions.find(pid)) {
      return null;
    }
    // Whether this server has missed messages or commands only shows once it is linked to the others again.
    if ((!hasCaughtUp || this.host.areLinksMissing()) && !(await catchUp(this.host))) {
      this.sessions.drop(pid);
    }
    this.host.noticeCrashes();
    // The client's connection is closing. A resumed session would miss the handover.
    const resumed = !this.isClosing && this.sessions.resume(pid, offset);
    if (!resumed) {
      return null;
    }
    const { session, names } = resumed.stored;
    const missed = resumed.missed.map((message) => this.decode(message));
    const client = { names, lastAt: this.log.lastAt, missed, isStale: false };
    this.returning.set(session.sid, client);
    return { ...session, missed: () => this.missedBy(client) };
  }

  /** A client leaves a room. If it is still in a middleware, it gets only the earlier messages of that room. */
  leave(sid: string, room: unknown): void {
    const client = this.returning.get(sid);
    if (client) {
      this.returning.set(sid, {
        names: client.names.filter((name) => name !== nameOf(room)),
        lastAt: this.log.lastAt,
        missed: this.missedBy(client),
        isStale: this.isOutdated(sid),
      });
    }
  }

  /** Whether a restored session has become stale, or has lost a message, before its client is connected. */
  isOutdated(sid: string): boolean {
    const client = this.returning.get(sid);
    return (
      client !== undefined &&
      (client.isStale || Math.max(this.log.lostFor(client.names), this.log.forgottenAt) > client.lastAt)
    );
  }

  /** Ends the sessions that a command would have changed if their clients were connected. */
  command(command: Command): void {
    this.sessions.command(command);
    this.returning.forEach((client, sid) => (client.isStale ||= affects(command, sid, client.names)));
  }

  /** Messages or commands from other servers may be lost. */
  lose(): void {
    this.sessions.lose();
    this.returning.forEach((client) => (client.isStale = true));
  }

  /** Sends a client its missed messages. `convert` turns the logged events into the form for this client. */
  connected(socket: Socket, convert: (events: unknown[][]) => unknown[][]): void {
    const client = this.returning.get(socket.id);
    if (client) {
      this.returning.delete(socket.id);
      sendMissed(socket, () => convert(this.missedBy(client)));
    }
  }

  /** Serves a request from another server, possibly with a promise. `undefined` means no response. */
  serve(name: string, data: any): unknown {
    switch (name) {
      case "find":
        return this.migration.find(data.pid);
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
    }
  }

  /** Hands the sessions over to another server, because this one closes. */
  async close(): Promise<void> {
    this.isClosing = true;
    this.migration.isClosed = true;
    clearInterval(this.timer);
    this.shared?.standbys.close();
    try {
      await this.handover.leave();
    } finally {
      await this.shared?.succession.finish();
      this.isClosing = false;
    }
  }

  private missedBy({ names, lastAt, missed }: Returning): unknown[][] {
    return missed.concat(this.log.after(names, lastAt).map((message) => this.decode(message)));
  }

  private decode({ payload, offset }: Message): unknown[] {
    return this.host.decode(payload!, offset);
  }

  private expire(): void {
    // By steps, not by the clock: while this process is stalled, no connection times out either.
    this.steps.push(this.log.lastAt);
    if (this.steps.length > EXPIRY_STEPS) {
      this.log.forget(this.steps.shift()!);
    }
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
