// A server that moves from another cluster: it is a member of both.

import { createHash } from "node:crypto";
import type { BroadcastOptions } from "socket.io-adapter";
import { LONGEST_MS, RoomcastAdapter } from "./adapter";
import { Channels } from "./alongside/channels";
import { callUser } from "./node";
import { OldCluster } from "./old-cluster";
import { OLD } from "./recovery/log";
import { Coverage } from "./replay/coverage";
import { hasTwin, nameOf } from "./rooms";
import { GRACE_MS } from "./serving";

/** How often to look at the old cluster, in milliseconds: at first after this time, and then ever more seldom. */
const FIRST_LOOK_MS = 10;
const LOOK_MS = 10_000;
/** How long equal messages of old servers are counted, in milliseconds. */
const PERIOD_MS = 10_000;
/** More than the messages that can arrive in this time. */
const MOST_IN_PERIOD = 1e6;

export class AlongsideAdapter extends RoomcastAdapter {
  private old!: OldCluster;
  private looking: NodeJS.Timeout | undefined;
  private readonly names = new Names();
  private channels!: Channels;

  /** Joins the other cluster. */
  join(createAdapter: (nsp: any) => any): void {
    const { nsp, rooms, sids, node } = this;
    this.old = new OldCluster(
      {
        nsp,
        rooms,
        sids,
        wants: (room) => node.options.keepMissed || rooms.has(room) || rooms.has(+room as any) || !!this.recovery?.sessions.holds(room),
        deliver: (packet, opts) => {
          try {
            this.hear(packet, opts);
          } catch (error) {
            node.dropped(error);
          }
        },
        address: () => node.address,
        sizeOf: (value) => this.packets.encode([value]).body.length,
        fail: (error) => node.warnings.warn("old", `messages from and to the old cluster may be missing: ${error instanceof Error ? error.message : String(error)}`),
      },
      createAdapter,
    );
    const isDynamic = nsp.name !== "/" && nsp.server.parentNsps.size > 0;
    const isSharded = this.old.member.listenerCount("create-room") > 0;
    const needsCoverage = node.options.keepMissed && (isDynamic || isSharded);
    this.channels = new Channels(this.old.member, (unsubscribe) => (needsCoverage ? new Coverage((room) => this.markUnkept([room]), unsubscribe) : undefined));
    if (isDynamic) {
      this.markUnkept([]);
    }
    if (nsp.name === "/") {
      this.look();
    }
  }

  /** Delivers a message of an old server to the clients here. */
  private hear(packet: any, opts: BroadcastOptions): void {
    if (!opts.flags?.volatile) {
      this.markUnkept(opts.rooms);
    }
    if (!this.recovery || opts.flags?.volatile) {
      return super.broadcast(packet, { ...opts, flags: { ...opts.flags, local: true } });
    }
    const payload = this.packets.encode(packet.data);
    const [rooms, except] = [Array.from(opts.rooms, nameOf), Array.from(opts.except!, nameOf)];
    const { recovery } = this;
    const name = this.names.next(payload.body, rooms, except, (offset) => recovery.log.has(offset));
    const offset = recovery.keep({ payload: this.replay.toRecoveryLog({ payload, data: packet.data }), rooms, except }, name);
    recovery.sessions.whoHas(offset).forEach((id) => opts.except!.add(id));
    this.replay.broadcast({ payload, data: packet.data, trailer: offset }, opts);
  }

  /** Makes replays of these rooms incomplete if their gap includes this moment. No rooms stand for a broadcast to everybody. */
  private markUnkept(rooms: Iterable<unknown>): void {
    if (this.node.options.keepMissed) {
      this.native?.unkept(Array.from(rooms, nameOf));
    }
  }

  /**
   * Looks at both clusters: servers of roomcast find each other through the old one. What is wrong is told when it is seen twice, because a server
   * that restarts is back by then, and one that ends has left both clusters.
   */
  private look(pauseMs = FIRST_LOOK_MS, before?: string, times = 0): void {
    const looking = setTimeout(async () => {
      const seen = await this.inTime(this.old.count()).catch(() => undefined);
      const linked = await super.serverCount();
      if (this.looking !== looking) {
        // Closed meanwhile.
        return;
      }
      if (seen) {
        this.node.lookAt("alongside", seen.joined);
      }
      const news = seen && newsOf(seen.old, seen.joined.length, linked);
      times = news === before ? times + 1 : 1;
      if (news && times === 2) {
        process.emitWarning(news);
      }
      this.look(Math.min(pauseMs * 4, LOOK_MS), news, pauseMs < LOOK_MS ? 0 : times);
    }, pauseMs).unref();
    this.looking = looking;
  }

  /** Limits the wait for the old servers to the timeout of requests. While the broker is away, its client would wait for ever. */
  private inTime<T>(answer: Promise<T>, opts?: any): Promise<T> {
    return new Promise((resolve, reject) => {
      const end = () => reject(new Error("the servers of the old cluster did not answer in time"));
      const late = setTimeout(end, Math.min((opts?.flags?.timeout ?? this.requestsTimeout) + GRACE_MS, LONGEST_MS)).unref();
      answer.then(resolve, reject).finally(() => clearTimeout(late));
    });
  }

  override init(): void | Promise<void> {
    return this.old.member.init();
  }

  protected override async end(): Promise<void> {
    clearTimeout(this.looking);
    this.looking = undefined;
    await super.end();
    this.channels.close();
    await this.old.member.close();
  }

  override emit(event: string | symbol, ...args: any[]): boolean {
    const [room] = args;
    if (event === "create-room") {
      this.channels.open(room);
    } else if (event !== "delete-room") {
      this.old?.member.emit(event, ...args);
    } else if (!hasTwin(this.rooms, room) && !this.recovery?.sessions.holds(nameOf(room))) {
      this.channels.release(nameOf(room));
    }
    return super.emit(event, ...args);
  }

  override hold(room: string): void {
    super.hold(room);
    this.channels.hold(room);
  }

  override release(room: string): void {
    super.release(room);
    if (!this.digests.has(room) && !this.rooms.has(room) && !hasTwin(this.rooms, room)) {
      this.channels.release(room);
    }
  }

  override broadcast(packet: any, opts: any): void {
    super.broadcast(packet, opts);
    if (!opts.flags?.local && packet.id === undefined && !this.isOwn(opts)) {
      this.old.send("broadcast", packet, opts);
    }
  }

  override broadcastWithAck(packet: any, opts: any, count: (clients: number) => void, ack: (...args: any[]) => void): void {
    const { local, expectSingleResponse: isOne } = opts.flags ?? {};
    if (local || (isOne && this.sids.has([...opts.rooms][0] as string))) {
      return super.broadcastWithAck(packet, opts, count, ack);
    }
    let countOld = (clients: number) => {
      countOld = () => {};
      count(clients);
    };
    // When the one client has answered, nobody waits for the old servers any more.
    const answered = (oldClients: number) => (...args: any[]) => {
      ack(...args);
      if (isOne) {
        countOld(oldClients);
      }
    };
    super.broadcastWithAck(packet, opts, count, answered(0));
    this.expectCounts(this.counted! + 1);
    this.old.broadcastWithAck(packet, opts, (clients) => countOld(clients), answered(1));
  }

  override addSockets(opts: any, rooms: string[]): void {
    super.addSockets(opts, rooms);
    this.tell("addSockets", opts, rooms);
  }

  override delSockets(opts: any, rooms: string[]): void {
    super.delSockets(opts, rooms);
    this.tell("delSockets", opts, rooms);
  }

  override disconnectSockets(opts: any, close: boolean): void {
    super.disconnectSockets(opts, close);
    this.tell("disconnectSockets", opts, close);
  }

  private tell(method: "addSockets" | "delSockets" | "disconnectSockets", opts: any, value: unknown): void {
    if (!opts.flags?.local) {
      this.old.send(method, opts, value);
    }
  }

  override async fetchSockets(opts: any): Promise<any[]> {
    if (opts.flags?.local || this.listed) {
      return super.fetchSockets(opts);
    }
    const answers = await Promise.allSettled([super.fetchSockets(opts), this.oldSockets(opts)]);
    const sockets = answers.flatMap((answer) => (answer.status === "fulfilled" ? answer.value : []));
    const errors = answers.flatMap((answer) => (answer.status === "rejected" ? answer.reason : []));
    if (errors.length > 0) {
      throw Object.assign(errors[0], { sockets: [...(errors[0].sockets ?? []), ...(await this.shown(sockets))] });
    }
    return sockets;
  }

  /** The sockets on old servers. */
  private async oldSockets(opts: any): Promise<any[]> {
    try {
      return await this.inTime(this.old.ghost.fetchSockets(opts), opts);
    } catch (error: any) {
      if (this.node.options.partialSockets) {
        return [];
      }
      throw Object.assign(error, { missing: [] });
    }
  }

  override async countSockets(opts: any): Promise<number> {
    const count = await super.countSockets(opts);
    try {
      return opts.flags?.local ? count : count + (await this.oldSockets(opts)).length;
    } catch (error: any) {
      throw Object.assign(error, { count });
    }
  }

  override async allRooms(): Promise<Set<string>> {
    const [rooms, sockets] = await Promise.all([super.allRooms(), this.oldSockets({ rooms: new Set(), except: new Set(), flags: {} })]);
    return new Set([...rooms, ...sockets.flatMap(({ rooms }) => rooms)]);
  }

  override async serverCount(): Promise<number> {
    const isForAck = this.counted !== undefined;
    const count = await super.serverCount();
    // Without the broker, this server still reaches the others.
    return isForAck ? count : count + (await this.inTime(this.old.count()).catch(() => ({ old: 0 }))).old;
  }

  override serverSideEmit(packet: any[]): void {
    const ack = packet.at(-1);
    if (typeof ack !== "function") {
      super.serverSideEmit(packet);
      return this.old.send("serverSideEmit", packet);
    }
    const args = packet.slice(0, -1);
    type Answer = [error: Error | null, answers: unknown[]];
    const here = new Promise<Answer>((resolve) => super.serverSideEmit([...args, (...answer: Answer) => resolve(answer)]));
    const there = this.inTime(this.old.ask(args)).then(
      (answers): Answer => [null, answers],
      (error): Answer => [error, error.responses ?? []],
    );
    void Promise.all([here, there]).then(([[error, answers], [oldError, oldAnswers]]) => {
      callUser(() => ack(error ?? oldError, [...answers, ...oldAnswers]));
    });
  }
}

/** What to warn of. `old` servers are only in the old cluster, `joined` ones in both, and roomcast links `linked`. */
function newsOf(old: number, joined: number, linked: number): string | undefined {
  if (joined > linked) {
    const text = `\`alongside\` runs on ${joined} servers, but roomcast links this one to ${linked - 1} others`;
    return `${text}, and clients here miss what the rest emits: check that all have the same secret and cluster name, and that UDP is let through`;
  }
  if (old === 0) {
    const text = "all servers of the cluster are on roomcast now: `alongside` can be removed";
    return `${text}, unless other programs still emit through the old cluster`;
  }
  if (joined < linked) {
    return `servers on roomcast without \`alongside\`: ${linked - joined}. Their clients and those of old servers miss each other's messages`;
  }
}

/**
 * Names messages of old servers, which have no names. Each new server gives a message the same name, so a client that changes servers misses none
 * and gets none twice. The name is a hash of the message. Where that is taken, a number follows, which begins anew in each period.
 */
class Names {
  private period = 0;
  private readonly counts = new Map<string, number>();

  next(body: Buffer, rooms: string[], except: string[], isTaken: (offset: string) => boolean): string {
    const period = Math.floor(Date.now() / PERIOD_MS);
    if (period !== this.period) {
      this.period = period;
      this.counts.clear();
    }
    const text = OLD + createHash("sha1").update(JSON.stringify([rooms, except])).update(body).digest("base64url").slice(0, 16);
    const count = (this.counts.get(text) ?? 0) + 1;
    this.counts.set(text, count);
    const first = `0@${text}`;
    return isTaken(first) ? `${(period * MOST_IN_PERIOD + count).toString(36)}@${text}` : first;
  }
}
