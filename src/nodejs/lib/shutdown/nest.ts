// Follows the handlers of NestJS gateways, whose promises no listener of a socket returns.

import { getCallSites } from "node:util";
import type { Socket } from "../internals/types";
import { wrap } from "../internals/wrap";
import { handlersOf } from "./handlers";

type Method = (this: any, ...args: any[]) => unknown;

const NEST_FILE = /[\\/]@nestjs[\\/](platform-socket\.io|websockets)[\\/]/;
/** The methods of Nest's controller that subscribe a gateway's hooks. They take the gateway or, since version 12, a function. */
const HOOKS = { subscribeConnectionEvent: "handleConnection", subscribeDisconnectEvent: "handleDisconnect" };

const patched = new WeakSet<object>();

/** Call it while a Socket.IO server gets its adapter. If Nest does that, the stack shows which copy of it the application has loaded. */
export function followNestHandlers(): void {
  const controller = findController();
  if (!controller || patched.has(controller)) {
    return;
  }
  patched.add(controller);
  patch(controller, "subscribeMessages", function (handlers: { callback: Method }[]) {
    followIntercepted(this.contextCreator?.interceptorsConsumer);
    return handlers.map((handler) => ({ ...handler, callback: follow(handler.callback) }));
  });
  for (const [method, hook] of Object.entries(HOOKS)) {
    patch(controller, method, (target) => {
      if (typeof target === "function") {
        return follow(target);
      }
      return target?.[hook] ? { [hook]: follow(target[hook].bind(target)) } : target;
    });
  }
}

function findController(): Record<string, Method> | undefined {
  try {
    const caller = getCallSites(64, { sourceMap: false }).find(({ scriptName }) =>
      NEST_FILE.test(scriptName),
    );
    // Bundlers do not follow this.
    const load = caller && process.getBuiltinModule("node:module").createRequire(caller.scriptName);
    return load?.("@nestjs/websockets/web-sockets-controller.js").WebSocketsController.prototype;
  } catch {
    // In another runtime, or with another layout of Nest, `handlerMs` remains.
    return undefined;
  }
}

/** Makes a method, if it exists, get its first argument through `replace`. */
function patch(prototype: Record<string, Method>, name: string, replace: Method): void {
  const method = prototype[name];
  if (method) {
    prototype[name] = function (first, ...rest) {
      return method.call(this, replace.call(this, first), ...rest);
    };
  }
}

/** Behind an interceptor, a message's callback only returns an observable, which calls the handler later. */
function followIntercepted(consumer: { intercept: Method } | undefined): void {
  if (consumer && !patched.has(consumer)) {
    patched.add(consumer);
    wrap(consumer, "intercept", (intercept) => (interceptors, args, instance, callback, next, ...rest) => {
      const handler = interceptors?.length ? () => follow(next)(args[0]) : next;
      return intercept(interceptors, args, instance, callback, handler, ...rest);
    });
  }
}

/** The handler's first argument is its client, which may belong to another WebSocket library. */
function follow(handler: Method): Method {
  return function (...args) {
    const socket: Socket | undefined = args[0]?.nsp?.server && args[0];
    return socket
      ? handlersOf(socket.nsp.server).call(handler, this, args, socket)
      : handler.apply(this, args);
  };
}
