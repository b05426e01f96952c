// A server that closes hands its sessions over to another server, its heir, with the messages that their clients may have missed.

import { type Host, catchUp } from "./host";
import { type Message, size } from "./log";
import { type TransferBatch, offsetOnly, jsonBytes } from "./transfer";
import { type Origin, type Sessions, type StoredSession, isNew } from "./sessions";

/** The longest time of a handover, in milliseconds. If it is too short for all messages, the oldest ones are lost. */
const HAND_OVER_MS = 10_000;
/** A parcel with messages is complete when they have more bytes than this. */
const BATCH_BYTES = 256 * 1024;
/** The most sessions in a parcel. */
const BATCH_SESSIONS = 20_000;
/** The most bytes of sessions in a parcel, as JSON. */
const BATCH_SESSION_BYTES = 12 << 20;
/** The most parcels that the heir has not confirmed. */
const MAX_IN_FLIGHT = 8;

export class Handover {
  /** Set when this server begins to close. No server chooses it as its heir any more, but it takes sessions that are on their way. */
  isLeaving = false;
  /** Set when this server refuses sessions. The sender then chooses another heir. */
  private isClosed = false;
  private lastNumber = 0;

  constructor(
    private readonly host: Host,
    private readonly sessions: Sessions,
    /** The sessions that are being given to servers where their clients have come back. */
    private readonly transfers: Set<Promise<unknown>>,
  ) {}

  /** Answers `hold`: this server is the heir of another one. */
  hold({ from, rooms }: { from: string; rooms: string[] }): Promise<true> | true | undefined {
    if (!this.isClosed) {
      this.sessions.expect(from, rooms);
      return this.host.whenHeld()?.then(() => true as const) ?? true;
    }
  }

  /** Answers `inherit`. */
  inherit(batch: TransferBatch): true | undefined {
    if (!this.isClosed) {
      this.sessions.unpack(batch);
      this.sessions.limit();
      return true;
    }
  }

  /** Hands all sessions over. */
  async leave(): Promise<void> {
    this.isClosed = true;
    await this.handOverAll();
    // Otherwise a session that is asked for meanwhile would be on no server.
    await Promise.allSettled(this.transfers);
  }

  private async handOverAll(): Promise<void> {
    const all = this.sessions.all();
    const deadline = performance.now() + HAND_OVER_MS;
    const refused = new Set<string>();
    let successor: string | undefined;
    // Sessions that came from another server go with the log of that server.
    for (const origin of new Set(all.map(({ origin }) => origin))) {
      const group = all.filter((stored) => stored.origin === origin);
      do {
        successor ??= (await this.host.ask("heir", {})).find((server) => !refused.has(server));
        if (successor === undefined || performance.now() > deadline) {
          return;
        }
        if (await this.handOver(successor, group, deadline, origin)) {
          // Two servers with the same session would both give it away.
          this.stillHere(group).forEach(({ session }) => this.sessions.drop(session.pid));
        } else {
          // The heir closes, too.
          refused.add(successor);
          successor = undefined;
        }
      } while (successor === undefined);
    }
  }

  /** Returns whether the heir has taken everything. `end` is a time of `performance.now()`. */
  private async handOver(server: string, group: StoredSession[], deadline: number, origin?: Origin): Promise<boolean> {
    const { host, sessions } = this;
    // The heir joins the parcels by this name. Parcels for a single client have its `pid` there.
    const from = `${host.serverId} ${++this.lastNumber}`;
    const rooms = new Set(group.flatMap(({ names }) => names));
    const [isHeld] = await host.ask("hold", { rooms: [...rooms], from }, { server });
    if (!isHeld) {
      return false;
    }
    if (!(await catchUp(host))) {
      sessions.log.loseAll(Date.now());
    }
    const here = [...sessions.log.all()];
    const known = origin ? [...origin.log.all(), ...here.filter((message) => isNew(message, origin))] : here;
    const messages = known.map((message) => (message.rooms.length === 0 || message.rooms.some((room) => rooms.has(room)) ? message : offsetOnly(message)));
    const lose = (message: Message) => message.payload && (origin?.log.has(message.offset) ? origin.log : sessions.log).lose(message);
    return sendInBatches(messages, group, deadline, lose, async (messages, stored) => {
      // Clients may have come back to other servers meanwhile. An old copy of their sessions would give them messages twice later.
      await Promise.allSettled(stored.length > 0 ? this.transfers : []);
      const [isTaken] = await host.ask("inherit", sessions.toBatch(from, messages, this.stillHere(stored)), { server });
      return !!isTaken;
    });
  }

  private stillHere(stored: StoredSession[]): StoredSession[] {
    return stored.filter((stored) => this.sessions.find(stored.session.pid) === stored);
  }
}

/** Sends the messages, and then the sessions. Calls `lose` for each message that there is no time for. Returns whether every parcel was taken. */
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
  /** How many bytes can still be sent in time, at the speed of the parcels before. */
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

/** Divides sessions into parcels. A session that is too long for a parcel is left out, and its client starts anew. */
function splitIntoBatches(all: StoredSession[]): StoredSession[][] {
  const batches: StoredSession[][] = [[]];
  let length = 0;
  for (const stored of all) {
    const own = jsonBytes([stored.session, stored.names]);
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
