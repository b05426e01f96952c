// Hooks the send and receive methods of an official adapter. Outgoing messages are marked, and each incoming one goes to exactly one role.

import { promisify } from "node:util";
import { findStamp } from "./cutover";
import { type Host, type LegacyRoles, MARK, type Options, derive, publishMethod } from "./legacy-roles";

/** Types of messages in all official adapters but the classic one for Redis. */
const BROADCAST = 3;
const FETCH_SOCKETS = 7;
const SERVER_SIDE_EMIT = 9;
/** Types of requests in the classic adapter for Redis. */
const REDIS_FETCH_SOCKETS = 5;
const REDIS_SERVER_SIDE_EMIT = 6;

/** All official adapters but the classic one for Redis send the same messages, and have different names for their methods. */
export function joinOthers(roles: LegacyRoles, isClosing: () => boolean): void {
  const { member, ghost, ear, host } = roles;
  const send = publishMethod(member);
  const hear = member.onMessage ? "onMessage" : "onEvent";
  const take = member[hear];
  Object.assign(ghost, {
    [send]: (message: any) => {
      const data = { [MARK]: 1, ...message.data };
      return roles.pass(host.sizeOf(data), () => member[send]({ ...message, data }));
    },
    doPublishResponse: (server: string, response: any) => member.doPublishResponse(server, response),
    scheduleHeartbeat: () => member.scheduleHeartbeat(),
  });
  roles.unmarkedGhost[send] = (message: any) => roles.pass(host.sizeOf(message.data), () => member[send](message));
  member[hear] = (event: any, offset?: string) => {
    // The adapter for MongoDB gets the message inside an event.
    const { type, data, nsp } = event.fullDocument ?? event;
    const part = type === BROADCAST && data.requestId === undefined ? ear : member;
    if (!data?.[MARK]) {
      return take.call(part, event, offset);
    }
    // Some adapters also hear other namespaces, or go on hearing after they have closed. Each copy must be routed once.
    const stamp = nsp === host.nsp.name && !isClosing() && stampOf(data);
    if (!stamp) {
      return take.call(ghost, event, offset);
    }
    const isEvent = type === SERVER_SIDE_EMIT;
    const idle = isEvent || type === FETCH_SOCKETS ? roles.namedGhost : ghost;
    host.route(stamp, (counts) => take.call(counts && (!isEvent || listensTo(host, data.packet)) ? part : idle, event, offset));
  };
}

/** The classic adapter for Redis. */
export function joinRedis(roles: LegacyRoles): void {
  const { member, ghost, ear, host } = roles;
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
      return (isFromGhost && !heardStamp) || heard[0] === roles.unmarkedGhost.uid ? [] : heard;
    },
  };
  ear.apply = (opts: Options) => {
    const packet = roles.heard;
    return heardStamp ? host.route(heardStamp, (counts) => counts && host.deliver(packet, opts)) : host.deliver(packet, opts);
  };
  const isRedisV4 = typeof pubClient.pSubscribe === "function";
  // Before version 4, the client of Redis returns no promise.
  const send = (isRedisV4 ? pubClient.publish : promisify(pubClient.publish)).bind(pubClient);
  const publish = (channel: string, message: string | Buffer) => {
    // The official adapter leaves an error unhandled, which would end the process.
    roles.pass(message.length, () => send(channel, message)).catch(() => {});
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
    const idle = isEvent || request.type === REDIS_FETCH_SOCKETS ? roles.namedGhost : ghost;
    host.route(stamp, (counts) => onrequest.call(counts && (!isEvent || listensTo(host, request.data)) ? safe : idle, channel, message));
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
function listensTo(host: Host, [event]: unknown[]): boolean {
  return host.nsp.listenerCount(event) > 0;
}

/** The stamp in the data of a marked message. Servers of 0.2.0 send none. */
function stampOf(data: any): string | undefined {
  return typeof data[MARK] === "string" ? data[MARK] : findStamp(data.opts?.except);
}
