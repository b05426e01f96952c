// Hooks the send and receive methods of an official adapter. Outgoing messages are marked, and each incoming one goes to exactly one role.

import { findStamp } from "./cutover";
import { type Host, type LegacyRoles, MARK, type Options, derive, publishMethod } from "./legacy-roles";

/** Message types of all official adapters except the classic Redis adapter. */
const BROADCAST = 3;
const FETCH_SOCKETS = 7;
const SERVER_SIDE_EMIT = 9;
/** Request types of the classic Redis adapter. */
const REDIS_FETCH_SOCKETS = 5;
const REDIS_SERVER_SIDE_EMIT = 6;

/** Hooks any official adapter except the classic Redis adapter. They all send the same messages, but their method names differ. */
export function hookClusterAdapter(roles: LegacyRoles, isClosing: () => boolean): void {
  const { responder, publisher, subscriber, host } = roles;
  const send = publishMethod(responder);
  const receiveMethod = responder.onMessage ? "onMessage" : "onEvent";
  const receive = responder[receiveMethod];
  Object.assign(publisher, {
    [send]: (message: any) => {
      const data = { [MARK]: 1, ...message.data };
      return roles.sendBounded(host.sizeOf(data), () => responder[send]({ ...message, data }));
    },
    doPublishResponse: (server: string, response: any) => responder.doPublishResponse(server, response),
    scheduleHeartbeat: () => responder.scheduleHeartbeat(),
  });
  roles.unmarkedPublisher[send] = (message: any) =>
    roles.sendBounded(host.sizeOf(message.data), () => responder[send](message));
  responder[receiveMethod] = (event: any, offset?: string) => {
    // The MongoDB adapter receives the message inside an event.
    const { type, data, nsp } = event.fullDocument ?? event;
    const role = type === BROADCAST && data.requestId === undefined ? subscriber : responder;
    if (!data?.[MARK]) {
      return receive.call(role, event, offset);
    }
    // Some adapters also receive other namespaces, or keep receiving after they have closed. Each copy must be routed once.
    const stamp = nsp === host.nsp.name && !isClosing() && stampOf(data);
    if (!stamp) {
      return receive.call(publisher, event, offset);
    }
    const isEvent = type === SERVER_SIDE_EMIT;
    const idle = isEvent || type === FETCH_SOCKETS ? roles.namedPublisher : publisher;
    host.route(stamp, (isChosen) =>
      receive.call(isChosen && (!isEvent || listensTo(host, data.packet)) ? role : idle, event, offset),
    );
  };
}

/** Hooks the classic Redis adapter. */
export function hookRedisAdapter(roles: LegacyRoles): void {
  const { responder, publisher, subscriber, host } = roles;
  const {
    onmessage,
    onrequest,
    pubClient,
    subClient,
    redisListeners,
    parser,
    responseChannel,
    specificResponseChannel,
  } = responder;
  const isMarked = (server: unknown) => String(server).startsWith(MARK);
  const decode = (message: Buffer) => {
    try {
      return (message[0] === 0x7b ? JSON.parse(message.toString()) : parser.decode(message)) ?? [];
    } catch (error) {
      host.fail(error);
      return [];
    }
  };
  let receivedStamp: string | undefined;
  subscriber.parser = {
    decode: (message: Buffer) => {
      const decoded = decode(message);
      const isFromPublisher = isMarked(decoded[0]);
      receivedStamp = isFromPublisher ? findStamp(decoded[2]?.except) : undefined;
      return (isFromPublisher && !receivedStamp) || decoded[0] === roles.unmarkedPublisher.uid ? [] : decoded;
    },
  };
  subscriber.apply = (opts: Options) => {
    const packet = roles.received;
    return receivedStamp
      ? host.route(receivedStamp, (isChosen) => isChosen && host.deliver(packet, opts))
      : host.deliver(packet, opts);
  };
  const isRedisV4 = typeof pubClient.pSubscribe === "function";
  // Before version 4, the Redis client returns no promise. ioredis returns one beside the callback, for which `promisify` warns at every call.
  const send = (channel: string, message: string | Buffer): Promise<unknown> =>
    isRedisV4
      ? pubClient.publish(channel, message)
      : new Promise((resolve, reject) =>
          pubClient.publish(channel, message, (error: unknown, count: number) =>
            error ? reject(error) : resolve(count),
          ),
        );
  const publish = (channel: string, message: string | Buffer) => {
    // The official adapter leaves an error unhandled, which would end the process.
    roles.sendBounded(message.length, () => send(channel, message)).catch(() => {});
  };
  const safe = derive(responder, { pubClient: { publish } });
  publisher.pubClient = safe.pubClient;
  responder.onmessage = (...args: unknown[]) => onmessage.apply(subscriber, args);
  responder.onrequest = (channel: Buffer | string, message: Buffer) => {
    const request = String(channel).startsWith(responder.requestChannel) ? decode(message) : {};
    if (!isMarked(request.uid)) {
      return onrequest.call(safe, channel, message);
    }
    const stamp = stampOf(request);
    if (!stamp) {
      return onrequest.call(publisher, channel, message);
    }
    const isEvent = request.type === REDIS_SERVER_SIDE_EMIT;
    const idle = isEvent || request.type === REDIS_FETCH_SOCKETS ? roles.namedPublisher : publisher;
    host.route(stamp, (isChosen) =>
      onrequest.call(isChosen && (!isEvent || listensTo(host, request.data)) ? safe : idle, channel, message),
    );
  };
  // The id is also part of the name of this server's private response channel.
  responder.uid = MARK + responder.uid;
  responder.specificResponseChannel = `${responseChannel}${responder.uid}#`;
  if (isRedisV4) {
    const listener = redisListeners.get("sub");
    void subClient.unsubscribe(specificResponseChannel, listener, true);
    void subClient.subscribe(responder.specificResponseChannel, listener, true);
    return;
  }
  void subClient.unsubscribe(specificResponseChannel);
  void subClient.subscribe(responder.specificResponseChannel);
  // With these clients, the adapter has bound its methods before they were replaced.
  for (const [event, method] of [
    ["pmessageBuffer", "onmessage"],
    ["messageBuffer", "onrequest"],
  ]) {
    subClient.off(event, redisListeners.get(event));
    redisListeners.set(event, responder[method]);
    subClient.on(event, responder[method]);
  }
}

/** Whether a server event has a local listener. As on roomcast, the sender does not wait for a server without one. */
function listensTo(host: Host, [event]: unknown[]): boolean {
  return host.nsp.listenerCount(event) > 0;
}

/** The stamp in the data of a marked message, if it has one. */
function stampOf(data: any): string | undefined {
  return typeof data[MARK] === "string" ? data[MARK] : findStamp(data.opts?.except);
}
