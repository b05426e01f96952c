// Copies of sessions on another server, in case their own server crashes.
//
// Each server that has clients chooses another one and tells it their sessions: all of them once, then what changes. It looks for
// changes once a second, because nothing says when `socket.data` changes.

import { setImmediate as turn, setTimeout as sleep } from "node:timers/promises";
import type { Host, Session } from "./host";
import { readOffset } from "./log";

/** How long a change of a session may wait before another server knows it, in milliseconds. */
const SYNC_INTERVAL_MS = 1000;
/** After this many pauses without a change, the other server gets a sign of life. */
const HEARTBEAT_ROUNDS = 30;
/** How many sessions are looked at before other work has its turn. */
const SESSIONS_PER_TURN = 500;
/** The length of the sessions in one message, in characters. */
const BATCH_LENGTH = 256 * 1024;
/** Longer sessions have no copy. */
const MAX_LENGTH = 1 << 20;

export interface Replica {
  session: Session;
  /** The client needs nothing older than this. On the clock of its server. */
  start: number;
  /** How many times the client came back. */
  returns: number;
}

interface Update {
  from: string;
  /** The time on the clock of the server. */
  now: number;
  /** Whether nothing was told before. */
  isFirst: boolean;
  /** Sessions as JSON, by the private id of the client. */
  changed: [string, string][];
  gone: string[];
}

/** Tells another server which sessions are here. */
export class Replicator {
  /** The other server, once it is chosen. */
  private server: string | undefined;
  /** The copy that the other server has of each session, and the last round in which the session was here. */
  private readonly sent = new Map<string, { text: string; round: number }>();
  /** Begins anywhere, so that many namespaces give their signs of life one after the other. */
  private round = Math.floor(Math.random() * HEARTBEAT_ROUNDS);
  /** How many servers there were when this one looked last. */
  private serverCount = 0;
  private isFirst = true;
  private isRunning = false;
  private isClosing = false;

  constructor(
    private readonly host: Pick<Host, "serverId" | "ask" | "servers">,
    private readonly sessions: () => Iterable<Replica>,
    /** After how long without a sign of life the other server drops the copies, in milliseconds. */
    private readonly silenceMs: number,
    /** Whether there are clients, also some that are just coming back. */
    private readonly isNeeded: () => boolean,
  ) {}

  /** Looks for changes from now on, until no session is left. */
  start(): void {
    if (!this.isRunning) {
      this.isRunning = true;
      void this.syncLoop();
    }
  }

  /** This server closes: its copies must not be used any more. */
  async close(): Promise<void> {
    this.isClosing = true;
    if (this.server !== undefined) {
      this.isFirst = true;
      await this.send([], []);
    }
  }

  private async syncLoop(): Promise<void> {
    let delayMs = Math.random() * SYNC_INTERVAL_MS;
    do {
      await sleep(delayMs, undefined, { ref: false });
      delayMs = SYNC_INTERVAL_MS;
      await this.sync();
    } while (!this.isClosing && (this.sent.size > 0 || this.isNeeded()));
    // The next sessions may go to another server.
    [this.server, this.isFirst, this.isRunning] = [undefined, true, false];
  }

  private async sync(): Promise<void> {
    this.round += 1;
    let changed: Update["changed"] = [];
    let length = 0;
    let count = 0;
    for (const replica of this.sessions()) {
      // Chosen only now: a server without clients tells nothing.
      this.server ??= await this.chooseServer();
      if (this.server === undefined || this.isClosing) {
        return;
      }
      const { pid } = replica.session;
      const text = serialize(replica);
      const sent = this.sent.get(pid);
      if (text !== undefined && sent?.text === text) {
        sent.round = this.round;
      } else if (text !== undefined) {
        this.sent.set(pid, { text, round: this.round });
        changed.push([pid, text]);
        length += text.length;
      }
      count += 1;
      if (length > BATCH_LENGTH) {
        if (!(await this.send(changed, []))) {
          return;
        }
        [changed, length] = [[], 0];
      } else if (count % SESSIONS_PER_TURN === 0) {
        await turn();
      }
    }
    const gone = [...this.sent].filter(([, { round }]) => round !== this.round).map(([pid]) => pid);
    gone.forEach((pid) => this.sent.delete(pid));
    if (this.server === undefined || this.isClosing) {
      return;
    }
    const before = this.serverCount;
    this.serverCount = this.host.servers();
    const heartbeatRounds = Math.max(1, Math.min(HEARTBEAT_ROUNDS, Math.floor(this.silenceMs / 4 / SYNC_INTERVAL_MS)));
    // The other server may have gone.
    if (changed.length > 0 || gone.length > 0 || this.serverCount !== before || this.round % heartbeatRounds === 0) {
      await this.send(changed, gone);
    }
  }

  private async chooseServer(): Promise<string | undefined> {
    const servers = this.host.servers() > 1 ? await this.host.ask("holder", {}) : [];
    return servers[Math.floor(Math.random() * servers.length)];
  }

  /** Returns whether the other server has everything. If not, all of it is told again, perhaps to another one. */
  private async send(changed: Update["changed"], gone: string[]): Promise<boolean> {
    const { host: { serverId: from }, isFirst, server } = this;
    this.isFirst = false;
    const update: Update = { from, now: Date.now(), isFirst, changed, gone };
    // The end of this server does not wait for one that stands still.
    const [isAccepted] = await this.host.ask("copy", update, { server, waitMs: this.isClosing ? SYNC_INTERVAL_MS : undefined });
    if (!isAccepted) {
      // If that server only stood still, it has to drop its copies, because nobody tells it what changes.
      void this.host.ask("copy", { from, now: Date.now(), isFirst: true, changed: [], gone: [] }, { server });
      [this.server, this.isFirst] = [undefined, true];
      this.sent.clear();
    }
    return !!isAccepted;
  }
}

interface Source {
  replicas: Map<string, string>;
  /** Added to a time of that server, gives the time on this one. */
  clockOffset: number;
  /** The last values of `clock`. */
  clockSamples: number[];
  /** When the last news came. */
  at: number;
  /** When the last news was sent, on the clock of that server. */
  toldAt: number;
}

/** A copy, and what is known of the server that it comes from. */
interface FoundReplica {
  replica: Replica;
  copyOf: string;
  clockOffset: number;
  toldAt: number;
}

/** The copies that this server keeps for other servers. */
export class ReplicaStore {
  private readonly sources = new Map<string, Source>();
  private length = 0;

  constructor(
    private readonly maxLength: number,
    private readonly maxMs: number,
  ) {}

  /** Takes news; returns whether everything that was told before is here. */
  apply({ from, now, isFirst, changed, gone }: Update): boolean {
    if (isFirst) {
      this.drop(from);
      this.sources.set(from, { replicas: new Map(), clockOffset: 0, clockSamples: [], at: 0, toldAt: 0 });
    }
    const source = this.sources.get(from);
    if (!source) {
      return false;
    }
    source.at = Date.now();
    // News can come late. The clocks have changed only if several pieces say so.
    source.clockSamples = [...source.clockSamples.slice(-2), source.at - now];
    source.clockOffset = Math.min(...source.clockSamples);
    source.toldAt = now;
    gone.forEach((pid) => this.remove(source, pid));
    for (const [pid, text] of changed) {
      this.remove(source, pid);
      // Clients that have no room here start anew after a crash.
      if (this.length + text.length <= this.maxLength) {
        source.replicas.set(pid, text);
        this.length += text.length;
      }
    }
    return true;
  }

  /** The newest copy, and the server that it comes from. A client may have been on several servers. */
  find(pid: string): FoundReplica | undefined {
    const found: FoundReplica[] = [];
    for (const [copyOf, { replicas, clockOffset, toldAt }] of this.sources) {
      const text = replicas.get(pid);
      if (text !== undefined) {
        found.push({ replica: JSON.parse(text), copyOf, clockOffset, toldAt });
      }
    }
    return found.sort((a, b) => b.replica.returns - a.replica.returns || b.toldAt - a.toldAt)[0];
  }

  /** Finds a copy, and removes all copies of the session. */
  take(pid: string): FoundReplica | undefined {
    const found = this.find(pid);
    this.sources.forEach((source) => this.remove(source, pid));
    return found;
  }

  /** When a message was sent by a server whose copies are here. */
  timeOf(offset: string): number | undefined {
    const { at, server } = readOffset(offset);
    const source = this.sources.get(server);
    return source && at + source.clockOffset;
  }

  /** Drops the copies of servers that have been silent for longer than clients may stay away. */
  expire(): void {
    const now = Date.now();
    this.sources.forEach(({ at }, from) => at + this.maxMs < now && this.drop(from));
  }

  private drop(from: string): void {
    this.sources.get(from)?.replicas.forEach(({ length }) => (this.length -= length));
    this.sources.delete(from);
  }

  private remove({ replicas }: Source, pid: string): void {
    this.length -= replicas.get(pid)?.length ?? 0;
    replicas.delete(pid);
  }
}

/** A copy as JSON. None if the data is too large, or JSON cannot hold it: then the client starts anew after a crash. */
function serialize(replica: Replica): string | undefined {
  try {
    const text = JSON.stringify(replica);
    return text.length > MAX_LENGTH ? undefined : text;
  } catch {
    return undefined;
  }
}
