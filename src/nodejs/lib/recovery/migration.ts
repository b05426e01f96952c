// Moves a session to the server where its client has come back. If its own server has crashed, the session is made of a copy, and of the
// messages that all other servers have.

import { setTimeout as sleep } from "node:timers/promises";
import { nameOf } from "../rooms";
import type { ReplicaStore } from "./replication";
import { RESPONSE_MS, type Host, PARTITION_TIMEOUT_MS, RETRY_MS, catchUp } from "./host";
import { readOffset } from "./log";
import { type TransferBatch, offsetOnly, mergeParts, pack } from "./transfer";
import { LATE_MS, type Sessions } from "./sessions";

/** A client that has come back, as it names itself. */
interface SessionQuery {
  pid: string;
  offset: string;
}

/** The answer to `find`. */
interface FindResponse {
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
interface TakeRequest extends SessionQuery {
  /** Whether messages may come late to the server that asks. */
  isLate?: boolean;
}

/** `take` for all servers, after a crash. */
interface RebuildRequest extends SessionQuery {
  names: string[];
  /** How old the messages may be, in milliseconds. */
  age: number;
  /** The servers that are asked. */
  servers: string[];
}

export class SessionMigration {
  /** The sessions that are being given to other servers. */
  readonly transfers = new Set<Promise<unknown>>();

  constructor(
    private readonly host: Host,
    private readonly sessions: Sessions,
    private readonly replicas: ReplicaStore,
  ) {}

  /** Stores the session of a client on this server, if the cluster has it. The servers in `asked` have failed to give it. */
  async fetch(pid: string, offset: string, asked: unknown[] = [], end = performance.now() + PARTITION_TIMEOUT_MS): Promise<void> {
    const { host, sessions } = this;
    const askedAt = Date.now();
    const before = sessions.find(pid);
    const own = this.lookUp({ pid, offset });
    let unresponsive: string[] = [];
    const onMissing = (servers: string[]) => (unresponsive = servers);
    const responses = await host.ask("find", { pid, offset, isNew: true, copyOf: own.copyOf }, { waitMs: RESPONSE_MS, miss: onMissing });
    const now = sessions.find(pid);
    if (now && now !== before) {
      // Its server has closed meanwhile, and given it to this one.
      return;
    }
    // Servers of 0.1.0 answer with the rooms alone, and only if they have the session.
    const found = [own, ...responses.map((response): FindResponse => (Array.isArray(response) ? { names: response, returns: Infinity } : response))];
    const best = newest(found);
    if (best && ((best === own && !own.copyOf) || asked.includes(best.server))) {
      return;
    }
    const isReached = best?.copyOf && found.some(({ reaches }) => reaches === best.copyOf);
    // A silent server may have the session, and only that server knows which messages the client got last.
    const isWorthWaiting = best ? best.copyOf && (isReached || host.areLinksMissing()) : host.isAnyAlive(unresponsive);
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
    const batch = await (best.copyOf ? this.rebuild({ pid, offset }, best, found, askedAt) : this.takeFrom({ pid, offset }, best, askedAt));
    if (batch) {
      sessions.unpack(batch, since);
    }
    sessions.release(best.names!);
    if (!batch && !best.copyOf) {
      // The server may have closed meanwhile, and given the session to another one.
      await this.fetch(pid, offset, [...asked, best.server], end);
    }
  }

  /** Answers `find`. To the server that asks, a broken link looks like a crash, so this server tries the server of a copy, too. */
  async find(request: SessionQuery & { copyOf?: string }): Promise<FindResponse> {
    const found = this.lookUp(request);
    const server = found.copyOf ?? request.copyOf;
    if (server === undefined || server === this.host.serverId) {
      return found;
    }
    const responses = await this.host.ask("holder", {}, { server, waitMs: RESPONSE_MS / 2 });
    return responses.length > 0 ? { ...found, reaches: server } : found;
  }

  /** Answers `take`. */
  take(request: TakeRequest | RebuildRequest): Promise<TransferBatch | undefined> | TransferBatch | undefined {
    if (!this.sessions.roomsOf(request.pid)) {
      return "servers" in request ? this.localPart(request) : undefined;
    }
    const transfer = this.transfer(request);
    this.transfers.add(transfer);
    return transfer.finally(() => this.transfers.delete(transfer));
  }

  /** What this server knows of a client. */
  private lookUp({ pid, offset }: SessionQuery): FindResponse {
    const { host, sessions, replicas } = this;
    const now = Date.now();
    const { at, server } = readOffset(offset);
    const sentAt = sessions.log.timeOf(offset) ?? (server === host.serverId ? at : replicas.timeOf(offset));
    const found = { server: host.serverId, age: sentAt && now - sentAt };
    const names = sessions.roomsOf(pid);
    if (names) {
      return { ...found, names, returns: (sessions.find(pid) ?? sessions.clients.get(pid))?.returns };
    }
    const { replica, copyOf, clockOffset = 0, toldAt } = replicas.find(pid) ?? {};
    return replica
      ? { ...found, names: replica.session.rooms.map(nameOf), returns: replica.returns, copyOf, startAge: now - replica.start - clockOffset, toldAt }
      : found;
  }

  private async takeFrom(query: SessionQuery, { server }: FindResponse, askedAt: number): Promise<TransferBatch | undefined> {
    const isLate = Date.now() - askedAt > LATE_MS;
    const [batch] = await this.host.ask("take", { ...query, isLate }, { server, waitMs: PARTITION_TIMEOUT_MS + 2 * RESPONSE_MS });
    return batch;
  }

  /** Gives a session away, with the messages that the client missed, and the offsets of those that it got last. */
  private async transfer({ pid, offset, isLate }: TakeRequest): Promise<TransferBatch | undefined> {
    const { host, sessions } = this;
    sessions.disconnect(pid);
    // If this server closes and hands the session over meanwhile, the other server asks again, and finds it there.
    const taken = (await catchUp(host)) && sessions.remove(pid, offset);
    if (!taken) {
      return undefined;
    }
    const received = [...sessions.broughtBy(taken.stored.session.sid), ...taken.received, { offset, at: taken.start }].map(offsetOnly);
    const batch = sessions.toBatch(`${host.serverId} ${pid}`, [...received, ...taken.missed], [taken.stored]);
    return isLate ? { ...batch, seen: [...sessions.log.newest.values()] } : batch;
  }

  /** Puts together what all servers have for a client whose own server has crashed. */
  private async rebuild(query: SessionQuery, replica: FindResponse, found: FindResponse[], foundAt: number): Promise<TransferBatch | undefined> {
    const { serverId } = this.host;
    const ages = found.flatMap(({ age }) => age ?? []);
    if (ages.length === 0) {
      // No server knows the last message of the client, which would get old ones again.
      return undefined;
    }
    // The server that sent the message knows the greatest age.
    const age = Math.min(replica.startAge!, Math.max(...ages)) + Date.now() - foundAt;
    const servers = found.flatMap(({ server }) => server ?? []);
    const request = { ...query, names: replica.names!, age, servers };
    const own = this.localPart(request);
    // A server that was too late for the list may answer now. It does not replace one of the list.
    const haveAllResponded = (parts: TransferBatch[]) => servers.every((server) => server === serverId || parts.some(({ from }) => from === server));
    const askedAt = performance.now();
    const isEnough = (parts: TransferBatch[]) => {
      // A server may hear the question late, so it is asked for older messages than needed. They are cut when its answer is here.
      const last = parts.at(-1);
      if (last?.isPart) {
        const oldest = age + LATE_MS + performance.now() - askedAt;
        last.entries = last.entries.filter(({ age }) => age <= oldest);
      }
      return haveAllResponded(parts) || parts.some(({ isPart }) => !isPart);
    };
    const parts: TransferBatch[] = await this.host.ask("take", { ...request, age: age + RESPONSE_MS }, { waitMs: RESPONSE_MS, isEnough });
    parts.push(own);
    const complete = parts.find(({ isPart }) => !isPart);
    if (complete || !haveAllResponded(parts) || parts.some(({ isIncomplete }) => isIncomplete)) {
      // The server was only slow, and has given the session itself. Or a message may be missing.
      return complete;
    }
    return mergeParts(`${serverId} ${query.pid}`, parts, { offset: query.offset, rooms: [], except: [], age });
  }

  /** The messages of this server for a client whose own server has crashed, and the session, if its copy is here. */
  private localPart({ pid, offset, names, age, servers }: RebuildRequest): TransferBatch {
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
    const { replica, toldAt } = this.replicas.take(pid) ?? {};
    return {
      from: this.host.serverId,
      entries: pack(messages, now),
      sessions: replica ? [{ session: replica.session, names, left: maxMs, returns: replica.returns, toldAt }] : [],
      isPart: true,
      isIncomplete: log.lostFor(names) > since || messages.some(({ payload }) => !payload),
    };
  }
}

/** The answer with the newest session: a server that stood still may have an old one. A copy counts only if its server has not answered. */
function newest(found: FindResponse[]): FindResponse | undefined {
  const servers = found.flatMap(({ server }) => server ?? []);
  return found
    .filter(({ names, copyOf }) => names && !servers.includes(copyOf!))
    .sort((a, b) => b.returns! - a.returns! || Number(!!a.copyOf) - Number(!!b.copyOf) || (b.toldAt ?? 0) - (a.toldAt ?? 0))[0];
}
