// Replicates sessions to another server, in case their owner crashes.
//
// Each server with clients chooses one replica server, and sends it a snapshot of its sessions and then deltas. After a failed update, it starts
// again with a snapshot. It scans for changes once a second, because no event signals a change of `socket.data`.
// A session that the replica server has refused for lack of memory is sent again when it changes.

import type { Host, Session } from "./host";
import { readOffset } from "./log";
import { nextTurn, sleep } from "../timers";
import { Warnings } from "../warnings";

/** The longest time that a session change waits for replication, in milliseconds. */
const SYNC_INTERVAL_MS = 1000;
/** After this many rounds without a change, the replica server gets a heartbeat. */
const HEARTBEAT_ROUNDS = 30;
/** After this many rounds, a namespace that only this server has is reported. A new server needs time to open its namespaces. */
const UNSHARED_ROUNDS = 5;
/** The number of sessions that are scanned before yielding to the event loop. */
const SESSIONS_PER_TURN = 500;
/** The size of the sessions in one update, in characters. */
const BATCH_LENGTH = 256 * 1024;
/** Larger sessions are not replicated, in characters of JSON. */
const MAX_LENGTH = 1 << 20;

/** Why a session has no replica, and the remedy. */
const PROBLEMS = {
  size: "it is larger than 1 MiB as JSON: keep less in socket.data, or join fewer rooms",
  json: "its socket.data cannot be converted to JSON, which also prevents a move to another server: remove circular references and BigInt values",
  memory: "the sessions of other servers fill a quarter of recoveryBytes here: raise that option",
  namespace: "no other server has its namespace open: call io.of(name) on every server",
};
type Problem = keyof typeof PROBLEMS;

/** Shared, because there can be any number of namespaces. */
const warnings = new Warnings();

export interface Replica {
  session: Session;
  /** The client needs nothing older than this. On the owner's clock. */
  start: number;
  /** How many times the client has reconnected. */
  returns: number;
}

interface Update {
  from: string;
  /** The send time, on the owner's clock. */
  now: number;
  /** Whether this update starts a new snapshot. */
  isFirst: boolean;
  /** Sessions as JSON, by the private id of the client. */
  changed: [string, string][];
  gone: string[];
}

/** Sends the sessions of this server to its replica server. */
export class Replicator {
  /** The replica server, once it is chosen. */
  private server: string | undefined;
  /** The last sent form of each session, and the last round in which the session existed. */
  private readonly sent = new Map<string, { text: string; round: number }>();
  /** The private ids of the sessions that the last complete scan could not serialize. Each is reported once. */
  private skipped = new Set<string>();
  /** Starts at random, so that the heartbeats of many namespaces are spread out. */
  private round = Math.floor(Math.random() * HEARTBEAT_ROUNDS);
  /** The number of servers in the last round. */
  private serverCount = 0;
  private unsharedRounds = 0;
  private isFirst = true;
  private isRunning = false;
  private isClosing = false;

  constructor(
    private readonly host: Pick<Host, "serverId" | "ask" | "servers" | "allServers">,
    private readonly sessions: () => Iterable<Replica>,
    /** The time without a heartbeat after which the replica server drops the replicas, in milliseconds. */
    private readonly silenceMs: number,
    /** Whether there are clients, including reconnecting ones. */
    private readonly isNeeded: () => boolean,
  ) {}

  /** Starts scanning for changes, until no session is left. */
  start(): void {
    if (!this.isRunning) {
      this.isRunning = true;
      void this.syncLoop();
    }
  }

  /** Invalidates the replicas, because this server closes. */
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
      await sleep(delayMs, { ref: false });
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
    const skipped = new Set<string>();
    for (const replica of this.sessions()) {
      // Chosen lazily: a server without clients sends nothing.
      this.server ??= await this.chooseServer();
      if (this.server === undefined || this.isClosing) {
        return;
      }
      const { pid } = replica.session;
      const { text, problem } = serialize(replica);
      const sent = this.sent.get(pid);
      if (problem) {
        skipped.add(pid);
        if (!this.skipped.has(pid)) warnOf(problem);
      } else if (sent?.text === text) {
        sent.round = this.round;
      } else {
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
        await nextTurn();
      }
    }
    this.skipped = skipped;
    const gone = [...this.sent].filter(([, { round }]) => round !== this.round).map(([pid]) => pid);
    gone.forEach((pid) => this.sent.delete(pid));
    if (this.server === undefined || this.isClosing) {
      return;
    }
    const before = this.serverCount;
    this.serverCount = this.host.servers();
    const heartbeatRounds = Math.max(
      1,
      Math.min(HEARTBEAT_ROUNDS, Math.floor(this.silenceMs / 4 / SYNC_INTERVAL_MS)),
    );
    // If the number of servers has changed, the replica server may be gone.
    if (
      changed.length > 0 ||
      gone.length > 0 ||
      this.serverCount !== before ||
      this.round % heartbeatRounds === 0
    ) {
      await this.send(changed, gone);
    }
  }

  private async chooseServer(): Promise<string | undefined> {
    const isShared = this.host.servers() > 1;
    this.unsharedRounds = !isShared && (this.host.allServers?.() ?? 1) > 1 ? this.unsharedRounds + 1 : 0;
    if (this.unsharedRounds === UNSHARED_ROUNDS) {
      warnOf("namespace");
    }
    const servers = isShared ? await this.host.ask("holder", {}) : [];
    return servers[Math.floor(Math.random() * servers.length)];
  }

  /** Returns whether the replica server is up to date. If not, a new snapshot follows, possibly to another server. */
  private async send(changed: Update["changed"], gone: string[]): Promise<boolean> {
    const {
      host: { serverId: from },
      isFirst,
      server,
    } = this;
    this.isFirst = false;
    const update: Update = { from, now: Date.now(), isFirst, changed, gone };
    // A closing server does not wait for a stalled one.
    const [isAccepted] = await this.host.ask("copy", update, {
      server,
      waitMs: this.isClosing ? SYNC_INTERVAL_MS : undefined,
    });
    if (!isAccepted) {
      // If that server has only stalled, it must drop its replicas, because it gets no more updates.
      void this.host.ask("copy", { from, now: Date.now(), isFirst: true, changed: [], gone: [] }, { server });
      [this.server, this.isFirst] = [undefined, true];
      this.sent.clear();
    }
    return !!isAccepted;
  }
}

interface Source {
  replicas: Map<string, string>;
  /** Converts a time on the owner's clock to the local clock, by addition. */
  clockOffset: number;
  /** The last samples of `clockOffset`. */
  clockSamples: number[];
  /** When the last update arrived. */
  at: number;
  /** When the last update was sent, on the owner's clock. */
  toldAt: number;
}

/** A replica, with the id and the clock of its owner. */
interface FoundReplica {
  replica: Replica;
  copyOf: string;
  clockOffset: number;
  toldAt: number;
}

/** The replicas that this server keeps for other servers. */
export class ReplicaStore {
  private readonly sources = new Map<string, Source>();
  private length = 0;

  constructor(
    private readonly maxLength: number,
    private readonly maxMs: number,
  ) {}

  /** Applies an update. Returns whether all earlier updates are here. */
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
    // An update can be delayed. The clocks have drifted only if several samples agree.
    source.clockSamples = [...source.clockSamples.slice(-2), source.at - now];
    source.clockOffset = Math.min(...source.clockSamples);
    source.toldAt = now;
    gone.forEach((pid) => this.remove(source, pid));
    for (const [pid, text] of changed) {
      this.remove(source, pid);
      if (this.length + text.length <= this.maxLength) {
        source.replicas.set(pid, text);
        this.length += text.length;
      } else {
        warnOf("memory");
      }
    }
    return true;
  }

  /** The newest replica, and its owner. A client may have been on several servers. */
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

  /** Finds a replica, and removes all replicas of the session. */
  take(pid: string): FoundReplica | undefined {
    const found = this.find(pid);
    this.sources.forEach((source) => this.remove(source, pid));
    return found;
  }

  /** The send time of a message on the local clock, if its sender has replicas here. */
  timeOf(offset: string): number | undefined {
    const { at, server } = readOffset(offset);
    const source = this.sources.get(server);
    return source && at + source.clockOffset;
  }

  /** Drops the replicas of servers that have been silent for longer than clients may stay disconnected. */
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

function serialize(replica: Replica): { text: string; problem?: never } | { text?: never; problem: Problem } {
  try {
    const text = JSON.stringify(replica);
    return text.length > MAX_LENGTH ? { problem: "size" } : { text };
  } catch {
    return { problem: "json" };
  }
}

function warnOf(problem: Problem): void {
  warnings.warn(
    problem,
    `a session is not replicated, so connection state recovery cannot restore it after a crash, because ${PROBLEMS[problem]}`,
  );
}
