// A cluster of Socket.IO servers with an official adapter: for Redis, Postgres, MongoDB or `node:cluster`. This server is a full member of
// it.
//
// The official adapter runs here in three parts, over the same connections:
//
//   - The **member** has the sockets of this server. What old servers ask and order is for it.
//   - The **ear** takes what old servers broadcast. It has no sockets, and hands each message to the adapter of roomcast.
//   - The **ghost** sends what this server emits, orders and asks. It has no sockets, so nothing is delivered here twice. Whatever a ghost has
//     sent is marked. Where other new servers have it from roomcast, it is for their ghosts, which answer for nobody. Where they do not,
//     it is for their members and ears: `alongside/cutover.ts` decides that by the stamp of the message.

import { promisify } from "node:util";
import { type Lane, findStamp } from "./cutover";
import { Subscriber } from "./sharded-connection";

/** Old servers ignore it: in front of the id of a server, or beside the data of a message. */
const MARK = "roomcast";
/** Only ghosts have a socket in this room. */
const GHOSTS = "\0roomcast";
/** A ghost answers a stamped request with this text, followed by the name of its server on roomcast. */
const GHOST_OF = "\0roomcast:";
/** Types of messages in all official adapters but the classic one for Redis. */
const BROADCAST = 3;
const FETCH_SOCKETS = 7;
const SERVER_SIDE_EMIT = 9;
/** Types of requests in the classic adapter for Redis. */
const REDIS_FETCH_SOCKETS = 5;
const REDIS_SERVER_SIDE_EMIT = 6;
/** The most bytes that may wait for the broker in this process. While the broker is away, its client would keep everything. */
const MOST_WAITING = 64 << 20;
/** What a message takes besides its data, in bytes. */
const MESSAGE_BYTES = 500;

interface Options {
  rooms: Set<string>;
  except: Set<string>;
  flags?: any;
}

/** How a request to the old cluster has ended. */
export interface OldResult {
  /** The sockets, or the answers of handlers. */
  answers: any[];
  /** The names of the servers that have left the answer to roomcast. Servers of 0.2.0 give none. */
  ghosts: string[];
  /** The number of servers that were asked. */
  asked: number;
  missing: number;
  error?: Error;
}

/** A server with `alongside`, as it describes itself in the old cluster. */
export interface Joined {
  address: string;
  /** Whether it takes messages from the old cluster until it is linked. Servers of 0.2.0 do not. */
  hasCutover?: boolean;
}

/** What the adapter of this server does for it. */
interface Host {
  nsp: any;
  /** The name of this server on roomcast. */
  name: string;
  rooms: Map<string, Set<string>>;
  sids: Map<string, Set<string>>;
  /** Whether a client may want what is sent to a room: one that is there, or one that may come back. */
  wants(room: string): boolean;
  /** Delivers a message to the clients here. */
  deliver(packet: any, opts: Options): void;
  /** Takes a stamped message. `handle` is called at once, and learns whether this copy counts instead of the one from roomcast. */
  route(stamp: string, handle: (counts: boolean) => void): void;
  /** Rejects if an answer takes longer than a request with these options may. */
  inTime<T>(answer: Promise<T>, opts?: Options): Promise<T>;
  /** Where other servers find this one over roomcast. */
  address(): string;
  /** How many bytes something takes when it is sent. */
  sizeOf(value: unknown): number;
  /** A message could not be read or sent. */
  fail(error: unknown): void;
}

/** The bytes that wait for the broker in this process. */
let waiting = 0;

export class OldCluster {
  readonly member: any;
  /** The lane of server events, and of messages that have answers. The adapter for Redis streams sends them beside its stream. */
  readonly requestLane: Lane;
  /** Only with sharded Redis. */
  readonly subscriber: Subscriber | undefined;
  private readonly ghost: any;
  /** The ghost for stamped requests. It names this server, so that a timeout counts it once. */
  private readonly namedGhost: any;
  /** The ghost that sends without the mark, as an old server does. */
  private readonly unmarkedGhost: any;
  private readonly ear: any;
  /** The message that the ear has last heard. */
  private heard: unknown;
  private closing: Promise<void> | undefined;

  constructor(
    private readonly host: Host,
    createAdapter: (nsp: any) => any,
  ) {
    const { nsp, rooms, sids } = host;
    const member = createAdapter(nsp);
    this.member = Object.assign(member, { rooms, sids });
    this.requestLane = member.constructor.name === "RedisStreamsAdapter" ? 1 : 0;
    this.subscriber = member.dynamicChannel && Subscriber.of(member.subClient);
    this.ear = derive(member, {
      // With connection state recovery, the official adapter would add its own offsets to messages.
      nsp: derive(nsp, { server: { opts: {} } }),
      hasRoom: host.wants,
      // An adapter first encodes a message, and then looks for its sockets.
      encoder: { encode: (heard: unknown) => ((this.heard = heard), []) },
      apply: (opts: Options) => host.deliver(this.heard, opts),
    });
    this.ghost = derive(member, {
      rooms: new Map(),
      sids: new Map(),
      nsp: derive(nsp, { sockets: new Map(), _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(MARK) }),
      encoder: { encode: () => [] },
      apply: ({ rooms }: Options, action: (socket: object) => void) => {
        if (rooms.has(GHOSTS)) {
          action({ id: member.uid, handshake: {}, rooms: [], data: { address: host.address(), hasCutover: true } satisfies Joined });
        }
      },
      serverCount: () => this.pass(0, () => member.serverCount()),
    });
    const name = GHOST_OF + host.name;
    this.namedGhost = derive(this.ghost, {
      nsp: derive(this.ghost.nsp, { _onServerSideEmit: (args: any[]) => typeof args.at(-1) === "function" && args.at(-1)(name) }),
      apply: (_: Options, action: (socket: object) => void) => action({ id: name, handshake: {}, rooms: [], data: {} }),
    });
    this.unmarkedGhost = derive(this.ghost, { uid: member.uid });
    if (member.redisListeners) {
      this.joinRedis();
    } else if (member.publish) {
      this.joinOthers();
    } else {
      throw new TypeError("it is no official adapter for several servers, or older than @socket.io/redis-adapter 8.1");
    }
  }

  /** Leaves the old cluster. */
  async close(): Promise<void> {
    await (this.closing ??= Promise.resolve(this.member.close()));
  }

  /** Leaves the old cluster right before another adapter of the same namespace joins it. */
  makeWay(): void {
    const { member } = this;
    if (member.dynamicChannel && !this.closing) {
      // With sharded Redis, messages would be lost between an unsubscription and the next subscription. So only this adapter's own channel ends,
      // and its listeners on the others fall silent.
      member.onMessage = () => {};
      this.closing = derive(member, { channel: member.responseChannel, rooms: new Map() }).close();
    }
    this.close().catch((error) => this.host.fail(error));
  }

  /** Sends something through the client of the broker. Fails if too much waits there already. */
  private async pass<T>(bytes: number, send: () => T | Promise<T>): Promise<T> {
    bytes += MESSAGE_BYTES;
    waiting += bytes;
    try {
      if (waiting > MOST_WAITING) {
        throw new Error(`more than ${MOST_WAITING >> 20} MiB wait for the broker`);
      }
      return await send();
    } catch (error) {
      this.host.fail(error);
      throw error;
    } finally {
      waiting -= bytes;
    }
  }

  /** All official adapters but the classic one for Redis send the same messages, and have different names for their methods. */
  private joinOthers(): void {
    const { member, ghost, ear, host } = this;
    const send = publishMethod(member);
    const hear = member.onMessage ? "onMessage" : "onEvent";
    const take = member[hear];
    Object.assign(ghost, {
      [send]: (message: any) => {
        const data = { [MARK]: 1, ...message.data };
        return this.pass(host.sizeOf(data), () => member[send]({ ...message, data }));
      },
      doPublishResponse: (server: string, response: any) => member.doPublishResponse(server, response),
      scheduleHeartbeat: () => member.scheduleHeartbeat(),
    });
    this.unmarkedGhost[send] = (message: any) => this.pass(host.sizeOf(message.data), () => member[send](message));
    member[hear] = (event: any, offset?: string) => {
      // The adapter for MongoDB gets the message inside an event.
      const { type, data, nsp } = event.fullDocument ?? event;
      const part = type === BROADCAST && data.requestId === undefined ? ear : member;
      if (!data?.[MARK]) {
        return take.call(part, event, offset);
      }
      // Some adapters also hear other namespaces, or go on hearing after they have closed. Each copy must be routed once.
      const stamp = nsp === host.nsp.name && !this.closing && stampOf(data);
      if (!stamp) {
        return take.call(ghost, event, offset);
      }
      const isEvent = type === SERVER_SIDE_EMIT;
      const idle = isEvent || type === FETCH_SOCKETS ? this.namedGhost : ghost;
      host.route(stamp, (counts) => take.call(counts && (!isEvent || this.listensTo(data.packet)) ? part : idle, event, offset));
    };
  }

  /** The classic adapter for Redis. */
  private joinRedis(): void {
    const { member, ghost, ear, host } = this;
    const { onmessage, onrequest, pubClient, subClient, redisListeners, parser, responseChannel, specificResponseChannel } = member;
    const isMarked = (server: unknown) => String(server).startsWith(MARK);
    const decode = (message: Buffer) => {
      try {
        return (message[0] === 0x7b ? JSON.parse(message.toString()) : parser.decode(message)) ?? [];
      } catch (error) {
        host.fail(error);
        return [];
      }
    };
    let heardStamp: string | undefined;
    ear.parser = {
      decode: (message: Buffer) => {
        const heard = decode(message);
        const isFromGhost = isMarked(heard[0]);
        heardStamp = isFromGhost ? findStamp(heard[2]?.except) : undefined;
        return (isFromGhost && !heardStamp) || heard[0] === this.unmarkedGhost.uid ? [] : heard;
      },
    };
    ear.apply = (opts: Options) => {
      const packet = this.heard;
      return heardStamp ? host.route(heardStamp, (counts) => counts && host.deliver(packet, opts)) : host.deliver(packet, opts);
    };
    const isRedisV4 = typeof pubClient.pSubscribe === "function";
    // Before version 4, the client of Redis returns no promise.
    const send = (isRedisV4 ? pubClient.publish : promisify(pubClient.publish)).bind(pubClient);
    const publish = (channel: string, message: string | Buffer) => {
      // The official adapter leaves an error unhandled, which would end the process.
      this.pass(message.length, () => send(channel, message)).catch(() => {});
    };
    const safe = derive(member, { pubClient: { publish } });
    ghost.pubClient = safe.pubClient;
    member.onmessage = (...args: unknown[]) => onmessage.apply(ear, args);
    member.onrequest = (channel: Buffer | string, message: Buffer) => {
      const request = String(channel).startsWith(member.requestChannel) ? decode(message) : {};
      if (!isMarked(request.uid)) {
        return onrequest.call(safe, channel, message);
      }
      const stamp = stampOf(request);
      if (!stamp) {
        return onrequest.call(ghost, channel, message);
      }
      const isEvent = request.type === REDIS_SERVER_SIDE_EMIT;
      const idle = isEvent || request.type === REDIS_FETCH_SOCKETS ? this.namedGhost : ghost;
      host.route(stamp, (counts) => onrequest.call(counts && (!isEvent || this.listensTo(request.data)) ? safe : idle, channel, message));
    };
    // The id is also part of the name of a channel, for answers to this server alone.
    member.uid = MARK + member.uid;
    member.specificResponseChannel = `${responseChannel}${member.uid}#`;
    if (isRedisV4) {
      const listener = redisListeners.get("sub");
      void subClient.unsubscribe(specificResponseChannel, listener, true);
      void subClient.subscribe(member.specificResponseChannel, listener, true);
      return;
    }
    void subClient.unsubscribe(specificResponseChannel);
    void subClient.subscribe(member.specificResponseChannel);
    // With these clients, the adapter has bound its methods before they were replaced.
    for (const [event, method] of [["pmessageBuffer", "onmessage"], ["messageBuffer", "onrequest"]]) {
      subClient.off(event, redisListeners.get(event));
      redisListeners.set(event, member[method]);
      subClient.on(event, member[method]);
    }
  }

  /** Whether a server event has a listener here. As on roomcast, nobody waits for a server without one. */
  private listensTo([event]: unknown[]): boolean {
    return this.host.nsp.listenerCount(event) > 0;
  }

  /** Sends something to the old servers: a method of the official adapter, with its arguments. */
  send(method: "broadcast" | "addSockets" | "delSockets" | "disconnectSockets", ...args: unknown[]): void {
    // Some are asynchronous.
    void Promise.resolve(this.ghost[method](...args)).catch(() => {});
  }

  /** Sends a broadcast that has no copy on roomcast. New servers take it as that of an old server. */
  broadcastUnmarked(packet: any, opts: Options): void {
    void Promise.resolve(this.unmarkedGhost.broadcast(packet, opts)).catch(() => {});
  }

  /** Sends a server event that has no acknowledgement. */
  emit(args: unknown[], stamp: string): void {
    void Promise.resolve(this.ghostFor(stamp).serverSideEmit(args)).catch(() => {});
  }

  /** How many servers the broker knows, with this one. It needs no answer of theirs. */
  size(): Promise<number> {
    return this.ghost.serverCount();
  }

  /** How many old servers there are, and the servers that have joined them. */
  async count(): Promise<{ old: number; joined: Joined[] }> {
    const opts = { rooms: new Set([GHOSTS]), except: new Set(), flags: {} };
    const [all, ghosts] = await Promise.all([this.size(), this.ghost.fetchSockets(opts)]);
    return { old: all - ghosts.length, joined: ghosts.map(({ data }: any) => data) };
  }

  /** Has old servers ask their clients. `count` gets the number of these clients, once. */
  broadcastWithAck(packet: any, opts: Options, count: (clients: number) => void, ack: (...args: unknown[]) => void): void {
    let [servers, clients, expected] = [0, 0, Infinity];
    const look = () => {
      if (servers >= expected) {
        expected = Infinity;
        count(clients);
      }
    };
    this.ghost.broadcastWithAck(
      packet,
      opts,
      (there: number) => {
        servers += 1;
        clients += there;
        look();
      },
      ack,
    );
    this.ghost.serverCount().then(
      (all: number) => {
        expected = all;
        look();
      },
      () => count(0),
    );
  }

  /** Asks the handlers of a server event. */
  ask(args: unknown[], stamp: string): Promise<OldResult> {
    const ask = (ghost: any) =>
      new Promise<unknown[]>((resolve, reject) => {
        const ack = (error: Error | null, answers: unknown[]) => (error ? reject(error) : resolve(answers));
        Promise.resolve(ghost.serverSideEmit([...args, ack])).catch(reject);
      });
    return this.request(stamp, ask, (answer) => answer);
  }

  /** Asks for sockets. The excepted rooms end with the stamp. */
  fetchSockets(opts: Options): Promise<OldResult> {
    const fetch = (ghost: any) => ghost.fetchSockets(opts);
    return this.request(findStamp([...opts.except])!, fetch, (socket) => socket.id, opts);
  }

  /** Runs a request. After a timeout, the answers and counts come from the official adapter's record of it, because its errors lack them. */
  private async request(stamp: string, run: (ghost: any) => Promise<any[]>, textOf: (answer: any) => unknown, opts?: Options): Promise<OldResult> {
    const { member } = this;
    const result: OldResult = { answers: [], ghosts: [], asked: 0, missing: 0 };
    let record: any;
    const ghost = this.ghostFor(stamp, (id) => {
      record = member.customRequests?.get(id) ?? member.requests?.get(id);
      result.asked = missingOf(record);
    });
    let answers: any[];
    try {
      answers = await this.host.inTime(run(ghost), opts);
    } catch (error: any) {
      answers = record?.sockets ?? record?.responses ?? [];
      Object.assign(result, { error, missing: missingOf(record) });
    }
    for (const answer of answers) {
      const text = textOf(answer);
      if (typeof text === "string" && text.startsWith(GHOST_OF)) {
        result.ghosts.push(text.slice(GHOST_OF.length));
      } else if (text !== MARK) {
        result.answers.push(answer);
      }
    }
    return result;
  }

  /** The ghost for one server event or request. It puts the stamp beside the data, and reports the id of the request when that is sent. */
  private ghostFor(stamp: string, onSend?: (requestId: string) => void): any {
    const { ghost, member } = this;
    if (member.redisListeners) {
      const publish = (channel: string, json: string) => {
        onSend?.(JSON.parse(json).requestId);
        ghost.pubClient.publish(channel, `{"${MARK}":${JSON.stringify(stamp)},${json.slice(1)}`);
      };
      return derive(ghost, { pubClient: { publish } });
    }
    const send = publishMethod(member);
    return derive(ghost, {
      [send]: (message: any) => {
        onSend?.(message.data.requestId);
        return ghost[send]({ ...message, data: { ...message.data, [MARK]: stamp } });
      },
    });
  }
}

function publishMethod(adapter: any): "doPublish" | "publish" {
  return adapter.doPublish ? "doPublish" : "publish";
}

/** The stamp in the data of a marked message. Servers of 0.2.0 send none. */
function stampOf(data: any): string | undefined {
  return typeof data[MARK] === "string" ? data[MARK] : findStamp(data.opts?.except);
}

/** How many servers have not answered a request. Each family of official adapters has its own form of record. */
function missingOf(record: any): number {
  if (!record) {
    return 0;
  }
  if (record.missingUids) {
    return record.missingUids.size;
  }
  return record.numSub === undefined ? record.expected - record.current : record.numSub - (record.msgCount ?? record.responses.length);
}

/** An object with these fields, and otherwise those of another one. */
function derive(from: object, fields: object): any {
  return Object.assign(Object.create(from), fields);
}
