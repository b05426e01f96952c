// This server's membership in the legacy cluster: Socket.IO servers with an official adapter for Redis, Postgres, MongoDB or `node:cluster`.
// Everything is sent through the publisher role (`legacy-roles.ts`), which has no sockets, so nothing is delivered locally a second time.

import { type Lane, findStamp } from "./cutover";
import { joinOthers, joinRedis } from "./legacy-hooks";
import { GHOSTS, GHOST_OF, type Host, type Joined, LegacyRoles, MARK, type Options, derive, publishMethod } from "./legacy-roles";
import { Subscriber } from "./sharded-connection";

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

export class OldCluster {
  readonly member: any;
  /** The lane of server events, and of messages that have answers. The adapter for Redis streams sends them beside its stream. */
  readonly requestLane: Lane;
  /** Only with sharded Redis. */
  readonly subscriber: Subscriber | undefined;
  private readonly roles: LegacyRoles;
  private closing: Promise<void> | undefined;

  constructor(
    private readonly host: Host,
    createAdapter: (nsp: any) => any,
  ) {
    this.roles = new LegacyRoles(host, createAdapter);
    const { member } = this.roles;
    this.member = member;
    this.requestLane = member.constructor.name === "RedisStreamsAdapter" ? 1 : 0;
    this.subscriber = member.dynamicChannel && Subscriber.of(member.subClient);
    if (member.redisListeners) {
      joinRedis(this.roles);
    } else if (member.publish) {
      joinOthers(this.roles, () => !!this.closing);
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

  /** Sends something to the old servers: a method of the official adapter, with its arguments. */
  send(method: "broadcast" | "addSockets" | "delSockets" | "disconnectSockets", ...args: unknown[]): void {
    // Some are asynchronous.
    void Promise.resolve(this.roles.ghost[method](...args)).catch(() => {});
  }

  /** Sends a broadcast that has no copy on roomcast. New servers take it as that of an old server. */
  broadcastUnmarked(packet: any, opts: Options): void {
    void Promise.resolve(this.roles.unmarkedGhost.broadcast(packet, opts)).catch(() => {});
  }

  /** Sends a server event that has no acknowledgement. */
  emit(args: unknown[], stamp: string): void {
    void Promise.resolve(this.ghostFor(stamp).serverSideEmit(args)).catch(() => {});
  }

  /** How many servers the broker knows, with this one. It needs no answer of theirs. */
  size(): Promise<number> {
    return this.roles.ghost.serverCount();
  }

  /** How many old servers there are, and the servers that have joined them. */
  async count(): Promise<{ old: number; joined: Joined[] }> {
    const opts = { rooms: new Set([GHOSTS]), except: new Set(), flags: {} };
    const [all, ghosts] = await Promise.all([this.size(), this.roles.ghost.fetchSockets(opts)]);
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
    this.roles.ghost.broadcastWithAck(
      packet,
      opts,
      (there: number) => {
        servers += 1;
        clients += there;
        look();
      },
      ack,
    );
    this.roles.ghost.serverCount().then(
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
    const { ghost, member } = this.roles;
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
