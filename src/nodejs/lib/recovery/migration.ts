// Migrates a session to the server to which its client has reconnected. If its owner has crashed, the session is rebuilt from a replica and from the
// logs of all other servers. A replica is used only if no server reaches the owner.
//
// No other log has the messages that the crashed server sent only to its own clients, or that an emitter or a Rust server sent to them meanwhile, so
// those are lost. The last messages can arrive twice.

import { nameOf } from "../rooms";
import { type Host, PARTITION_TIMEOUT_MS, RESPONSE_MS, RETRY_MS, catchUp } from "./host";
import { readOffset } from "./log";
import type { ReplicaStore } from "./replication";
import { LATE_MS, type Sessions } from "./sessions";
import { type TransferBatch, mergeParts, offsetOnly, pack } from "./transfer";
import { performance, sleep } from "../timers";

/** The session and the offset that a reconnecting client presents. */
interface SessionQuery {
  pid: string;
  offset: string;
}

/** The response to `find`. */
interface FindResponse {
  /** The responding server. 0.1.0 servers omit it. */
  server?: string;
  /** The rooms of the session, if the server has the session or a replica. */
  names?: string[];
  returns?: number;
  /** For a replica: the server that owned the session. */
  copyOf?: string;
  /** For a replica: how long ago the client connected, in milliseconds. */
  startAge?: number;
  /** For a replica: when it was updated, on the clock of `copyOf`. */
  toldAt?: number;
  /** The owner of a replicated session, if it has just responded to `server`. */
  reaches?: string;
  /** How long ago the last message of the client was sent, in milliseconds. */
  age?: number;
}

/** `take`, sent to the owner of the session. */
interface TakeRequest extends SessionQuery {
  /** Whether messages may reach the requesting server late. */
  isLate?: boolean;
}

/** `take`, sent to all servers after a crash. */
interface RebuildRequest extends SessionQuery {
  names: string[];
  /** The maximum age of the messages, in milliseconds. */
  age: number;
  /** The servers from which a part is expected. */
  servers: string[];
}

export class SessionMigration {
  /** The running transfers of sessions to other servers. */
  readonly transfers = new Set<Promise<unknown>>();
  /** The running transfers of sessions to this server. */
  readonly arrivals = new Set<Promise<unknown>>();
  /** Set when this server begins to close. It then leaves sessions where they are. */
  isClosed = false;

  constructor(
    private readonly host: Host,
    private readonly sessions: Sessions,
    private readonly replicas: ReplicaStore,
  ) {}

  /** Fetches the session of a client to this server, if the cluster has it. The servers in `asked` have already failed to transfer it. */
  async fetch(
    pid: string,
    offset: string,
    asked: unknown[] = [],
    end = performance.now() + PARTITION_TIMEOUT_MS,
  ): Promise<void> {
    const { host, sessions } = this;
    const askedAt = Date.now();
    const before = sessions.find(pid);
    const own = this.lookUp({ pid, offset });
    let unresponsive: string[] = [];
    const onMissing = (servers: string[]) => (unresponsive = servers);
    const responses = await host.ask(
      "find",
      { pid, offset, isNew: true, copyOf: own.copyOf },
      { waitMs: RESPONSE_MS, miss: onMissing },
    );
    const now = sessions.find(pid);
    if (now && now !== before) {
      // Its owner has closed in the meantime, and handed it over to this server.
      return;
    }
    if (this.isClosed) {
      return;
    }
    // 0.1.0 servers respond with the rooms alone, and only if they have the session.
    const found = [
      own,
      ...responses.map((response): FindResponse =>
        Array.isArray(response) ? { names: response, returns: Infinity } : response,
      ),
    ];
    const best = newest(found);
    if (best && ((best === own && !own.copyOf) || asked.includes(best.server))) {
      return;
    }
    const isReached = best?.copyOf && found.some(({ reaches }) => reaches === best.copyOf);
    // An unresponsive server may own the session, and only the owner knows which messages the client received last.
    // A leaving server withdraws its replicas before it hands its sessions over.
    const isWorthWaiting = best
      ? best.copyOf && (isReached || host.areLinksMissing())
      : host.isAnyAlive(unresponsive, { orLeaving: true });
    if (isWorthWaiting && performance.now() <= end) {
      await sleep(RETRY_MS);
      return this.fetch(pid, offset, asked, end);
    }
    if (!best || isReached) {
      return;
    }
    const arrival = this.receive({ pid, offset }, best, found, askedAt);
    this.arrivals.add(arrival);
    const hasArrived = await arrival.finally(() => this.arrivals.delete(arrival));
    if (!hasArrived && !best.copyOf) {
      // The owner may have closed in the meantime, and handed the session over to another server.
      await this.fetch(pid, offset, [...asked, best.server], end);
    }
  }

  /** Serves `find`. To the requesting server, a broken link looks like a crash, so this server also probes the owner of a replicated session. */
  async find(request: SessionQuery & { copyOf?: string }): Promise<FindResponse> {
    const found = this.lookUp(request);
    const server = found.copyOf ?? request.copyOf;
    if (server === undefined || server === this.host.serverId) {
      return found;
    }
    const responses = await this.host.ask("holder", {}, { server, waitMs: RESPONSE_MS / 2 });
    return responses.length > 0 ? { ...found, reaches: server } : found;
  }

  /** Serves `take`. */
  take(
    request: TakeRequest | RebuildRequest,
  ): Promise<TransferBatch | undefined> | TransferBatch | undefined {
    if (!this.sessions.roomsOf(request.pid)) {
      return "servers" in request ? this.localPart(request) : undefined;
    }
    const transfer = this.transfer(request);
    this.transfers.add(transfer);
    return transfer.finally(() => this.transfers.delete(transfer));
  }

  /** Looks up a client in the local sessions, replicas and log. */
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
      ? {
          ...found,
          names: replica.session.rooms.map(nameOf),
          returns: replica.returns,
          copyOf,
          startAge: now - replica.start - clockOffset,
          toldAt,
        }
      : found;
  }

  /** Stores the session that `best` has reported. Returns whether it has arrived. */
  private async receive(
    query: SessionQuery,
    best: FindResponse,
    found: FindResponse[],
    askedAt: number,
  ): Promise<boolean> {
    const { host, sessions } = this;
    sessions.drop(query.pid);
    const since = Date.now() - LATE_MS;
    sessions.hold(best.names!);
    await host.whenHeld();
    const batch = await (best.copyOf
      ? this.rebuild(query, best, found, askedAt)
      : this.takeFrom(query, best, askedAt));
    if (batch) {
      sessions.unpack(batch, since);
    }
    sessions.release(best.names!);
    return !!batch;
  }

  private async takeFrom(
    query: SessionQuery,
    { server }: FindResponse,
    askedAt: number,
  ): Promise<TransferBatch | undefined> {
    const isLate = Date.now() - askedAt > LATE_MS;
    const [batch] = await this.host.ask(
      "take",
      { ...query, isLate },
      { server, waitMs: PARTITION_TIMEOUT_MS + 2 * RESPONSE_MS },
    );
    return batch;
  }

  /** Transfers a session, with the messages that the client missed and the offsets of the messages that it received last. */
  private async transfer({ pid, offset, isLate }: TakeRequest): Promise<TransferBatch | undefined> {
    const { host, sessions } = this;
    sessions.disconnect(pid);
    // If this server closes and hands the session over in the meantime, the requester retries and finds it on the successor.
    const taken = (await catchUp(host)) && sessions.remove(pid, offset);
    if (!taken) {
      return undefined;
    }
    const received = [
      ...sessions.broughtBy(taken.stored.session.sid),
      ...taken.received,
      { offset, at: taken.start },
    ].map(offsetOnly);
    const batch = sessions.toBatch(`${host.serverId} ${pid}`, [...received, ...taken.missed], [taken.stored]);
    return isLate ? { ...batch, seen: [...sessions.log.newest.values()] } : batch;
  }

  /** Rebuilds the session of a client whose server has crashed, from the parts of all other servers. */
  private async rebuild(
    query: SessionQuery,
    replica: FindResponse,
    found: FindResponse[],
    foundAt: number,
  ): Promise<TransferBatch | undefined> {
    const { serverId } = this.host;
    const ages = found.flatMap(({ age }) => age ?? []);
    if (ages.length === 0) {
      // No server knows the client's last message, so the client would get old messages again.
      return undefined;
    }
    // The server that sent the message reports the greatest age.
    const age = Math.min(replica.startAge!, Math.max(...ages)) + Date.now() - foundAt;
    const servers = found.flatMap(({ server }) => server ?? []);
    const request = { ...query, names: replica.names!, age, servers };
    const own = this.localPart(request);
    // A server that was too late for the list may respond now. It does not replace a listed server.
    const haveAllResponded = (parts: TransferBatch[]) =>
      servers.every((server) => server === serverId || parts.some(({ from }) => from === server));
    const askedAt = performance.now();
    const isEnough = (parts: TransferBatch[]) => {
      // The request may reach a server late, so it covers older messages than needed. The surplus is trimmed when the response arrives.
      const last = parts.at(-1);
      if (last?.isPart) {
        const oldest = age + LATE_MS + performance.now() - askedAt;
        last.entries = last.entries.filter(({ age }) => age <= oldest);
      }
      return haveAllResponded(parts) || parts.some(({ isPart }) => !isPart);
    };
    const parts: TransferBatch[] = await this.host.ask(
      "take",
      { ...request, age: age + RESPONSE_MS },
      { waitMs: RESPONSE_MS, isEnough },
    );
    parts.push(own);
    const complete = parts.find(({ isPart }) => !isPart);
    if (complete || !haveAllResponded(parts) || parts.some(({ isIncomplete }) => isIncomplete)) {
      // Either the owner was only slow, and has transferred the session itself, or a message may be missing.
      return complete;
    }
    return mergeParts(`${serverId} ${query.pid}`, parts, {
      offset: query.offset,
      rooms: [],
      except: [],
      age,
    });
  }

  /** This server's messages for a client whose server has crashed, and the session if its replica is here. */
  private localPart({ pid, offset, names, age, servers }: RebuildRequest): TransferBatch {
    const { log, maxMs } = this.sessions;
    const now = Date.now();
    const last = readOffset(offset);
    const since = Math.max(now - age - LATE_MS, log.forgottenAt);
    const messages = log.after(names, since).filter(({ offset, isOwn, isLocal }) => {
      const { at, server } = readOffset(offset);
      // The messages of one server arrive in order. The client may already have some messages of the other servers.
      const isLater = server !== last.server || at > last.at;
      return isLater && !isLocal && (isOwn || !servers.includes(server));
    });
    const { replica, toldAt } = this.replicas.take(pid) ?? {};
    return {
      from: this.host.serverId,
      entries: pack(messages, now),
      sessions: replica
        ? [{ session: replica.session, names, left: maxMs, returns: replica.returns, toldAt }]
        : [],
      isPart: true,
      isIncomplete: log.lostFor(names) > since || messages.some(({ payload }) => !payload),
    };
  }
}

/** The response with the newest session: a server that has stalled may have a stale one. A replica counts only if its owner has not responded. */
function newest(found: FindResponse[]): FindResponse | undefined {
  const servers = found.flatMap(({ server }) => server ?? []);
  return found
    .filter(({ names, copyOf }) => names && !servers.includes(copyOf!))
    .sort(
      (a, b) =>
        b.returns! - a.returns! ||
        Number(!!a.copyOf) - Number(!!b.copyOf) ||
        (b.toldAt ?? 0) - (a.toldAt ?? 0),
    )[0];
}
