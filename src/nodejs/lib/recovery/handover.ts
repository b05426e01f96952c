// A closing server hands its sessions over to a successor, with the messages that their clients may have missed. A session goes to a second successor
// only if the first one cannot have it, because a copy that stays behind would become stale.

import { SESSION_EMITTER_BYTES } from "./emitter-offsets";
import { HAND_OVER_MS, type Host, catchUp } from "./host";
import { type Message, size } from "./log";
import type { SessionMigration } from "./migration";
import { type Origin, type Sessions, type StoredSession, isNew } from "./sessions";
import { type TransferBatch, jsonBytes, offsetOnly } from "./transfer";
import { performance } from "../timers";

/** A batch of messages is sent once it exceeds this many bytes. */
const BATCH_BYTES = 256 * 1024;
/** The maximum number of sessions in a batch. */
const BATCH_SESSIONS = 20_000;
/** The maximum size of the sessions in a batch, in bytes of JSON. */
const BATCH_SESSION_BYTES = 12 << 20;
/** The maximum number of batches that the successor has not confirmed. */
const MAX_IN_FLIGHT = 8;

export class Handover {
  /** Set when this server begins to close. It then refuses sessions, and their sender chooses another successor. */
  isLeaving = false;
  private lastNumber = 0;

  constructor(
    private readonly host: Host,
    private readonly sessions: Sessions,
    /** The running transfers of single sessions to the servers to which their clients have reconnected. */
    private readonly migration: Pick<SessionMigration, "transfers" | "arrivals" | "batches">,
  ) {}

  /** Serves `hold`: this server is the successor of another one. */
  hold({ from, rooms }: { from: string; rooms: string[] }): Promise<true> | true | undefined {
    if (!this.isLeaving) {
      this.sessions.expect(from, rooms);
      return this.host.whenHeld()?.then(() => true as const) ?? true;
    }
  }

  /** Serves `inherit`. */
  inherit(batch: TransferBatch): true | undefined {
    if (!this.isLeaving) {
      this.sessions.unpack(batch);
      this.sessions.limit();
      return true;
    }
  }

  /** Hands all sessions over. */
  async leave(): Promise<void> {
    this.isLeaving = true;
    const arrivals = [...this.migration.arrivals];
    let isComplete = await this.handOverAll();
    if (arrivals.length > 0) {
      // Their clients had just reconnected to this server. The other sessions do not wait for a slow transfer.
      await Promise.allSettled(arrivals);
      isComplete = await this.handOverAll();
    }
    // Otherwise a session that is requested in the meantime would be on no server.
    await Promise.allSettled(this.migration.transfers);
    if (!isComplete && this.sessions.all().length > 0) {
      await this.host.reportLoss?.();
    }
  }

  /** Returns whether a successor was found in time. */
  private async handOverAll(): Promise<boolean> {
    const all = this.sessions.all();
    const deadline = performance.now() + HAND_OVER_MS;
    const refused = new Set<string>();
    let successor: string | undefined;
    let hasTriedStandby = false;
    // Sessions that came from another server are sent with the log of that server.
    for (const origin of new Set(all.map(({ origin }) => origin))) {
      const group = all.filter((stored) => stored.origin === origin);
      do {
        successor ??= (await this.host.ask("heir", {})).find((server) => !refused.has(server));
        if (successor === undefined) {
          // A standby on this server would refuse a second attempt too.
          const mayBeLocal =
            !hasTriedStandby && this.stillHere(all).some(({ isInterrupted }) => isInterrupted);
          hasTriedStandby = true;
          successor = await this.host.requestStandby?.(deadline, mayBeLocal);
        }
        if (successor === undefined || performance.now() > deadline) {
          return false;
        }
        if (await this.handOver(successor, group, deadline, origin)) {
          // These were too large for a batch.
          this.stillHere(group).forEach(({ session }) => this.sessions.drop(session.pid));
        } else {
          // The successor is closing, too.
          refused.add(successor);
          successor = undefined;
        }
      } while (successor === undefined);
    }
    return true;
  }

  /** Returns whether the successor has accepted everything. `deadline` is on the `performance` clock. */
  private async handOver(
    server: string,
    group: StoredSession[],
    deadline: number,
    origin?: Origin,
  ): Promise<boolean> {
    const { host, sessions } = this;
    // The successor merges batches by this name. Batches for a single client have its `pid` there.
    const from = `${host.serverId} ${++this.lastNumber}`;
    const rooms = new Set(group.flatMap(({ names }) => names));
    const [isHeld] = await host.ask("hold", { rooms: [...rooms], from }, { server });
    if (!isHeld) {
      return false;
    }
    if (!(await catchUp(host))) {
      sessions.lose();
    }
    const here = [...sessions.log.all()];
    const emitters = sessions.emitters.toArray();
    const known = origin ? [...origin.log.all(), ...here.filter((message) => isNew(message, origin))] : here;
    const changed = new Set(group.flatMap(({ changes = [] }) => changes.map(([name]) => name)));
    const messages = known.map((message) =>
      message.rooms.length === 0 || message.rooms.some((room) => rooms.has(room) || changed.has(room))
        ? message
        : offsetOnly(message),
    );
    const lose = (message: Message) =>
      message.payload && (origin?.log.has(message.offset) ? origin.log : sessions.log).lose(message);
    return sendInBatches(messages, group, deadline, lose, async (messages, stored) => {
      // Clients may be reconnecting to other servers, which is faster without the detour.
      await Promise.allSettled(stored.length > 0 ? this.migration.transfers : []);
      const here = this.stillHere(stored);
      const sent = this.send(server, sessions.toBatch(from, messages, here, emitters), here);
      if (here.length > 0) {
        this.migration.batches.add(sent);
      }
      return sent.finally(() => this.migration.batches.delete(sent));
    });
  }

  /** Returns whether the successor has confirmed a batch. Drops its sessions if it may have them. If it seems dead, the next barrier drops them. */
  private async send(server: string, batch: TransferBatch, stored: StoredSession[]): Promise<boolean> {
    const { host, sessions } = this;
    let silent: string[] = [];
    const [isTaken] = await host.ask("inherit", batch, { server, miss: (servers) => (silent = servers) });
    if (isTaken || host.isAnyAlive(silent, { orLeaving: true })) {
      this.stillHere(stored).forEach(({ session }) => sessions.drop(session.pid));
    }
    return !!isTaken;
  }

  private stillHere(stored: StoredSession[]): StoredSession[] {
    return stored.filter((stored) => this.sessions.find(stored.session.pid) === stored);
  }
}

/** Sends the messages, and then the sessions. Calls `lose` for each message that the deadline excludes. Returns whether all were accepted. */
async function sendInBatches(
  messages: Message[],
  stored: StoredSession[],
  deadline: number,
  lose: (message: Message) => void,
  send: (messages: Message[], stored: StoredSession[]) => Promise<boolean>,
): Promise<boolean> {
  const sent: Promise<boolean>[] = [];
  const add = (messages: Message[], stored: StoredSession[]) => {
    sent.push(send(messages, stored));
    return sent.length < MAX_IN_FLIGHT || sent[sent.length - MAX_IN_FLIGHT];
  };
  const weigh = (message: Message) => (message.payload ? size(message) : 64);
  const startedAt = performance.now();
  let remainingBytes = messages.reduce((sum, message) => sum + weigh(message), 0);
  let sentBytes = 0;
  /** The bytes that can still be sent before the deadline, at the throughput so far. */
  let budgetBytes = Infinity;
  let next: Message[] = [];
  let bytes = 0;
  for (const message of messages) {
    remainingBytes -= weigh(message);
    if (remainingBytes > budgetBytes) {
      lose(message);
      continue;
    }
    next.push(message);
    bytes += weigh(message);
    if (bytes > BATCH_BYTES) {
      if (!(await add(next, []))) {
        return false;
      }
      sentBytes += bytes;
      const now = performance.now();
      budgetBytes = (sentBytes / (now - startedAt)) * Math.max(deadline - now, 0);
      [next, bytes] = [[], 0];
    }
  }
  for (const sessions of splitIntoBatches(stored)) {
    await add(next, sessions);
    next = [];
  }
  return (await Promise.all(sent)).every((isTaken) => isTaken);
}

/** Splits sessions into batches. A session that is too large for a batch is left out, and its client starts a new session. */
function splitIntoBatches(all: StoredSession[]): StoredSession[][] {
  const batches: StoredSession[][] = [[]];
  let length = 0;
  for (const stored of all) {
    const own = jsonBytes([stored.session, stored.names, stored.changes]) + SESSION_EMITTER_BYTES;
    if (own > BATCH_SESSION_BYTES) {
      continue;
    }
    length += own;
    if (length > BATCH_SESSION_BYTES || batches[0].length === BATCH_SESSIONS) {
      batches.unshift([]);
      length = own;
    }
    batches[0].push(stored);
  }
  return batches.reverse();
}
