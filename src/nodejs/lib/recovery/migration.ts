// Moves a session to the server where its client has come back. If its own server has crashed, the session is made of a copy, and of the
// messages that all other servers have.

import { setTimeout as sleep } from "node:timers/promises";
import { nameOf } from "../rooms";
import type { Copies } from "./replication";
import { ANSWER_MS, type Host, PATIENCE_MS, RETRY_MS, catchUp } from "./host";
import { readOffset } from "./log";
import { type Parcel, bare, joinParts, pack } from "./transfer";
import { LATE_MS, type Sessions } from "./sessions";

/** A client that has come back, as it names itself. */
interface Wanted {
  pid: string;
  offset: string;
}

/** The answer to `find`. */
interface Found {
  /** The server that answers. Servers of 0.1.0 do not say it. */
  server?: string;
  /** The rooms of the session, if the server has the session or a copy. */
  names?: string[];
  returns?: number;
  /** For a copy: the server that had the session. */
  copyOf?: string;
  /** For a copy: how long ago the client connected, in milliseconds. */
  startAge?: number;
  /** For a copy: when it was updated, on the clock of `copyOf`. */
  toldAt?: number;
  /** The server of a copy, if it has just answered `server`. */
  reaches?: string;
  /** How long ago the last message of the client was sent, in milliseconds. */
  age?: number;
}

/** `take` for the server that has the session. */
interface Take extends Wanted {
  /** Whether messages may come late to the server that asks. */
  isLate?: boolean;
}

/** `take` for all servers, after a crash. */
interface Search extends Wanted {
  names: string[];
  /** How old the messages may be, in milliseconds. */
  age: number;
  /** The servers that are asked. */
  servers: string[];
}

export class Moves {
  /** The sessions that are being given to other servers. */
  readonly giving = new Set<Promise<unknown>>();

  constructor(
    private readonly host: Host,
    private readonly sessions: Sessions,
    private readonly copies: Copies,
  ) {}

  /** Stores the session of a client on this server, if the cluster has it. The servers in `asked` have failed to give it. */
  async fetch(pid: string, offset: string, asked: unknown[] = [], end = performance.now() + PATIENCE_MS): Promise<void> {
    const { host, sessions } = this;
    const askedAt = Date.now();
    const before = sessions.find(pid);
    const own = this.know({ pid, offset });
    let silent: string[] = [];
    const miss = (servers: string[]) => (silent = servers);
    const answers = await host.ask("find", { pid, offset, isNew: true, copyOf: own.copyOf }, { waitMs: ANSWER_MS, miss });
    const now = sessions.find(pid);
    if (now && now !== before) {
      // Its server has closed meanwhile, and given it to this one.
      return;
    }
    // Servers of 0.1.0 answer with the rooms alone, and only if they have the session.
    const found = [own, ...answers.map((answer): Found => (Array.isArray(answer) ? { names: answer, returns: Infinity } : answer))];
    const best = newest(found);
    if (best && ((best === own && !own.copyOf) || asked.includes(best.server))) {
      return;
    }
    const isReached = best?.copyOf && found.some(({ reaches }) => reaches === best.copyOf);
    // A silent server may have the session, and only that server knows which messages the client got last.
    const isWorthWaiting = best ? best.copyOf && (isReached || host.areLinksMissing()) : host.isAnyAlive(silent);
    if (isWorthWaiting && performance.now() <= end) {
      await sleep(RETRY_MS);
      return this.fetch(pid, offset, asked, end);
    }
    if (!best || isReached) {
      return;
    }
    sessions.drop(pid);
    const since = Date.now() - LATE_MS;
    sessions.hold(best.names!);
    await host.whenHeld();
    const parcel = await (best.copyOf ? this.gather({ pid, offset }, best, found, askedAt) : this.takeFrom({ pid, offset }, best, askedAt));
    if (parcel) {
      sessions.unpack(parcel, since);
    }
    sessions.release(best.names!);
    if (!parcel && !best.copyOf) {
      // The server may have closed meanwhile, and given the session to another one.
      await this.fetch(pid, offset, [...asked, best.server], end);
    }
  }

  /** Answers `find`. To the server that asks, a broken link looks like a crash, so this server tries the server of a copy, too. */
  async find(question: Wanted & { copyOf?: string }): Promise<Found> {
    const found = this.know(question);
    const server = found.copyOf ?? question.copyOf;
    if (server === undefined || server === this.host.serverId) {
      return found;
    }
    const answers = await this.host.ask("holder", {}, { server, waitMs: ANSWER_MS / 2 });
    return answers.length > 0 ? { ...found, reaches: server } : found;
  }

  /** Answers `take`. */
  take(question: Take | Search): Promise<Parcel | undefined> | Parcel | undefined {
    if (!this.sessions.roomsOf(question.pid)) {
      return "servers" in question ? this.part(question) : undefined;
    }
    const given = this.give(question);
    this.giving.add(given);
    return given.finally(() => this.giving.delete(given));
  }

  /** What this server knows of a client. */
  private know({ pid, offset }: Wanted): Found {
    const { host, sessions, copies } = this;
    const now = Date.now();
    const { at, server } = readOffset(offset);
    const sentAt = sessions.log.timeOf(offset) ?? (server === host.serverId ? at : copies.timeOf(offset));
    const found = { server: host.serverId, age: sentAt && now - sentAt };
    const names = sessions.roomsOf(pid);
    if (names) {
      return { ...found, names, returns: (sessions.find(pid) ?? sessions.clients.get(pid))?.returns };
    }
    const { copy, copyOf, clock = 0, toldAt } = copies.find(pid) ?? {};
    return copy
      ? { ...found, names: copy.session.rooms.map(nameOf), returns: copy.returns, copyOf, startAge: now - copy.start - clock, toldAt }
      : found;
  }

  private async takeFrom(wanted: Wanted, { server }: Found, askedAt: number): Promise<Parcel | undefined> {
    const isLate = Date.now() - askedAt > LATE_MS;
    const [parcel] = await this.host.ask("take", { ...wanted, isLate }, { server, waitMs: PATIENCE_MS + 2 * ANSWER_MS });
    return parcel;
  }

  /** Gives a session away, with the messages that the client missed, and the offsets of those that it got last. */
  private async give({ pid, offset, isLate }: Take): Promise<Parcel | undefined> {
    const { host, sessions } = this;
    sessions.disconnect(pid);
    // If this server closes and hands the session over meanwhile, the other server asks again, and finds it there.
    const taken = (await catchUp(host)) && sessions.remove(pid, offset);
    if (!taken) {
      return undefined;
    }
    const had = [...sessions.broughtBy(taken.stored.session.sid), ...taken.had, { offset, at: taken.start }].map(bare);
    const parcel = sessions.parcel(`${host.serverId} ${pid}`, [...had, ...taken.missed], [taken.stored]);
    return isLate ? { ...parcel, seen: [...sessions.log.newest.values()] } : parcel;
  }

  /** Puts together what all servers have for a client whose own server has crashed. */
  private async gather(wanted: Wanted, copy: Found, found: Found[], foundAt: number): Promise<Parcel | undefined> {
    const { serverId } = this.host;
    const ages = found.flatMap(({ age }) => age ?? []);
    if (ages.length === 0) {
      // No server knows the last message of the client, which would get old ones again.
      return undefined;
    }
    // The server that sent the message knows the greatest age.
    const age = Math.min(copy.startAge!, Math.max(...ages)) + Date.now() - foundAt;
    const servers = found.flatMap(({ server }) => server ?? []);
    const search = { ...wanted, names: copy.names!, age, servers };
    const own = this.part(search);
    // A server that was too late for the list may answer now. It does not replace one of the list.
    const isAll = (parts: Parcel[]) => servers.every((server) => server === serverId || parts.some(({ from }) => from === server));
    const askedAt = performance.now();
    const isEnough = (parts: Parcel[]) => {
      // A server may hear the question late, so it is asked for older messages than needed. They are cut when its answer is here.
      const last = parts.at(-1);
      if (last?.isPart) {
        const oldest = age + LATE_MS + performance.now() - askedAt;
        last.entries = last.entries.filter(({ age }) => age <= oldest);
      }
      return isAll(parts) || parts.some(({ isPart }) => !isPart);
    };
    const parts: Parcel[] = await this.host.ask("take", { ...search, age: age + ANSWER_MS }, { waitMs: ANSWER_MS, isEnough });
    parts.push(own);
    const whole = parts.find(({ isPart }) => !isPart);
    if (whole || !isAll(parts) || parts.some(({ isIncomplete }) => isIncomplete)) {
      // The server was only slow, and has given the session itself. Or a message may be missing.
      return whole;
    }
    return joinParts(`${serverId} ${wanted.pid}`, parts, { offset: wanted.offset, rooms: [], except: [], age });
  }

  /** The messages of this server for a client whose own server has crashed, and the session, if its copy is here. */
  private part({ pid, offset, names, age, servers }: Search): Parcel {
    const { log, maxMs } = this.sessions;
    const now = Date.now();
    const last = readOffset(offset);
    const since = Math.max(now - age - LATE_MS, log.forgottenAt);
    const messages = log.after(names, since).filter(({ offset, isOwn, isLocal }) => {
      const { at, server } = readOffset(offset);
      // The messages of one server come in their order. The client may have some of those of the other servers already.
      const isLater = server !== last.server || at > last.at;
      return isLater && !isLocal && (isOwn || !servers.includes(server));
    });
    const { copy, toldAt } = this.copies.take(pid) ?? {};
    return {
      from: this.host.serverId,
      entries: pack(messages, now),
      sessions: copy ? [{ session: copy.session, names, left: maxMs, returns: copy.returns, toldAt }] : [],
      isPart: true,
      isIncomplete: log.lostFor(names) > since || messages.some(({ payload }) => !payload),
    };
  }
}

/** The answer with the newest session: a server that stood still may have an old one. A copy counts only if its server has not answered. */
function newest(found: Found[]): Found | undefined {
  const servers = found.flatMap(({ server }) => server ?? []);
  return found
    .filter(({ names, copyOf }) => names && !servers.includes(copyOf!))
    .sort((a, b) => b.returns! - a.returns! || Number(!!a.copyOf) - Number(!!b.copyOf) || (b.toldAt ?? 0) - (a.toldAt ?? 0))[0];
}
