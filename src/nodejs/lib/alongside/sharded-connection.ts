// The subscriber connection of sharded Redis. A subscription is sent only after a pending unsubscription from its channel is confirmed.
//
// Otherwise the package `redis` loses the subscription. The official adapter also subscribes in its constructor, and ignores the promises of both
// commands, so the order is enforced on the client itself.

/** An unsubscription that Redis has not confirmed. */
interface PendingUnsubscribe {
  /** Resolves when it is confirmed, and the waiting subscriptions are sent. */
  done: Promise<void>;
  /** The subscriptions that wait for it. A further unsubscription cancels them. */
  waiting: Set<() => void>;
}

const connections = new WeakMap<object, ShardedConnection>();

export class ShardedConnection {
  /** By channel. */
  private readonly unsubscribing = new Map<unknown, PendingUnsubscribe>();

  private constructor(private readonly client: any) {
    if (client.sSubscribe) {
      this.keepOrder();
    }
  }

  /** The single instance for a Redis client. */
  static of(client: object): ShardedConnection {
    const connection = connections.get(client) ?? new ShardedConnection(client);
    connections.set(client, connection);
    return connection;
  }

  /** Resolves when all subscriptions requested so far are in effect. A Redis Cluster client pings at most one node. */
  async subscribed(): Promise<void> {
    await Promise.all(Array.from(this.unsubscribing.values(), ({ done }) => done));
    await this.client.ping?.();
  }

  private keepOrder(): void {
    const { client, unsubscribing } = this;
    const [subscribe, unsubscribe] = [client.sSubscribe.bind(client), client.sUnsubscribe.bind(client)];
    client.sSubscribe = (channel: unknown, ...rest: unknown[]): Promise<void> => {
      const pending = unsubscribing.get(channel);
      if (!pending) {
        return subscribe(channel, ...rest);
      }
      let sent: Promise<void> | undefined;
      pending.waiting.add(() => (sent = (async () => subscribe(channel, ...rest))()));
      const result = pending.done.then(() => sent);
      // The client may be closed by then, which must not end the process.
      result.catch(() => {});
      return result;
    };
    client.sUnsubscribe = (channel: unknown, ...rest: unknown[]): Promise<void> => {
      if (typeof channel !== "string" || rest.length > 0) {
        return unsubscribe(channel, ...rest);
      }
      const pending = unsubscribing.get(channel);
      if (pending) {
        pending.waiting.clear();
        return pending.done;
      }
      const waiting = new Set<() => void>();
      const end = () => {
        unsubscribing.delete(channel);
        waiting.forEach((send) => send());
      };
      const result = unsubscribe(channel);
      unsubscribing.set(channel, { done: result.then(end, end), waiting });
      return result;
    };
  }
}
