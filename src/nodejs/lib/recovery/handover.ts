// A server that closes hands its sessions over to another server, its heir, with the messages that their clients may have missed.

import { type Host, catchUp } from "./host";
import { type Message, size } from "./log";
import { type Parcel, bare, lengthOf } from "./transfer";
import { type Origin, type Sessions, type Stored, isNew } from "./sessions";

/** The longest time of a handover, in milliseconds. If it is too short for all messages, the oldest ones are lost. */
const HAND_OVER_MS = 10_000;
/** A parcel with messages is complete when they have more bytes than this. */
const PARCEL_BYTES = 256 * 1024;
/** The most sessions in a parcel. */
const PARCEL_SESSIONS = 20_000;
/** The most bytes of sessions in a parcel, as JSON. */
const PARCEL_LENGTH = 12 << 20;
/** The most parcels that the heir has not confirmed. */
const PARCELS = 8;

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
    private readonly giving: Set<Promise<unknown>>,
  ) {}

  /** Answers `hold`: this server is the heir of another one. */
  hold({ from, rooms }: { from: string; rooms: string[] }): Promise<true> | true | undefined {
    if (!this.isClosed) {
      this.sessions.expect(from, rooms);
      return this.host.whenHeld()?.then(() => true as const) ?? true;
    }
  }

  /** Answers `inherit`. */
  inherit(parcel: Parcel): true | undefined {
    if (!this.isClosed) {
      this.sessions.unpack(parcel);
      this.sessions.limit();
      return true;
    }
  }

  /** Hands all sessions over. */
  async leave(): Promise<void> {
    this.isClosed = true;
    await this.findHeirs();
    // Otherwise a session that is asked for meanwhile would be on no server.
    await Promise.allSettled(this.giving);
  }

  private async findHeirs(): Promise<void> {
    const all = this.sessions.all();
    const end = performance.now() + HAND_OVER_MS;
    const refused = new Set<string>();
    let heir: string | undefined;
    // Sessions that came from another server go with the log of that server.
    for (const origin of new Set(all.map(({ origin }) => origin))) {
      const group = all.filter((stored) => stored.origin === origin);
      do {
        heir ??= (await this.host.ask("heir", {})).find((server) => !refused.has(server));
        if (heir === undefined || performance.now() > end) {
          return;
        }
        if (await this.handOver(heir, group, end, origin)) {
          // Two servers with the same session would both give it away.
          this.stillHere(group).forEach(({ session }) => this.sessions.drop(session.pid));
        } else {
          // The heir closes, too.
          refused.add(heir);
          heir = undefined;
        }
      } while (heir === undefined);
    }
  }

  /** Returns whether the heir has taken everything. `end` is a time of `performance.now()`. */
  private async handOver(server: string, group: Stored[], end: number, origin?: Origin): Promise<boolean> {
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
    const messages = known.map((message) => (message.rooms.length === 0 || message.rooms.some((room) => rooms.has(room)) ? message : bare(message)));
    const lose = (message: Message) => message.payload && (origin?.log.has(message.offset) ? origin.log : sessions.log).lose(message);
    return sendInParcels(messages, group, end, lose, async (messages, stored) => {
      // Clients may have come back to other servers meanwhile. An old copy of their sessions would give them messages twice later.
      await Promise.allSettled(stored.length > 0 ? this.giving : []);
      const [isTaken] = await host.ask("inherit", sessions.parcel(from, messages, this.stillHere(stored)), { server });
      return !!isTaken;
    });
  }

  private stillHere(stored: Stored[]): Stored[] {
    return stored.filter((stored) => this.sessions.find(stored.session.pid) === stored);
  }
}

/** Sends the messages, and then the sessions. Calls `lose` for each message that there is no time for. Returns whether every parcel was taken. */
async function sendInParcels(
  messages: Message[],
  stored: Stored[],
  end: number,
  lose: (message: Message) => void,
  send: (messages: Message[], stored: Stored[]) => Promise<boolean>,
): Promise<boolean> {
  const sent: Promise<boolean>[] = [];
  const add = (messages: Message[], stored: Stored[]) => {
    sent.push(send(messages, stored));
    return sent.length < PARCELS || sent[sent.length - PARCELS];
  };
  const weigh = (message: Message) => (message.payload ? size(message) : 64);
  const startedAt = performance.now();
  let left = messages.reduce((sum, message) => sum + weigh(message), 0);
  let done = 0;
  /** How many bytes can still be sent in time, at the speed of the parcels before. */
  let most = Infinity;
  let next: Message[] = [];
  let bytes = 0;
  for (const message of messages) {
    left -= weigh(message);
    if (left > most) {
      lose(message);
      continue;
    }
    next.push(message);
    bytes += weigh(message);
    if (bytes > PARCEL_BYTES) {
      if (!(await add(next, []))) {
        return false;
      }
      done += bytes;
      const now = performance.now();
      most = (done / (now - startedAt)) * Math.max(end - now, 0);
      [next, bytes] = [[], 0];
    }
  }
  for (const sessions of divide(stored)) {
    await add(next, sessions);
    next = [];
  }
  return (await Promise.all(sent)).every((isTaken) => isTaken);
}

/** Divides sessions into parcels. A session that is too long for a parcel is left out, and its client starts anew. */
function divide(all: Stored[]): Stored[][] {
  const parcels: Stored[][] = [[]];
  let length = 0;
  for (const stored of all) {
    const own = lengthOf([stored.session, stored.names]);
    if (own > PARCEL_LENGTH) {
      continue;
    }
    length += own;
    if (length > PARCEL_LENGTH || parcels[0].length === PARCEL_SESSIONS) {
      parcels.unshift([]);
      length = own;
    }
    parcels[0].push(stored);
  }
  return parcels.reverse();
}
