// The adapter of one namespace: serves the clients here, and sends on what other servers need.

import type { BroadcastOptions } from "socket.io-adapter";
import { clientsOf, refuseClients } from "./shutdown/connections";
import { endUpgrades } from "./forwarding/index";
import { preventGhosts } from "./ghosts";
import { limitNamespace } from "./namespace-limit";
import type { Fallible } from "./incoming";
import { askLate } from "./shutdown/late-requests";
import { followHandlers } from "./shutdown/handlers";
import { hangUp } from "./shutdown/hang-up";
import { type Node, type Question, callUser } from "./node";
import type { Payload } from "./packets";
import type { Watch } from "./presence/watch";
import { closeRecovery, restoreSession, startRecovery } from "./recovery/adapter-host";
import { dropsEvent, guardSocket, guardSockets } from "./reserved-events";
import { Replay } from "./replay";
import type { LocalEvent } from "./replay/forms";
import { hostOf as replayHostOf } from "./replay/adapter-host";
import { TYPED, fromTyped, hintsFor, valueOf } from "./room-types";
import { hasTwin, isShared, nameOf, typesOf } from "./rooms";
import { MAX_ARGUMENTS, type ServerEvent, acceptServerEvent } from "./server-events";
import { fromJson } from "./values";
import { BROADCAST, GRACE_MS, HANDSHAKE, RECOVERY, ServingAdapter, UNCOMPRESSED, VOLATILE } from "./serving";
import { PresenceReporter } from "./presence/reporter";
import { clearTimeout, performance, setTimeout } from "./timers";
import { watchUpgrades } from "./upgrades";
import { warnIfInPrimary } from "./workers";

/** `server` is the id of a Socket.IO server, if only one is meant. A list that `isPatient` waits through an outage, beyond its timeout. */
type Options = BroadcastOptions & { server?: string; isPatient?: boolean };

/** The longest time to wait for answers, in milliseconds: a timer takes no longer one. */
export const LONGEST_MS = 2 ** 31 - 1 - GRACE_MS;

/** What programs see of it is described in `index.ts`. */
export class RoomcastAdapter extends ServingAdapter {
  requestsTimeout = this.node.options.requestsTimeout;
  readonly requests: ReadonlyMap<number, unknown> = this.node.questions;
  readonly ackRequests = this.requests;
  /** @internal Tells other servers who is in the rooms that they watch. */
  readonly telling = new PresenceReporter(this);
  readonly replay: Replay = new Replay(replayHostOf(this));
  /** The first part of the offsets of messages that are kept for replay. */
  private origin: string | undefined;
  /** @internal The rooms that are watched here, by number. */
  readonly watches = new Map<number, Watch>();
  /** @internal */
  lastWatch = 0;
  isClosed = false;
  private closing: Promise<void> | undefined;
  /** The answer to the next `serverCount()`: see `expectCounts`. */
  protected counted: number | undefined;
  /** The answer to the next `fetchSockets()`: see `shown`. */
  protected listed: any[] | undefined;
  /** @internal */
  readonly createStandby: ((nsp: object) => RoomcastAdapter) | undefined = (nsp) => new RoomcastAdapter(nsp, this.node, false, this);

  constructor(
    nsp: any,
    node: Node,
    private readonly ownsNode: boolean,
    /** @internal Set if it only stores the sessions of a closed server: see `recovery/standby.ts`. A group has one server id. */
    readonly standbyGroup: object | undefined = undefined,
  ) {
    super(nsp, node);
    limitNamespace(nsp, this);
    preventGhosts(nsp);
    guardSockets(nsp);
    followHandlers(nsp);
    node.anyServer?.add(nsp.server);
    process.nextTick(() => {
      node.uploads.check(nsp.server);
      watchUpgrades(nsp.server, callUser);
    });
    // Socket.IO before 4.6 has neither recovery nor this method, and its `opts` are not set yet when "/" is created.
    const { connectionStateRecovery } = nsp.serverSideEmitWithAck || standbyGroup ? nsp.server.opts : {};
    if (connectionStateRecovery) {
      this.recovery = startRecovery(this, connectionStateRecovery.maxDisconnectionDuration);
    }
    try {
      this.native = node.open(nsp.name, standbyGroup ?? nsp.server, this);
    } catch (error) {
      // Clients choose the names of dynamic namespaces: that must not end the process, nor fill its log.
      node.warnings.warn("namespace", `the namespace ${JSON.stringify(nsp.name.slice(0, 80))} refuses its clients: ${error}`);
    }
  }

  /** Rooms are routed: other servers learn at once which have members here. */
  override emit(event: string | symbol, ...args: any[]): boolean {
    const [room, id] = args;
    if ((event === "create-room" || event === "delete-room") && isShared(room)) {
      const name = nameOf(room);
      // 1 and "1" are two rooms here, and one in the cluster.
      const isOpen = hasTwin(this.rooms, room);
      if (event === "create-room") {
        if (name !== String(room)) {
          this.digests.set(name, room);
        }
        if (!isOpen) {
          this.native?.join(name, this.node.joinsSinceUs);
        }
      } else {
        this.digests.delete(name);
        if (!isOpen && !this.recovery?.sessions.holds(name)) {
          // The engine answers for an empty room at once, which must not overtake earlier messages.
          this.node.outgoing.flush();
          this.native?.leave(name);
        }
      }
    } else if (event === "join-room" || event === "leave-room") {
      // A client that comes back to its rooms has no socket yet.
      if (event === "join-room" && room !== id && this.native && this.nsp.sockets.has(id)) {
        this.joins.add(id, room, this.node.joinsSinceUs ?? this.native.now());
      }
      const socket = this.recovery && this.nsp.sockets.get(id);
      if (socket) {
        this.recovery!.sessions.changeRoom(socket.pid, room, event === "join-room");
      }
      this.telling.membershipChanged(room, id, event === "leave-room");
    }
    return super.emit(event, ...args);
  }

  override addAll(id: string, rooms: Set<string>): void {
    this.replay.join(id, rooms, this.node.joinsSinceUs, () => this.add(id, rooms));
  }

  private add(id: string, rooms: Set<string>): void {
    const isNew = !this.sids.has(id);
    super.addAll(id, rooms);
    if (isNew) {
      const isReplaced = this.isClosed && this.nsp.server._nsps.get(this.nsp.name) !== this.nsp && this.replay.forceReconnect(id);
      if (this.isClosed && !isReplaced) {
        this.node.warnings.warn("closed", `clients of ${this.nsp.name} get nothing from other servers: this namespace was closed`);
      }
      this.node.uploads.check(this.nsp.server);
      this.node.writes.watch(this.nsp.server.engine);
      this.node.backlogs.watch(this.nsp.server.engine);
      watchUpgrades(this.nsp.server, callUser);
      this.joins.add(id, id, this.native?.setClients(this.sids.size) ?? 0);
      const socket = this.socket(id);
      if (socket) {
        this.recovery?.sessions.connect(id, socket.pid);
      }
    }
    if (rooms.has(id)) {
      this.broadcasts.members.connected(id);
      this.telling.connected(id);
      const socket = this.nsp.sockets.get(id);
      if (socket) {
        if (socket.recovered) {
          // It may have skipped the middlewares.
          guardSocket(socket);
        }
        this.recovery?.socketEmits.track(socket);
        this.recovery?.connected(socket, (events) => this.replay.fromRecoveryLog(id, events));
        this.replay.connect(socket);
      }
    }
  }

  override del(id: string, room: any): void {
    this.replay.leave(id, room);
    if (!this.sids.has(id)) {
      this.recovery?.sessions.leaveLate(id, room);
    }
    this.recovery?.leave(id, room);
    if (room !== id) {
      this.joins.remove(id, room);
    }
    super.del(id, room);
  }

  override delAll(id: string): void {
    const socket = this.socket(id);
    if (socket?.recovered && !socket.connected && !this.recovery?.isOutdated(id)) {
      // The connection ended while Socket.IO still looked at it, or a middleware refused it: the client may come back once more.
      this.persistSession({ sid: id, pid: socket.pid, rooms: [...socket.rooms], data: socket.data });
    }
    const staysConnected = this.replay.leaveAll(id);
    super.delAll(id);
    this.broadcasts.members.removed(id);
    if (staysConnected) {
      // Otherwise it would miss the broadcasts to the whole namespace, whose replay stays complete.
      super.addAll(id, new Set());
    }
    this.joins.removeAll(id);
    this.recovery?.returning.delete(id);
    this.native?.setClients(this.sids.size);
    this.node.lastGone = performance.now();
  }

  /** Nothing comes here any more. What is emitted later, for example when the last clients disconnect, still goes out until the node stops. */
  override close(): Promise<void> {
    // Socket.IO calls it twice when it closes a namespace that ends with its last client.
    return (this.closing ??= this.end());
  }

  protected async end(): Promise<void> {
    const { engine } = this.nsp.server;
    // `io.close()` has ended all sockets, and closes their connections only after this, which can take seconds. A program that closes the
    // adapter alone keeps its clients.
    const isOver = engine && this.nsp.name === "/" && this.nsp.sockets.size === 0;
    if (isOver) {
      refuseClients(this.nsp.server);
      // `io.close()` ends the sockets of the other namespaces after those of this one. With their connections, they would end for another reason.
      await Promise.resolve();
      sendAway(engine);
    }
    if (this.recovery) {
      // Clients may have data that JSON cannot hold.
      await closeRecovery(this, this.recovery).catch((error) => this.node.dropped(error));
    }
    if (isOver) {
      await endUpgrades(this.nsp.server);
    }
    this.isClosed = true;
    this.telling.close();
    this.watches.forEach((watch) => watch.close());
    if (!this.native) {
      return;
    }
    if (this.node.joinsSinceUs !== undefined) {
      // The handler of a server event has closed its own namespace. The engine must first learn that it has begun.
      await Promise.resolve();
    }
    this.awaitedAcks.forEach((giveUp) => giveUp());
    // With the answers that wait.
    this.node.outgoing.flush();
    this.native.close();
    if (!this.node.closed(this) && this.ownsNode) {
      await this.node.release();
    }
  }

  override serve(head: any, body: Buffer): void {
    if (head.type === "watched") {
      this.telling.update();
    } else if (head.type === "watch") {
      this.watches.get(head.watch)?.handle(head);
    } else if (head.type === "requestEnded") {
      this.awaitedAcks.get(head.request)?.();
    } else {
      super.serve(head, body);
    }
  }

  override serverCount(): Promise<number> {
    const { counted } = this;
    this.counted = undefined;
    return Promise.resolve(counted ?? this.native?.servers() ?? 1);
  }

  /** `sendElsewhere` is called once the message is accepted, before the writes to local clients. */
  override broadcast(packet: any, opts: BroadcastOptions, sendElsewhere?: (offset?: string) => void): void {
    checkName(packet.data[0]);
    if (dropsEvent(packet.data[0])) {
      return;
    }
    const { data, id } = packet;
    // Socket.IO asks only a socket of this server for an acknowledgement in this way. Such a message is never sent again.
    const isAsking = id !== undefined;
    const isLocal = isAsking || !this.native || opts.flags?.local || this.isOwn(opts);
    if (!isLocal && this.sids.size === 0 && this.node.hasDefaultDiscovery) {
      warnIfInPrimary(this.nsp.server);
    }
    this.recovery?.socketEmits.end();
    const isKept = !isAsking && !opts.flags?.volatile;
    const recovery = isKept ? this.recovery : undefined;
    // Clients would take a text at the end of a volatile message for its offset.
    const end = this.recovery && !isAsking && typeof data.at(-1) === "string" ? null : undefined;
    if (isLocal && !recovery) {
      sendElsewhere?.();
      return this.broadcasts.send({ ...packet, data: end === null ? [...data, end] : data }, opts);
    }
    const payload = this.packets.encode(data);
    const to = this.selection(opts, payload);
    const text = payload.attachments.length ? payload.body : (payload.text ?? payload.body);
    let goesOut: boolean;
    try {
      goesOut = !isLocal && this.check("Deliver", [], to, text, true);
    } catch (error) {
      // It is too large only for the other servers.
      this.broadcast(packet, { ...opts, flags: { ...opts.flags, local: true } });
      throw error;
    }
    const number = goesOut && isKept && this.node.options.keepMissed && !this.node.departure.isLate ? this.native!.stamp() : undefined;
    const event: LocalEvent = { payload, data, offset: number === undefined ? number : `${(this.origin ??= this.native!.origin())}.${number}`, trailer: end };
    const message = recovery && { payload: this.replay.toRecoveryLog(event), rooms: to.rooms, except: to.except, isLocal: !goesOut };
    const offset = message ? recovery.keep(message) : isKept && this.node.isEmitter ? this.node.nextOffset() : undefined;
    event.trailer = offset ?? end;
    if (goesOut) {
      // Before the delivery here, in which a listener may emit the next message.
      const { kind, flags, rooms, except, attachments } = to;
      const head = [kind, flags, rooms, offset ? [...except, RECOVERY + offset] : except, attachments];
      this.order(number === undefined ? { emit: head } : { publish: [number, head] }, text);
    }
    const recipients = this.recipients(opts);
    try {
      sendElsewhere?.(offset);
    } finally {
      // Socket.IO would build a WebSocket frame for nobody.
      if (recipients > 0) {
        this.replay.broadcast(event, opts);
      }
    }
  }

  /** An upper bound for the local sockets that are selected. */
  private recipients({ rooms }: BroadcastOptions): number {
    let recipients = rooms.size === 0 ? this.sids.size : 0;
    for (const room of rooms) {
      recipients += this.rooms.get(room)?.size ?? 0;
    }
    return recipients;
  }

  override persistSession(session: any): void {
    this.recovery?.sessions.persist(session);
  }

  override async restoreSession(pid: string, offset: string): Promise<any> {
    try {
      const session = await restoreSession(this, pid, offset);
      if (session && this.node.options.keepMissed) {
        // The socket keeps its id, and must not get the replay records that still wait for its last connection.
        this.node.catchUp();
      }
      if (session && this.recovery!.isOutdated(session.sid)) {
        this.recovery!.returning.delete(session.sid);
        return null;
      }
      return session && { ...session, missedPackets: [] };
    } catch (error) {
      // Socket.IO would leave it unhandled. The client starts anew.
      this.node.dropped(error);
      return null;
    }
  }

  override broadcastWithAck(
    packet: any,
    opts: BroadcastOptions,
    clientCountCallback: (clients: number) => void,
    ack: (...args: any[]) => void,
    sendElsewhere?: () => void,
  ): void {
    checkName(packet.data[0]);
    if (dropsEvent(packet.data[0])) {
      clientCountCallback(0);
      return this.expectCounts(1);
    }
    // A socket from `fetchSockets()`: nobody else has to answer, not even a server that has just died.
    const isOne = (opts.flags as any)?.expectSingleResponse;
    const isLocal = !this.native || opts.flags?.local || (isOne && this.sids.has([...opts.rooms][0]));
    if (isLocal) {
      sendElsewhere?.();
      this.broadcastWithAckHere(packet, opts, clientCountCallback, ack);
      return this.expectCounts(1);
    }
    const payload = this.packets.encode(packet.data);
    this.check("Deliver", [], this.selection(opts, payload), payload.body);
    const countHere = clientCountCallback;
    let clients = 0;
    const end = (count: number) => {
      callUser(() => clientCountCallback(count));
      clientCountCallback = () => {};
    };
    this.ask("Deliver", [], opts, opts.flags?.timeout ?? this.requestsTimeout, payload, {
      answer: ({ failed, attachments }, body) => {
        clients += 1;
        if (!failed) {
          const args = this.packets.decodeAck({ body, attachments }).slice(0, MAX_ARGUMENTS);
          callUser(() => ack(...args));
          if (isOne) {
            end(clients);
          }
        }
      },
      // With one more client than have answered, Socket.IO says that the time is over.
      end: (missing, error) => end(clients + missing.length + (error ? 1 : 0)),
    });
    try {
      sendElsewhere?.();
    } finally {
      // After the request, so that the other servers deliver at the same time.
      this.broadcastWithAckHere(packet, opts, countHere, ack);
    }
    // One from here, and one for all other servers.
    this.expectCounts(2);
  }

  /** Socket.IO asks for the number of servers right after `broadcastWithAck`, and waits for so many counts of clients. */
  protected expectCounts(counts: number): void {
    this.counted = counts;
    void Promise.resolve().then(() => (this.counted = undefined));
  }

  override addSockets(opts: BroadcastOptions, rooms: string[]): void {
    const names = rooms.map(nameOf);
    const values = rooms.map(valueOf);
    // Numbers, and texts that are known by a digest, are sent as they are: sockets on other servers join the same rooms as those here.
    const areSame = names.every((name, index) => name === values[index]);
    const payload = areSame ? undefined : { body: Buffer.from(JSON.stringify(values)), attachments: [] };
    const send = this.command("Join", opts, names, payload);
    super.addSockets(opts, rooms);
    send();
  }

  override delSockets(opts: BroadcastOptions, rooms: string[]): void {
    const send = this.command("Leave", opts, rooms.map(nameOf), undefined, rooms);
    super.delSockets(opts, rooms);
    send();
  }

  override disconnectSockets(opts: BroadcastOptions, close: boolean): void {
    const send = this.command("Disconnect", opts, close ? ["close"] : []);
    const errors: unknown[] = [];
    (this as any).apply(opts, (socket: any) => {
      try {
        socket.disconnect(close);
      } catch (error) {
        // A handler that throws keeps no other client connected.
        errors.push(error);
      }
    });
    send();
    if (errors.length > 0) {
      throw errors[0];
    }
  }

  override async fetchSockets(opts: Options): Promise<any[]> {
    const { listed } = this;
    if (listed) {
      this.listed = undefined;
      return listed;
    }
    const sockets = await super.fetchSockets(opts);
    if (!this.native || opts.flags?.local) {
      return sockets;
    }
    const error = await this.gather("Sockets", [HANDSHAKE], opts, (remote: any[]) => {
      // Clients of the native API of Rust have no Socket.IO server.
      sockets.push(...remote.filter((socket) => socket.server).map(readSocket));
    });
    if (error) {
      throw Object.assign(error, { sockets: await this.shown(sockets) });
    }
    return sockets;
  }

  /** How many sockets there are on all servers: `countSockets` calls it. */
  async countSockets(opts: Options): Promise<number> {
    let count = 0;
    (this as any).apply(opts, () => (count += 1));
    if (this.native && !opts.flags?.local) {
      await this.node.linked();
      const error = await this.gather("Count", [], opts, (there: number) => (count += there));
      if (error) {
        throw Object.assign(error, { count });
      }
    }
    return count;
  }

  /** Asks the other servers about sockets. Returns an error when some have not answered in time, unless that is fine with the user. */
  private gather<T>(op: string, names: string[], opts: Options, take: (answer: T) => void): Promise<Error | undefined> {
    const timeout = opts.flags?.timeout ?? this.requestsTimeout;
    return new Promise((resolve, reject) => {
      const others = this.native!.servers() - 1;
      const isPatient = opts.flags?.timeout === undefined && !this.node.options.partialSockets;
      let failures: string[] = [];
      this.ask(op, names, { ...opts, isPatient }, timeout, undefined, {
        fail: (all) => (failures = all),
        answer: ({ failed }, body) => failed || take(JSON.parse(body.toString())),
        end: (late, error) => {
          if (error) {
            return this.node.hasLeft && this.node.options.partialSockets ? resolve(undefined) : reject(new Error(error));
          }
          const missing = this.node.options.partialSockets ? [] : late;
          // Servers without the namespace are asked, too, and can be missing.
          const expected = Math.max(others, missing.length);
          resolve(missing.length > 0 ? incomplete(expected - missing.length, expected, missing, failures) : undefined);
        },
      });
    });
  }

  /** Sockets as `io.fetchSockets()` shows them to its caller. */
  protected shown(sockets: any[]): Promise<any[]> {
    // It calls `fetchSockets` of this adapter before it returns.
    this.listed = sockets;
    const { constructor: Operator } = this.nsp.local as any;
    return new Operator(this).fetchSockets();
  }

  override async sockets(rooms: Set<string>): Promise<Set<string>> {
    const sockets = await this.fetchSockets({ rooms, flags: {} });
    return new Set(sockets.map((socket) => socket.id));
  }

  async allRooms(): Promise<Set<string>> {
    const rooms = new Set<string>(this.rooms.keys());
    if (this.native) {
      const error = await this.gather("Rooms", [], { rooms: new Set() }, (there: string[]) => there.forEach((room) => rooms.add(fromTyped(room))));
      if (error) {
        throw error;
      }
    }
    return rooms;
  }

  override serverSideEmit(packet: any[]): void {
    const event = acceptServerEvent(this.node, packet);
    if (event) {
      this.emitToServers(event, typeof packet.at(-1) === "function" ? packet.at(-1) : undefined);
    }
  }

  /** Sends a server event of the application, or one of roomcast's own. */
  protected emitToServers({ names, body }: ServerEvent, ack?: (error: any, responses: unknown[]) => void, except?: Set<string>): void {
    const payload = { body, attachments: [] };
    const opts = { rooms: new Set<string>(), except };
    if (!ack) {
      return this.command("ServerEvent", opts, names, payload)();
    }
    if (!this.native) {
      return ack(null, []);
    }
    const responses: unknown[] = [];
    let failures: string[] = [];
    this.ask("ServerEvent", names, opts, this.requestsTimeout, payload, {
      fail: (all) => (failures = all),
      answer: (_, body) => responses.push(fromJson(body.toString())),
      end: (missing, reason) => {
        if (reason) {
          return callUser(() => ack(new Error(reason), []));
        }
        const expected = responses.length + missing.length;
        callUser(() => ack(missing.length ? incomplete(responses.length, expected, missing, failures) : null, responses));
      },
    });
  }

  /** A socket here, also one that is still connecting. */
  socket(id: string): any {
    return this.nsp.sockets.get(id) ?? (this.nsp as any)._preConnectSockets?.get(id);
  }

  /** Keeps a room open for a client that may come back. */
  hold(room: string): void {
    this.native?.hold(room);
  }

  /** Resolves when messages to the rooms that are kept open come here. Returns nothing if they do at once. */
  whenHeld(): Promise<void> | undefined {
    return undefined;
  }

  /** Closes such a room, unless it has members. */
  release(room: string): void {
    if (!this.digests.has(room) && !this.rooms.has(room) && !hasTwin(this.rooms, room)) {
      this.native?.leave(room);
    }
  }

  /** With connection state recovery, what is emitted to one socket comes here, too. */
  protected isOwn({ rooms }: BroadcastOptions): boolean {
    const [room] = rooms;
    return rooms.size === 1 && this.sids.has(room) && !!this.recovery?.socketEmits.isEmitting(room);
  }

  /** The clients for other servers. `left` are rooms that these clients leave. */
  private selection(
    { rooms, except, flags, server }: Options,
    payload?: Payload,
    kind: string = this.packets.kind,
    left: string[] = [],
  ) {
    const [isVolatile, isCompressed] = [flags?.volatile, flags?.compress !== false];
    const types = typesOf(rooms, except, left);
    const hints = types === 0 ? hintsFor(rooms, except, left) : [];
    return {
      kind,
      flags:
        (rooms.size ? 0 : BROADCAST) |
        (isVolatile ? VOLATILE : 0) |
        (isCompressed ? 0 : UNCOMPRESSED) |
        types,
      rooms: namesOf(rooms),
      except: hints.length > 0 ? hints.concat(namesOf(except)) : namesOf(except),
      attachments: payload?.attachments ?? [],
      server,
    };
  }

  /** Prepares an order for other servers, as far as they can take it. What is returned sends it. */
  private command(op: string, opts: BroadcastOptions, names: string[], payload?: Payload, left?: string[]): () => void {
    const to = { ...this.selection(opts, payload, undefined, left), at_us: this.native?.now() };
    this.endSessions(op, names, { ...to, socket: null });
    if (opts.flags?.local || !this.check(op, names, to, payload?.body)) {
      return () => {};
    }
    return () => this.order({ ask: [0, 0, op, names, to] }, payload?.body);
  }

  /** Asks other servers. Each question ends: when they have answered, after the timeout, or at once when it cannot be asked. */
  ask(
    op: string,
    names: string[],
    opts: Options,
    timeoutMs: number,
    payload: Payload | undefined,
    question: Question & Fallible,
  ): void {
    // Questions for sockets are answered in full to the native API only.
    const to = { ...this.selection(opts, payload, op === "Sockets" ? "Native" : undefined), is_patient: opts.isPatient };
    if (op === "Sockets" || op === "Rooms") {
      to.except.unshift(TYPED);
    }
    // A whole number, which the user's need not be.
    const waitMs = Math.min(Math.ceil(Math.max(timeoutMs, 0) || 0), LONGEST_MS);
    // Who waits for answers wants this process to run until then.
    const alive = setTimeout(() => {}, opts.isPatient ? LONGEST_MS : waitMs + GRACE_MS);
    const end = (missing: string[], error?: string) => {
      clearTimeout(alive);
      question.end(missing, error);
    };
    if (this.node.departure.isLate && !(op === "ServerEvent" && names[0].startsWith(RECOVERY))) {
      return askLate(this, { op, names, to, waitMs, body: payload?.body ?? "" }, { ...question, end });
    }
    const id = this.node.ask({ ...question, end });
    if (this.node.hasLeft && this.isClosed) {
      // No other server was left to ask, or the request is about sessions that this server no longer has.
      return this.node.end(id, []);
    }
    const fail = (error: string) => this.node.end(id, [], error);
    if (this.node.hasLeft) {
      return fail("this server has left the cluster");
    }
    this.sendQuestion({ ask: [id, waitMs, op, names, to] }, payload?.body, fail);
  }
}

/** Throws if this is no name of an event: every client that got it would disconnect. */
function checkName(event: unknown): void {
  if (typeof event !== "string" && typeof event !== "number") {
    throw new TypeError(`expected the name of an event, like "message", not ${String(event)}`);
  }
}

/** Closes the connections of clients. Those that still get something are closed when it is sent. */
function sendAway(engine: any): void {
  for (const client of clientsOf(engine)) {
    // With `true`, as later: otherwise a waiting request keeps the process running for 30 s.
    const close = () => callUser(() => hangUp(client, true));
    if (client.writeBuffer.length === 0) {
      close();
    } else {
      client.once("drain", close);
    }
  }
}

/** A loop, because `Array.from` takes a twentieth of the time of a message. */
function namesOf(rooms: Iterable<unknown> | undefined): string[] {
  const names: string[] = [];
  for (const room of rooms ?? []) {
    names.push(nameOf(room));
  }
  return names;
}

/** Without `failures`, the missing servers were late, and the text is that of the Redis adapter. */
export function incomplete(got: number, expected: number, missing: string[], failures: string[] = []): Error {
  const counts = `only ${got} responses received out of ${expected}`;
  const error = new Error(failures.length > 0 ? `${counts}: ${failures.join("; ")}` : `timeout reached: ${counts}`);
  return Object.assign(error, { missing }, failures.length > 0 && { failures });
}

/** A socket of another server, as `RemoteSocket` takes it. */
function readSocket({ id, rooms, data }: { id: string; rooms: string[]; data: string }) {
  if (data.startsWith(`${HANDSHAKE}{`)) {
    try {
      const socket = JSON.parse(data.slice(1));
      return { id, rooms: socket.rooms ?? rooms, data: socket.data, handshake: socket.handshake };
    } catch {
      // The bytes of a Rust server can begin the same way.
    }
  }
  // Of a Rust server: what it has set is text or bytes.
  return { id, rooms, data: data || {}, handshake: {} };
}
