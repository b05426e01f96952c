// `alongside`: the adapter of a server that migrates from an official adapter. It is a member of both clusters, roomcast and the legacy one, and is
// called a dual server. It sends each message through both, and every receiver handles exactly one copy (`cutover.ts`).

import type { BroadcastOptions } from "socket.io-adapter";
import { dropsEvent, isOwnEvent } from "../reserved-events";
import { acceptServerEvent, encodeServerEvent } from "../server-events";
import { LONGEST_MS, RoomcastAdapter } from "../adapter";
import { type Selected, callUser } from "../node";
import { waitPatiently } from "../patience";
import { RESPONSE_MS } from "../recovery/host";
import { hasTwin, nameOf } from "../rooms";
import { GRACE_MS, type IncomingRequest, RECOVERY } from "../serving";
import { Channels } from "./channels";
import { Coverage } from "./coverage";
import { Cutovers, type Lane, findStamp } from "./cutover";
import { LegacyCluster, type LegacyResult } from "./legacy-cluster";
import { LegacyOffsets } from "./legacy-offsets";
import { ClusterMonitor } from "./monitor";
import { type RoomcastResult, combinedError } from "./timeouts";
import { clearTimeout, setImmediate, setTimeout } from "../timers";

/** The name of a server event without a listener, and of a room without members. */
const PROBE = `${RECOVERY}probe`;

export class AlongsideAdapter extends RoomcastAdapter {
  /** A standby would miss the messages of legacy servers. */
  override readonly createStandby = undefined;
  private legacy!: LegacyCluster;
  /** Only in the namespace `/`. */
  private monitor: ClusterMonitor | undefined;
  private readonly offsets = new LegacyOffsets();
  private channels!: Channels;
  /** Shared by all namespaces of the Socket.IO server, so that a namespace that opens later needs no cutover of its own. */
  private cutovers!: Cutovers;
  /** Also shared: the newest adapter of each namespace, until it has closed. */
  private adapters!: Map<string, AlongsideAdapter>;
  /** Also shared: the ids of the dual servers, from their probes and from the monitor's last check. */
  private dualIds!: Set<string>;
  private nextProbe: NodeJS.Immediate | undefined;
  /** The stamp of the legacy copy that is being handled. */
  private legacyStamp: string | undefined;

  /** Joins the legacy cluster. */
  join(createAdapter: (nsp: any) => any): void {
    const { nsp, rooms, sids, node } = this;
    const main: AlongsideAdapter | undefined = nsp.name === "/" ? undefined : nsp.server.sockets.adapter;
    // Half of the timeout, so that a request that was held back still gets its response in time.
    this.cutovers =
      main?.cutovers ?? new Cutovers(Math.min(this.requestsTimeout / 2, LONGEST_MS), () => this.probeSoon());
    this.adapters = main?.adapters ?? new Map();
    this.dualIds = main?.dualIds ?? new Set();
    // The previous adapter of this namespace may still be in its handover. If it left later, it would end the subscriptions of this one.
    const last = this.adapters.get(nsp.name);
    last?.legacy.closeForSuccessor();
    this.legacy = new LegacyCluster(
      {
        nsp,
        name: node.id,
        rooms,
        sids,
        wants: (room) =>
          node.options.keepMissed ||
          rooms.has(room) ||
          rooms.has(+room as any) ||
          !!this.recovery?.sessions.holds(room),
        deliver: (packet, opts) => {
          try {
            this.deliverLegacy(packet, opts);
          } catch (error) {
            node.dropped(error);
          }
        },
        route: (stamp, handle) => this.route(stamp, handle),
        withTimeout: (response, opts) => this.withTimeout(response, opts),
        address: () => node.address,
        sizeOf: (value) => this.packets.encode([value]).body.length,
        fail: (error) => {
          const reason = error instanceof Error ? error.message : String(error);
          node.warnings.warn("old", `messages from and to the old cluster may be missing: ${reason}`);
        },
      },
      createAdapter,
    );
    const isDynamic = nsp.name !== "/" && nsp.server.parentNsps.size > 0;
    const isSharded = this.legacy.responder.listenerCount("create-room") > 0;
    const needsCoverage = node.options.keepMissed && (isDynamic || isSharded);
    this.channels = new Channels(this.legacy.responder, (unsubscribe) =>
      needsCoverage ? new Coverage((room) => this.markUnkept([room]), unsubscribe) : undefined,
    );
    last?.channels.yieldTo(this.channels);
    this.adapters.set(nsp.name, this);
    if (isDynamic) {
      this.markUnkept([]);
    }
    if (nsp.name === "/") {
      this.probeIfLinked();
      this.monitor = new ClusterMonitor({
        node,
        dualIds: this.dualIds,
        legacySize: () => this.withTimeout(this.legacy.size()),
        countLegacy: () => this.withTimeout(this.legacy.count()),
        countLinked: () => super.serverCount(),
        probe: () => this.probeIfLinked(),
      });
      this.monitor.start();
    }
  }

  hasLegacyPeers(): boolean {
    return this.monitor?.hasLegacyPeers ?? false;
  }

  private route(stamp: string, handle: (isChosen: boolean) => void): void {
    this.cutovers.fromLegacy(stamp, (isChosen) => {
      this.legacyStamp = isChosen ? stamp : undefined;
      try {
        handle(isChosen);
      } finally {
        this.legacyStamp = undefined;
      }
    });
  }

  override addAll(id: string, rooms: Set<string>): void {
    super.addAll(id, rooms);
    if (this.legacyStamp && this.native) {
      // The time of the command is unknown, and later messages of its sender may already have arrived over roomcast.
      rooms.forEach((room) => this.joins.backdate(id, room, -Infinity));
      this.cutovers.joined(this.legacyStamp, this.native.now());
    }
  }

  /** Delivers a legacy broadcast to the local clients. */
  private deliverLegacy(packet: any, opts: BroadcastOptions): void {
    if (dropsEvent(packet.data?.[0])) {
      return;
    }
    if (!opts.flags?.volatile) {
      this.markUnkept(opts.rooms);
    }
    if (!this.recovery || opts.flags?.volatile) {
      return super.broadcast(packet, { ...opts, flags: { ...opts.flags, local: true } });
    }
    const payload = this.packets.encode(packet.data);
    const [rooms, except] = [Array.from(opts.rooms, nameOf), Array.from(opts.except!, nameOf)];
    const { recovery } = this;
    // A dual server sends the offset that the message has on roomcast.
    const given =
      findStamp(except) && except.at(-1)!.startsWith(RECOVERY)
        ? except.pop()!.slice(RECOVERY.length)
        : undefined;
    const name =
      given ?? this.offsets.next(payload.body, rooms, except, (offset) => recovery.log.has(offset));
    const offset = recovery.keep(
      { payload: this.replay.toRecoveryLog({ payload, data: packet.data }), rooms, except },
      name,
    );
    recovery.sessions.clientsWith(offset).forEach((id) => opts.except!.add(id));
    this.replay.broadcast({ payload, data: packet.data, trailer: offset }, opts);
  }

  override deliver(
    head: Selected,
    body: Buffer,
    beforeUs: number,
    replayOffset?: string,
    held?: string[] | true,
  ): void {
    const stamp = findStamp(head.except);
    const deliver = (body: Buffer) => super.deliver(head, body, beforeUs, replayOffset, held);
    if (!stamp) {
      return deliver(body);
    }
    const deliverLate = (body: Buffer) => {
      // The position of a page that has disconnected in the meantime may be past this message.
      this.markUnkept(head.rooms);
      deliver(body);
    };
    this.cutovers.fromRoomcast(stamp, {
      bytes: body.length,
      take: () => deliver(body),
      skip: () => {},
      defer: () => this.defer(body, deliverLate),
    });
  }

  override serve(head: any, body: Buffer): void {
    const { request } = head as Partial<IncomingRequest>;
    const stamp = findStamp(request?.to.except);
    if (!stamp) {
      return super.serve(head, body);
    }
    if (request!.op === "ServerEvent" && request!.names[0] === PROBE) {
      this.dualIds.add(JSON.parse(body.toString()).name);
    }
    this.cutovers.fromRoomcast(stamp, {
      bytes: body.length,
      linkedUs: head.beforeUs,
      take: () => super.serve(head, body),
      skip: () => {
        // The legacy adapter has applied its copy to connected clients only.
        this.endSessions(request!.op, request!.names, request!.to);
        this.finish(head);
      },
      defer: () => this.defer(body, (body) => super.serve(head, body)),
    });
  }

  /** Returns a function that handles a record later. It copies the body, whose buffer is reused. */
  private defer(body: Buffer, handle: (body: Buffer) => void): () => void {
    const copy = Buffer.from(body);
    return () => {
      if (!this.isClosed) {
        this.node.incoming.dispatchDeferred(() => handle(copy));
      }
    };
  }

  /** Adds a stamp to the options of a message that goes through both clusters. */
  private stamped(opts: any, lane: Lane): any {
    return { ...opts, except: new Set(opts.except).add(this.cutovers.nextStamp(lane)) };
  }

  /** Sends a no-op through both clusters, so that receivers finish their cutover even while this server emits nothing. */
  private probeIfLinked(): void {
    if (!this.isClosed && !this.node.hasLeft && this.others() > 0) {
      const opts = this.stamped({ rooms: new Set([PROBE]), flags: {} }, 0);
      this.emitToServers(encodeServerEvent(PROBE, [{ name: this.node.id }]), undefined, opts.except);
      this.legacy.send("delSockets", opts, []);
    }
  }

  private probeSoon(): void {
    clearImmediate(this.nextProbe);
    this.nextProbe = setImmediate(() => this.probeIfLinked()).unref();
  }

  /** The number of other servers that have this namespace on roomcast. */
  private others(): number {
    return (this.native?.servers() ?? 1) - 1;
  }

  /** The ids of the other roomcast servers that are known to run `alongside`. */
  private otherDualIds(): string[] {
    const others = this.node.members().slice(1);
    return others.filter(({ id, state }) => state !== "dead" && this.dualIds.has(id)).map(({ id }) => id);
  }

  /** Makes replays of these rooms incomplete if their gap includes this moment. An empty list stands for a broadcast to the whole namespace. */
  private markUnkept(rooms: Iterable<unknown>): void {
    if (this.node.options.keepMissed) {
      this.native?.unkept(Array.from(rooms, nameOf));
    }
  }

  /** Applies the request timeout to a legacy request. While the broker is unreachable, its client would wait forever. */
  private withTimeout<T>(response: Promise<T>, opts?: any): Promise<T> {
    return new Promise((resolve, reject) => {
      const end = () => reject(new Error("the servers of the old cluster did not answer in time"));
      const timer = setTimeout(
        end,
        Math.min((opts?.flags?.timeout ?? this.requestsTimeout) + GRACE_MS, LONGEST_MS),
      ).unref();
      response.then(resolve, reject).finally(() => clearTimeout(timer));
    });
  }

  override init(): void | Promise<void> {
    return this.legacy.responder.init();
  }

  protected override async end(): Promise<void> {
    this.monitor?.stop();
    await super.end();
    if (this.adapters.get(this.nsp.name) === this) {
      this.adapters.delete(this.nsp.name);
    }
    this.channels.close();
    await this.legacy.close();
  }

  override emit(event: string | symbol, ...args: any[]): boolean {
    const [room] = args;
    if (event === "create-room") {
      this.channels.open(room);
    } else if (event !== "delete-room") {
      this.legacy?.responder.emit(event, ...args);
    } else if (!hasTwin(this.rooms, room) && !this.recovery?.sessions.holds(nameOf(room))) {
      this.channels.release(nameOf(room));
    }
    return super.emit(event, ...args);
  }

  override hold(room: string): void {
    super.hold(room);
    this.channels.hold(room);
  }

  override whenHeld(): Promise<void> | undefined {
    const subscribed = this.legacy.sharded?.subscribed();
    return (
      subscribed &&
      new Promise((resolve) => {
        const cancel = waitPatiently(RESPONSE_MS, resolve);
        void subscribed
          .catch(() => {})
          .then(cancel)
          .then(resolve);
      })
    );
  }

  override release(room: string): void {
    super.release(room);
    if (!this.digests.has(room) && !this.rooms.has(room) && !hasTwin(this.rooms, room)) {
      this.channels.release(room);
    }
  }

  override broadcast(packet: any, opts: any): void {
    if (opts.flags?.local || packet.id !== undefined || this.isOwn(opts) || isOwnEvent(packet.data[0])) {
      return super.broadcast(packet, opts);
    }
    if (this.node.hasLeft) {
      super.broadcast(packet, { ...opts, flags: { ...opts.flags, local: true } });
      return this.legacy.broadcastUnmarked(packet, opts);
    }
    const stamped = this.stamped(opts, 0);
    const except = new Set(stamped.except);
    super.broadcast(packet, stamped, (offset) => {
      if (offset) {
        except.add(RECOVERY + offset);
      }
      this.legacy.send("broadcast", packet, { ...opts, except });
    });
  }

  override broadcastWithAck(
    packet: any,
    opts: any,
    count: (clients: number) => void,
    ack: (...args: any[]) => void,
  ): void {
    const { local, expectSingleResponse: isOne } = opts.flags ?? {};
    if (local || (isOne && this.sids.has([...opts.rooms][0] as string)) || isOwnEvent(packet.data[0])) {
      return super.broadcastWithAck(packet, opts, count, ack);
    }
    let countLegacy = (clients: number) => {
      countLegacy = () => {};
      count(clients);
    };
    // Once the single client has acknowledged, the legacy servers are no longer awaited.
    const ackWith =
      (legacyClients: number) =>
      (...args: any[]) => {
        ack(...args);
        if (isOne) {
          countLegacy(legacyClients);
        }
      };
    const stamped = this.stamped(opts, this.legacy.requestLane);
    const askLegacy = () =>
      this.legacy.broadcastWithAck(packet, stamped, (clients) => countLegacy(clients), ackWith(1));
    super.broadcastWithAck(packet, stamped, count, ackWith(0), askLegacy);
    this.expectCounts(this.counted! + 1);
  }

  override addSockets(opts: any, rooms: string[]): void {
    this.commandBoth("addSockets", opts, rooms, (opts) => super.addSockets(opts, rooms));
  }

  override delSockets(opts: any, rooms: string[]): void {
    this.commandBoth("delSockets", opts, rooms, (opts) => super.delSockets(opts, rooms));
  }

  override disconnectSockets(opts: any, close: boolean): void {
    this.commandBoth("disconnectSockets", opts, close, (opts) => super.disconnectSockets(opts, close));
  }

  private commandBoth(
    method: "addSockets" | "delSockets" | "disconnectSockets",
    opts: any,
    value: unknown,
    onRoomcast: (opts: any) => void,
  ): void {
    if (opts.flags?.local) {
      return onRoomcast(opts);
    }
    const stamped = this.stamped(opts, 0);
    onRoomcast(stamped);
    this.legacy.send(method, stamped, value);
  }

  override async fetchSockets(opts: any): Promise<any[]> {
    if (opts.flags?.local || this.listed) {
      return super.fetchSockets(opts);
    }
    const { value, roomcastError, legacySockets, error } = await this.gatherBoth(opts, (opts) =>
      super.fetchSockets(opts),
    );
    const sockets = [...(value ?? []), ...legacySockets];
    if (error) {
      throw Object.assign(error, {
        sockets: [...(roomcastError?.sockets ?? []), ...(await this.shown(sockets))],
      });
    }
    return sockets;
  }

  override async countSockets(opts: any): Promise<number> {
    if (opts.flags?.local) {
      return super.countSockets(opts);
    }
    const { value, roomcastError, legacySockets, error } = await this.gatherBoth(opts, (opts) =>
      super.countSockets(opts),
    );
    const count = (value ?? roomcastError.count ?? 0) + legacySockets.length;
    if (error) {
      throw Object.assign(error, { count });
    }
    return count;
  }

  override async allRooms(): Promise<Set<string>> {
    // The roomcast request has no stamp. A server may respond in both clusters, which does not change a set.
    const { value, legacySockets, error } = await this.gatherBoth({ rooms: new Set(), flags: {} }, () =>
      super.allRooms(),
    );
    if (error) {
      throw error;
    }
    return new Set([...value!, ...legacySockets.flatMap(({ rooms }) => rooms)]);
  }

  /** Queries the sockets of both clusters. `value` and `roomcastError` are the outcome of `onRoomcast`; `error` covers the whole request. */
  private async gatherBoth<T>(opts: any, onRoomcast: (opts: any) => Promise<T>): Promise<Gathered<T>> {
    const stamped = this.stamped(opts, this.legacy.requestLane);
    const others = this.others();
    const roomcast: Promise<{ value?: T; roomcastError?: any }> = onRoomcast(stamped).then(
      (value) => ({ value }),
      (roomcastError) => ({ roomcastError }),
    );
    const [{ value, roomcastError }, legacy] = await Promise.all([
      roomcast,
      this.legacy.fetchSockets(stamped),
    ]);
    const error = this.node.options.partialSockets
      ? roomcastError
      : this.errorOf({ error: roomcastError, others }, legacy);
    return { value, roomcastError, legacySockets: legacy.responses, error };
  }

  private errorOf(result: Omit<RoomcastResult, "dual">, legacy: LegacyResult): Error | undefined {
    return result.error || legacy.error
      ? combinedError({ ...result, dual: this.otherDualIds() }, legacy)
      : undefined;
  }

  override async serverCount(): Promise<number> {
    if (this.counted !== undefined) {
      return super.serverCount();
    }
    const [census, size] = await Promise.all([
      this.withTimeout(this.legacy.count()).catch(() => undefined),
      this.withTimeout(this.legacy.size()).catch(() => 0),
    ]);
    const linked = this.others() + 1;
    if (census) {
      return census.legacy + Math.max(linked, census.dual.length);
    }
    // A legacy server or the broker is unresponsive. Without the broker, this server still reaches the other roomcast servers.
    return linked + Math.max(0, size - 1 - Math.min(this.otherDualIds().length, linked - 1));
  }

  override serverSideEmit(packet: any[]): void {
    const event = acceptServerEvent(this.node, packet);
    if (!event) {
      return;
    }
    const stamp = this.cutovers.nextStamp(this.legacy.requestLane);
    const except = new Set([stamp]);
    const ack = packet.at(-1);
    if (typeof ack !== "function") {
      this.emitToServers(event, undefined, except);
      return this.legacy.emit(packet, stamp);
    }
    const args = packet.slice(0, -1);
    const others = this.others();
    type Outcome = [error: RoomcastResult["error"], responses: unknown[]];
    const { promise: roomcast, resolve } = Promise.withResolvers<Outcome>();
    this.emitToServers(event, (...response: Outcome) => resolve(response), except);
    void Promise.all([roomcast, this.legacy.emitWithAck(args, stamp)]).then(
      ([[error, responses], legacy]) => {
        callUser(() =>
          ack(this.errorOf({ error, others, responses: responses.length }, legacy) ?? null, [
            ...responses,
            ...legacy.responses,
          ]),
        );
      },
    );
  }
}

interface Gathered<T> {
  value?: T;
  roomcastError?: any;
  legacySockets: LegacyResult["responses"];
  error?: Error;
}
