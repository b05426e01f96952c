// This server's membership in the legacy cluster: Socket.IO servers with an official adapter for Redis, Postgres, MongoDB or `node:cluster`.
// Everything is sent through the publisher role (`legacy-roles.ts`), which has no sockets, so nothing is delivered locally a second time.
//
// After `io.close()`, a broadcast still reaches legacy and dual servers this way. Commands, requests and server events are then only certain to reach
// legacy servers.

import { recognizes } from "../internals/recognize";
import { type Lane, findStamp } from "./cutover";
import { hookClusterAdapter, hookRedisAdapter } from "./legacy-hooks";
import {
  type DualServer,
  type Host,
  LegacyRoles,
  MARK,
  type Options,
  PUBLISHERS_ROOM,
  PUBLISHER_PREFIX,
  derive,
  publishMethod,
} from "./legacy-roles";
import { ShardedConnection } from "./sharded-connection";

/** The outcome of a request to the legacy cluster. */
export interface LegacyResult {
  /** The sockets, or the responses of event handlers. */
  responses: any[];
  /** The ids of the servers that respond over roomcast instead. */
  deferred: string[];
  /** The number of servers that were sent the request. */
  asked: number;
  missing: number;
  error?: Error;
}

export class LegacyCluster {
  readonly responder: any;
  /** The lane of server events, and of messages that have responses. The Redis streams adapter sends these outside its stream. */
  readonly requestLane: Lane;
  /** Only with sharded Redis. */
  readonly sharded: ShardedConnection | undefined;
  private readonly roles: LegacyRoles;
  private closing: Promise<void> | undefined;

  constructor(
    private readonly host: Host,
    createAdapter: (nsp: any) => any,
  ) {
    this.roles = new LegacyRoles(host, createAdapter);
    const { responder } = this.roles;
    this.responder = responder;
    this.requestLane = recognizes("streamsAdapter", responder.constructor) ? 1 : 0;
    this.sharded = responder.dynamicChannel && ShardedConnection.of(responder.subClient);
    if (responder.redisListeners) {
      hookRedisAdapter(this.roles);
    } else if (responder.publish) {
      hookClusterAdapter(this.roles, () => !!this.closing);
    } else {
      throw new TypeError(
        "it is not an official multi-server adapter, or is older than @socket.io/redis-adapter 8.1",
      );
    }
  }

  /** Leaves the legacy cluster. */
  async close(): Promise<void> {
    await (this.closing ??= Promise.resolve(this.responder.close()));
  }

  /** Leaves the legacy cluster right before another adapter of the same namespace joins it. */
  closeForSuccessor(): void {
    const { responder } = this;
    if (responder.dynamicChannel && !this.closing) {
      // With sharded Redis, messages would be lost between an unsubscription and the next subscription. So only this adapter's own channel is
      // unsubscribed, and its listeners on the other channels are muted.
      responder.onMessage = () => {};
      this.closing = derive(responder, { channel: responder.responseChannel, rooms: new Map() }).close();
    }
    this.close().catch((error) => this.host.fail(error));
  }

  /** Calls a sending method of the official adapter, as the publisher. */
  send(method: "broadcast" | "addSockets" | "delSockets" | "disconnectSockets", ...args: unknown[]): void {
    // Some of these methods are asynchronous.
    void Promise.resolve(this.roles.publisher[method](...args)).catch(() => {});
  }

  /** Sends a broadcast that has no roomcast copy. Dual servers treat it as the broadcast of a legacy server. */
  broadcastUnmarked(packet: any, opts: Options): void {
    void Promise.resolve(this.roles.unmarkedPublisher.broadcast(packet, opts)).catch(() => {});
  }

  /** Sends a server event that has no acknowledgement. */
  emit(args: unknown[], stamp: string): void {
    void Promise.resolve(this.publisherFor(stamp).serverSideEmit(args)).catch(() => {});
  }

  /** The number of servers that the broker knows, including this one. It needs no response from them. */
  size(): Promise<number> {
    return this.roles.publisher.serverCount();
  }

  /** Counts the legacy servers, and lists the dual servers. */
  async count(): Promise<{ legacy: number; dual: DualServer[] }> {
    const opts = { rooms: new Set([PUBLISHERS_ROOM]), except: new Set(), flags: {} };
    const [all, publishers] = await Promise.all([this.size(), this.roles.publisher.fetchSockets(opts)]);
    return { legacy: all - publishers.length, dual: publishers.map(({ data }: any) => data) };
  }

  /** Has the legacy servers collect acknowledgements from their clients. `count` is called once, with the number of these clients. */
  broadcastWithAck(
    packet: any,
    opts: Options,
    count: (clients: number) => void,
    ack: (...args: unknown[]) => void,
  ): void {
    let [servers, clients, expected] = [0, 0, Infinity];
    const finishIfCounted = () => {
      if (servers >= expected) {
        expected = Infinity;
        count(clients);
      }
    };
    this.roles.publisher.broadcastWithAck(
      packet,
      opts,
      (remoteClients: number) => {
        servers += 1;
        clients += remoteClients;
        finishIfCounted();
      },
      ack,
    );
    this.roles.publisher.serverCount().then(
      (all: number) => {
        expected = all;
        finishIfCounted();
      },
      () => count(0),
    );
  }

  /** Sends a server event, and collects the responses of its handlers. */
  emitWithAck(args: unknown[], stamp: string): Promise<LegacyResult> {
    const emit = (publisher: any) =>
      new Promise<unknown[]>((resolve, reject) => {
        const ack = (error: Error | null, responses: unknown[]) =>
          error ? reject(error) : resolve(responses);
        Promise.resolve(publisher.serverSideEmit([...args, ack])).catch(reject);
      });
    return this.request(stamp, emit, (response) => response);
  }

  /** Fetches sockets. The excepted rooms must end with the stamp. */
  fetchSockets(opts: Options): Promise<LegacyResult> {
    const fetch = (publisher: any) => publisher.fetchSockets(opts);
    return this.request(findStamp([...opts.except])!, fetch, (socket) => socket.id, opts);
  }

  /** Runs a request. After a timeout, responses and counts come from the official adapter's request record, because its errors lack them. */
  private async request(
    stamp: string,
    send: (publisher: any) => Promise<any[]>,
    textOf: (response: any) => unknown,
    opts?: Options,
  ): Promise<LegacyResult> {
    const { responder } = this;
    const result: LegacyResult = { responses: [], deferred: [], asked: 0, missing: 0 };
    let record: any;
    const publisher = this.publisherFor(stamp, (id) => {
      record = responder.customRequests?.get(id) ?? responder.requests?.get(id);
      result.asked = missingOf(record);
    });
    let responses: any[];
    try {
      responses = await this.host.withTimeout(send(publisher), opts);
    } catch (error: any) {
      responses = record?.sockets ?? record?.responses ?? [];
      Object.assign(result, { error, missing: missingOf(record) });
    }
    for (const response of responses) {
      const text = textOf(response);
      if (typeof text === "string" && text.startsWith(PUBLISHER_PREFIX)) {
        result.deferred.push(text.slice(PUBLISHER_PREFIX.length));
      } else if (text !== MARK) {
        result.responses.push(response);
      }
    }
    return result;
  }

  /** The publisher for one server event or request. It adds the stamp beside the data, and reports the request id when the request is sent. */
  private publisherFor(stamp: string, onSend?: (requestId: string) => void): any {
    const { publisher, responder } = this.roles;
    if (responder.redisListeners) {
      const publish = (channel: string, json: string) => {
        onSend?.(JSON.parse(json).requestId);
        publisher.pubClient.publish(channel, `{"${MARK}":${JSON.stringify(stamp)},${json.slice(1)}`);
      };
      return derive(publisher, { pubClient: { publish } });
    }
    const send = publishMethod(responder);
    return derive(publisher, {
      [send]: (message: any) => {
        onSend?.(message.data.requestId);
        return publisher[send]({ ...message, data: { ...message.data, [MARK]: stamp } });
      },
    });
  }
}

/** The number of servers that have not responded to a request. Each family of official adapters has its own record format. */
function missingOf(record: any): number {
  if (!record) {
    return 0;
  }
  if (record.missingUids) {
    return record.missingUids.size;
  }
  return record.numSub === undefined
    ? record.expected - record.current
    : record.numSub - (record.msgCount ?? record.responses.length);
}
