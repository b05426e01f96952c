// Follows the running handlers of a Socket.IO server, so that a graceful shutdown and the release of a key can wait for them.
//
// A handler is running while the promise that its listener has returned is pending, and for a few seconds while a middleware has not called `next`, or
// its client waits for an acknowledgement. The outcome of a promise is never consumed: a rejection stays unhandled if the application leaves it so.

import { inspect, types } from "node:util";
import type { Listeners, Namespace, Socket, SocketPacket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { warn } from "../log";
import { nextTick, performance, sleep } from "../timers";

/** An older handler is taken to last as long as its process, in milliseconds. */
const HANDLER_MS = 600_000;
/** An older acknowledgement, or `next` of a middleware, is taken never to be called, in milliseconds. */
const CALLBACK_MS = 5000;
/** The most handlers that are followed. At the limit, the oldest half is forgotten. */
const MAX_HANDLERS = 65_536;
/** How often expired entries are removed while handlers begin, in milliseconds. */
const SWEEP_MS = 10_000;
/** How often a shutdown looks at the handlers, in milliseconds. */
const POLL_MS = 10;

interface Running {
  /** When it stops counting, on the clock of `performance`. */
  endsAt: number;
  /** The key of its client. */
  key: string | undefined;
  /** It may have settled. The reference is weak, so that the result is not retained, and a promise that can never settle is forgotten. */
  promise: WeakRef<Promise<unknown>> | undefined;
}

type Listener = (...args: unknown[]) => unknown;

/** The key of each session that has one. */
export const sessionKeys = new WeakMap<object, string>();
/** The promises of the connection handlers that are being called for a socket, and what follows them. */
const connecting = new WeakMap<Socket, { ends: Promise<unknown>[]; done: () => void }>();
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
      for (const [name, method] of Object.entries({ onevent, run, emitReserved })) {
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

function emitReserved(this: Socket, event: string, ...args: unknown[]): unknown {
  const { emitReserved } = Object.getPrototypeOf(this) as Required<Socket>;
  return handlersOf(this.nsp.server).during(this, event, this, () => emitReserved.call(this, event, ...args));
}

class Handlers {
  /** Whether `io.close()` waits for them. It does only in a graceful shutdown. */
  isAwaited = false;
  /** How long a listener that returns no promise counts as running, in milliseconds. */
  hiddenMs = 0;
  private readonly running = new Set<Running>();
  private sweptAt = 0;
  private lastHiddenAt = -Infinity;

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
    const follow = (listener: Listener, result: unknown): unknown => this.follow(listener, result, socket);
    const observer = (listener: Listener): Listener =>
      function (this: unknown, ...args) {
        restore();
        return follow(listener, listener.apply(this, args));
      };
    const observers = Array.isArray(listeners) ? listeners.map(observer) : observer(listeners);
    events[event] = observers;
    return restore;
  }

  followCallback<Args extends unknown[]>(
    callback: (...args: Args) => unknown,
    socket: Socket,
  ): (...args: Args) => unknown {
    const running = this.add(undefined, CALLBACK_MS, socket);
    return (...args) => {
      this.running.delete(running);
      return callback(...args);
    };
  }

  /** Waits until no handler is running, but not beyond `latest` on the clock of `performance`. */
  async finish(latest: number): Promise<void> {
    if (this.isAwaited) {
      await this.awaitHandlers(undefined, () => this.lastHiddenAt, latest);
    }
  }

  /** Like `finish`, for the handlers of one key's clients, the last of which has ended at `endedAt`. */
  finishKey(key: string, endedAt: number, latest: number): Promise<void> {
    return this.awaitHandlers(key, () => endedAt, latest);
  }

  private async awaitHandlers(
    key: string | undefined,
    hiddenAt: () => number,
    latest: number,
  ): Promise<void> {
    while (this.list(key).length > 0 || performance.now() < hiddenAt() + this.hiddenMs) {
      if (performance.now() >= latest) {
        // An application may leave a client without an acknowledgement on purpose.
        const cutOff = this.list(key).filter(({ promise }) => promise).length;
        if (cutOff > 0) {
          const waiter = key === undefined ? "the graceful shutdown" : "the release of a key";
          warn(
            `${waiter} no longer waits for ${cutOff} socket handlers: give a timeout to those that await their client, which has gone, or raise ROOMCAST_DRAIN_TIMEOUT`,
          );
        }
        return;
      }
      await sleep(POLL_MS);
    }
  }

  /** Returns what stands for the listener's result, which `captureRejections` may look at. */
  private follow(listener: Listener, result: unknown, socket: Socket): unknown {
    if (!types.isPromise(result)) {
      this.lastHiddenAt = performance.now();
      return result;
    }
    const running = this.add(result, HANDLER_MS, socket);
    const ends = connecting.get(socket)?.ends;
    // Only the promise of an async function is sure to have no other reaction, so that the derived one can take its place.
    if (!types.isAsyncFunction(listener)) {
      ends?.push(pollUntilSettled(result));
      return result;
    }
    const end = ends && Promise.withResolvers<void>();
    if (end) ends.push(end.promise);
    return result.finally(() => {
      this.running.delete(running);
      end?.resolve();
    });
  }

  private add(promise: Promise<unknown> | undefined, longestMs: number, socket: Socket): Running {
    const now = performance.now();
    const isFull = this.running.size >= MAX_HANDLERS;
    if (isFull || now > this.sweptAt + SWEEP_MS) {
      this.sweptAt = now;
      for (const other of this.running) {
        const isCollected = other.promise && !other.promise.deref();
        if (other.endsAt <= now || isCollected || (isFull && this.running.size > MAX_HANDLERS / 2)) {
          this.running.delete(other);
        }
      }
    }
    const running = {
      endsAt: now + longestMs,
      key: sessionKeys.get(socket?.conn),
      promise: promise && new WeakRef(promise),
    };
    this.running.add(running);
    return running;
  }

  /** The running handlers of a key's clients, or of all. */
  private list(key: string | undefined): Running[] {
    const now = performance.now();
    const selected = [...this.running].filter((running) => key === undefined || running.key === key);
    return selected.filter((running) => {
      const hasEnded = running.endsAt <= now || (running.promise && !isPending(running.promise.deref()));
      return !hasEnded || !this.running.delete(running);
    });
  }
}

/** Gives up after a few seconds, as the engine does with a connection handler. */
async function pollUntilSettled(promise: Promise<unknown>): Promise<void> {
  const began = performance.now();
  while (isPending(promise) && performance.now() < began + CALLBACK_MS) {
    // The pause grows, because thousands of clients may be waiting.
    await sleep(1 + (performance.now() - began) / 8, { ref: false });
  }
}

/** Unlike `then`, this does not mark a rejection as handled. */
function isPending(promise: Promise<unknown> | undefined): boolean {
  return /^[^{]*\{\s*<pending>/.test(inspect(promise, { depth: 0, colors: false, maxStringLength: 0 }));
}
