// Follows the running handlers of a Socket.IO server, so that a graceful shutdown and the release of a key can wait for them.
//
// A handler is running while the promise that its listener has returned is pending, and for a few seconds while a middleware has not called `next`, or
// its client waits for an acknowledgement. The outcome of a promise is never consumed: a rejection stays unhandled if the application leaves it so.

import { AsyncResource } from "node:async_hooks";
import { types } from "node:util";
import type { Listeners, Namespace, Socket, SocketPacket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { type Caller, currentCaller, keyScopes } from "../keys/key-scope";
import { warn } from "../log";
import { Scope, Work } from "../scope";
import { nextTick, performance } from "../timers";

/** An older handler is taken to last as long as its process, in milliseconds. */
const HANDLER_MS = 600_000;
/** An older acknowledgement, or `next` of a middleware, is taken never to be called, in milliseconds. */
const CALLBACK_MS = 5000;
/** The most handlers that are followed. At the limit, the oldest half is forgotten. */
const MAX_HANDLERS = 65_536;
/** How often expired entries are removed while handlers begin, in milliseconds. */
const SWEEP_MS = 10_000;
/** The reasons of a disconnect that the client or the application has chosen. A release does not hold their handlers back. */
const CHOSEN: unknown[] = ["client namespace disconnect", "server namespace disconnect"];

type Listener = (...args: unknown[]) => unknown;

/** The methods with which a handler can wait for its client. */
interface Questions {
  emitWithAck(...args: unknown[]): Promise<unknown>;
  on(event: unknown, listener: Listener): unknown;
}

/** The connection handlers that are being called for a socket, and what follows them. */
const connecting = new WeakMap<Socket, { ends: Promise<void>[]; done: () => void }>();
const byServer = new WeakMap<object, Handlers>();

export function handlersOf(io: object): Handlers {
  const handlers = byServer.get(io) ?? new Handlers();
  byServer.set(io, handlers);
  return handlers;
}

/** Calls `done` when the connection handlers of a socket have ended. Call it before they begin. */
export function afterConnectionHandlers(socket: Socket, done: () => void): void {
  connecting.set(socket, { ends: [], done });
}

/** Follows the connection handlers of a namespace, and the event and disconnect handlers of its sockets. */
export function followHandlers(nsp: Namespace): void {
  wrap(
    nsp,
    "run",
    (run) => (socket, done) =>
      run(socket, nsp._fns?.length ? handlersOf(nsp.server).followCallback(done, socket) : done),
  );
  wrap(nsp, "emitReserved", (emit) => (event, socket) => {
    if (event === "connect") {
      // Shared functions, because closures for each socket would cost memory. They call the prototype's, and so must not replace a patch.
      const ofKey = keyScopes.has(socket.conn) && { emitWithAck, on };
      for (const [name, method] of Object.entries({ onevent, run, emitReserved, ...ofKey })) {
        if (name in socket && !Object.hasOwn(socket, name)) Object.assign(socket, { [name]: method });
      }
    }
    const result = handlersOf(nsp.server).during(nsp, event, socket, () => emit(event, socket));
    const waiter = event === "connection" && connecting.get(socket);
    if (waiter) {
      connecting.delete(socket);
      if (waiter.ends.length === 0) waiter.done();
      else void Promise.all(waiter.ends).then(waiter.done);
    }
    return result;
  });
}

/** Calls the listeners of `onAny`. */
function onevent(this: Socket, packet: SocketPacket): void {
  const { onevent } = Object.getPrototypeOf(this) as Socket;
  const restore = this._anyListeners?.length
    ? handlersOf(this.nsp.server).observe(this, "_anyListeners", this)
    : undefined;
  try {
    onevent.call(this, packet);
  } finally {
    restore?.();
  }
}

/** The middlewares of an event. Socket.IO calls its listeners in the tick that `done` schedules, and through no method of the socket. */
function run(this: Socket, packet: unknown[], done: (error?: Error) => void): void {
  const handlers = handlersOf(this.nsp.server);
  const dispatch = (error?: Error): void => {
    let restore = (): void => {};
    nextTick(() => {
      restore = handlers.observe(this._events, packet[0] as string, this);
      const isHandled = !error && this.connected && this._events?.[packet[0] as string];
      if (isHandled && typeof packet.at(-1) === "function") {
        packet.push(handlers.followCallback(packet.pop() as Listener, this));
      }
    });
    done(error);
    nextTick(() => restore());
  };
  (Object.getPrototypeOf(this) as Required<Socket>).run.call(
    this,
    packet,
    this.fns?.length ? handlers.followCallback(dispatch, this) : dispatch,
  );
}

function emitWithAck(this: Socket, ...args: unknown[]): Promise<unknown> {
  const answer = (Object.getPrototypeOf(this) as Questions).emitWithAck.apply(this, args);
  const caller = currentCaller.getStore();
  if (!caller) {
    return answer;
  }
  caller.asked.push(this);
  // A handler counts as running only once it has returned its promise.
  if (!this.connected) nextTick(() => caller.scope.excuseAskers());
  return answer.finally(() => caller.asked.splice(caller.asked.indexOf(this), 1));
}

/** `once` calls this too. */
function on(this: Socket, event: unknown, listener: Listener): unknown {
  const caller = (event === "disconnect" || event === "disconnecting") && currentCaller.getStore();
  if (caller) caller.mayAwaitClient = true;
  return (Object.getPrototypeOf(this) as Questions).on.call(this, event, listener);
}

function emitReserved(this: Socket, event: string, ...args: unknown[]): unknown {
  const { emitReserved } = Object.getPrototypeOf(this) as Required<Socket>;
  const emit = (): unknown =>
    handlersOf(this.nsp.server).during(this, event, this, () => emitReserved.call(this, event, ...args));
  const key = keyScopes.get(this.conn);
  if (event === "disconnect" && this.acks?.size) {
    key?.onUnanswered(this, this.acks.size);
  }
  if (key?.stage !== "closing" || !event.startsWith("disconnect") || CHOSEN.includes(args[0])) {
    return emit();
  }
  // By then, the socket has left the rooms that listeners of `disconnecting` read.
  const rooms = { value: new Set(this.rooms), configurable: true };
  key.heldBack.push(
    AsyncResource.bind(() => {
      Object.defineProperty(this, "rooms", rooms);
      emit();
      Reflect.deleteProperty(this, "rooms");
    }),
  );
  return true;
}

class Handlers {
  /** Whether `io.close()` waits for them. It does only in a graceful shutdown. */
  isAwaited = false;
  /** How long a listener that returns no promise counts as running, in milliseconds. */
  hiddenMs = 0;
  private readonly scope = new Scope();
  /** The last such listener of each scope, which outlasts the earlier ones. */
  private readonly lastHidden = new WeakMap<Scope, Work>();
  private sweptAt = 0;

  /** Follows the listeners that `emit` calls. */
  during<T>(emitter: Listeners, event: string, socket: Socket, emit: () => T): T {
    const restore = this.observe(emitter._events, event, socket);
    try {
      return emit();
    } finally {
      restore();
    }
  }

  /** Follows the next call of the listeners in a property. They are back in place before the first one runs, or when the result is called. */
  observe(owner: object | undefined, event: string, socket: Socket): () => void {
    const events = owner as Listeners["_events"];
    const listeners = events?.[event];
    if (!events || !listeners) {
      return () => {};
    }
    const restore = (): void => {
      if (events[event] === observers) {
        events[event] = listeners;
      }
    };
    const call = (listener: Listener, self: unknown, args: unknown[]): unknown =>
      this.call(listener, self, args, socket);
    const observer = (listener: Listener): Listener =>
      function (this: unknown, ...args) {
        restore();
        return call(listener, this, args);
      };
    const observers = Array.isArray(listeners) ? listeners.map(observer) : observer(listeners);
    events[event] = observers;
    return restore;
  }

  followCallback<Args extends unknown[]>(
    callback: (...args: Args) => unknown,
    socket: Socket,
  ): (...args: Args) => unknown {
    const work = this.add(this.scopesOf(socket), CALLBACK_MS);
    return (...args) => {
      work.end();
      return callback(...args);
    };
  }

  /** Waits until no handler is running, but not beyond `latest` on the clock of `performance`. */
  async finish(latest: number): Promise<void> {
    const cutOff = this.isAwaited ? describeCutOff(await this.scope.finish(latest - performance.now())) : "";
    if (cutOff) {
      warn(`the graceful shutdown ${cutOff}`);
    }
  }

  /**
   * Calls and follows a handler. While its socket connects, it counts as a connection handler. Returns what stands for its result, which
   * `captureRejections` may look at.
   */
  call(handler: Listener, self: unknown, args: unknown[], socket: Socket): unknown {
    const key = keyScopes.get(socket?.conn);
    if (key?.stage !== "saved") {
      const caller = key && { scope: key, asked: [], mayAwaitClient: false };
      const apply = (): unknown => handler.apply(self, args);
      const result = caller ? currentCaller.run(caller, apply) : apply();
      return this.follow(result, types.isAsyncFunction(handler), socket, caller);
    }
    // The key's state is gone, which the handler may not expect.
    try {
      const result = handler.apply(self, args);
      return types.isPromise(result)
        ? this.follow(result.catch(key.report), true, socket)
        : this.hide([this.scope]);
    } catch (error) {
      return key.report(error);
    }
  }

  /** Only a promise that `isOwn`, as that of an async function, is sure to have no other reaction, so that a derived one can take its place. */
  private follow(result: unknown, isOwn: boolean, socket: Socket, caller?: Caller): unknown {
    if (!types.isPromise(result)) {
      if (this.hiddenMs > 0) this.hide(this.scopesOf(socket));
      return result;
    }
    const work = this.add(this.scopesOf(socket), HANDLER_MS);
    work.promise = new WeakRef(result);
    work.isPolled = !isOwn;
    caller?.scope.callers.set(work, caller);
    connecting.get(socket)?.ends.push(work.ended());
    return isOwn ? result.finally(() => work.end()) : result;
  }

  private hide(scopes: Scope[]): void {
    const own = scopes.at(-1)!;
    this.lastHidden.get(own)?.end();
    this.lastHidden.set(own, this.add(scopes, this.hiddenMs));
  }

  private scopesOf(socket: Socket): Scope[] {
    const key = keyScopes.get(socket?.conn);
    return key ? [this.scope, key] : [this.scope];
  }

  private add(scopes: Scope[], longestMs: number): Work {
    const { running } = this.scope;
    const now = performance.now();
    const isFull = running.size >= MAX_HANDLERS;
    if (isFull || now > this.sweptAt + SWEEP_MS) {
      this.sweptAt = now;
      for (const other of running) {
        if (other.hasExpired(now) || (isFull && running.size > MAX_HANDLERS / 2)) other.end();
      }
    }
    return new Work(scopes, longestMs);
  }
}

/** The end of a warning, or nothing. Only promises count, because an application may leave a client without an acknowledgement on purpose. */
export function describeCutOff(cutOff: Work[]): string {
  const count = cutOff.filter(({ promise }) => promise).length;
  return count === 0
    ? ""
    : `no longer waits for ${count} socket handlers: give a timeout to those that await their client, which has gone, or raise ROOMCAST_DRAIN_TIMEOUT`;
}
