import type { Adapter } from "socket.io-adapter";
import * as implementation from "./adapter";
import { AlongsideAdapter } from "./alongside/index";
import { closeInOrder } from "./shutdown/closing";
import { followNestHandlers } from "./shutdown/nest";
import type { FlushOptions } from "./flush";
import { checkFeature, checkInternals } from "./internals/check";
import { warn } from "./log";
import { Node } from "./node";
import type { NodeOptions } from "./options";
import { warnOfOverrides } from "./subclasses";

export { closeInSlices, countSockets, rejoin, type RejoinOptions, type RejoinReason, type Selection, type Slices } from "./clients";
export { Emitter, type BroadcastOperator, type DefaultEventsMap, type LostMessages } from "./emitter";
export type { FlushError, FlushOptions } from "./flush";
export { type InformOptions, informPresence } from "./presence/index";
export { type KeyClaimOptions, type KeyOptions, type KeyRoutingOptions, type Keys, type ReleaseReason, serveByKey } from "./keys/index";
export type { Logger } from "./log";
export { Node };
export type { Member } from "./node";
export type { NodeOptions, RoomcastOptions } from "./options";
export type { SeedFunction } from "./seeds";
export { exemptFromRebalancing } from "./rebalancing";
export { closeOnSignal, type ShutdownOptions } from "./shutdown/signals";
export type { Present, PresenceChange, PresenceKey, PresentClient } from "./presence/index";
export { type NamespaceOrServer, type PresenceCount, type PresenceList, type PresenceOptions, watchPresence, watchPresenceCount } from "./presence/index";

// Node.js gives a CommonJS module itself as the default. Bundlers and TypeScript read this property instead.
Object.defineProperty(exports, "default", { value: exports });

/** The adapter of a namespace, as programs see it: its class has parts that are for this package only. */
export interface RoomcastAdapter extends Adapter {
  /** How long `fetchSockets()` and `serverSideEmit()` wait for other servers, in milliseconds. */
  requestsTimeout: number;
  /** What waits for other servers, by the two names that the official adapters have for it. */
  readonly requests: ReadonlyMap<number, unknown>;
  readonly ackRequests: ReadonlyMap<number, unknown>;
  /** The rooms of all servers, as the adapter for Redis has it. */
  allRooms(): Promise<Set<string>>;
  close(): Promise<void>;
}

/** What Socket.IO takes as `adapter`. */
export interface AdapterConstructor {
  new (nsp: any): RoomcastAdapter;
  /** As the types of Socket.IO have it. With `any`, they also fit where Socket.IO has a copy of `socket.io-adapter` of its own. */
  (nsp: any): any;
}

/**
 * Makes the adapter for a Socket.IO server, and joins the cluster. What can fail at the start is thrown here.
 *
 * @example
 * const io = new Server({
 *   adapter: createAdapter({ listen: "0.0.0.0:7946", seeds: ["chat:7946"], secret: process.env.ROOMCAST_SECRET }),
 * });
 *
 * @param options - the settings of the server, or a server that you have made
 * @returns the adapter, for one Socket.IO server or for several in this process
 */
export function createAdapter(options: NodeOptions | Node = {}): AdapterConstructor {
  if (new.target) {
    throw new TypeError("the adapter of Socket.IO is what createAdapter returns: write `adapter: createAdapter()`, with the parentheses");
  }
  const isOwn = !(options instanceof Node);
  if (!isOwn && arguments.length > 1) {
    warn("createAdapter ignores options beside a node: give them to `new Node({ ... })`");
  }
  const node = isOwn ? new Node(options) : options;
  // Called with `new`, so it is no arrow function.
  return function (nsp: any, Adapter = implementation.RoomcastAdapter): RoomcastAdapter {
    warnOfOverrides(new.target);
    if (nsp.name === "/") {
      prepare(nsp.server, node);
    }
    checkInternals(nsp, node);
    return new Adapter(nsp, node, isOwn);
  } as AdapterConstructor;
}

/**
 * Makes an adapter for a server that moves from another cluster to roomcast: it is a member of both, so servers can be replaced one by one.
 *
 * @example
 * // `redisAdapter` is `createAdapter` of the Redis adapter.
 * const io = new Server({ adapter: alongside(createAdapter(), redisAdapter(pubClient, subClient)) });
 *
 * @param adapter - what `createAdapter` of roomcast returns
 * @param old - what `createAdapter` of an official adapter returns: that for Redis, Redis streams, Postgres, MongoDB or `node:cluster`
 */
export function alongside(adapter: AdapterConstructor, old: (nsp: any) => any): AdapterConstructor {
  const usage = "write `alongside(createAdapter(), redisAdapter(pubClient, subClient))`, with createAdapter of roomcast first";
  if (typeof adapter !== "function" || typeof old !== "function" || (adapter as unknown) === createAdapter) {
    throw new TypeError(`alongside takes two adapters: ${usage}`);
  }
  return function (nsp: any): RoomcastAdapter {
    warnOfOverrides(new.target);
    const both = (adapter as any)(nsp, AlongsideAdapter);
    if (!(both instanceof AlongsideAdapter)) {
      throw new TypeError(`the first adapter of alongside is not that of roomcast: ${usage}`);
    }
    checkFeature(nsp.server, "alongside");
    try {
      both.join(old);
    } catch (cause: any) {
      throw new TypeError(`the second adapter of alongside did not start (${cause.message}): ${usage}`, { cause });
    }
    return both;
  } as AdapterConstructor;
}

/**
 * Waits until the broadcasts and commands that this server has emitted so far, in any namespace, no longer depend on it. Call it between an emit and
 * the acknowledgement to the message's author. With `keepMissed`, no crash of a single server or host can then leave a client with a complete
 * replay but without the message. It takes one round trip, which concurrent calls share.
 *
 * @example
 * socket.on("say", async (text, acknowledge) => {
 *   io.to("lobby").emit("said", text);
 *   await flush(io).then(acknowledge, console.warn);
 * });
 *
 * @param io - a Socket.IO server, or one of its namespaces
 * @throws a `FlushError` at the timeout, if a message was dropped since the last flush, or if this server is fenced
 */
export async function flush(io: { adapter: any }, options?: FlushOptions): Promise<void> {
  const server = io as any;
  const adapter = typeof server?.of === "function" ? server.of("/").adapter : server?.adapter;
  if (adapter instanceof implementation.RoomcastAdapter) {
    return adapter.node.flush(options);
  }
  // A server that is alone may have another adapter.
  if (typeof adapter?.serverCount !== "function" || (await adapter.serverCount()) > 1) {
    throw new TypeError("expected a Socket.IO server that has `adapter: createAdapter()`: write `await flush(io)`");
  }
}

/** Adds what older versions of Socket.IO lack. Throws, or warns, if that is not possible. */
function prepare(io: any, node: Node): void {
  if (!io.attachApp) {
    throw new Error(`roomcast needs socket.io 4.4 or newer: ${updateAdvice(io)}`);
  }
  closeInOrder(io, node);
  followNestHandlers();
  // Until version 4.6, `opts` comes after the adapter.
  process.nextTick(() => {
    if (!io.serverSideEmitWithAck && io.opts?.connectionStateRecovery) {
      warn("connectionStateRecovery has no effect, because it needs socket.io 4.6 or newer");
    }
  });
}

/** Says how to update the Socket.IO of this server. Installing a newer one does not replace the copy that a framework depends on. */
function updateAdvice(io: object): string {
  for (const [file, loaded] of Object.entries(require.cache ?? {})) {
    const folder = /^(.*[\\/]socket\.io)[\\/](?:lib|dist)[\\/]index\.js$/.exec(file)?.[1];
    // In version 2, the module is the class.
    const Server = folder && (loaded?.exports.Server ?? loaded?.exports);
    if (typeof Server === "function" && io instanceof Server) {
      // ES modules are not in the cache. Then only the path of the copy can show the framework.
      const parent = Object.values(require.cache).find((other) => other?.children?.includes(loaded!));
      const paths = `${parent?.filename} ${file}`.replaceAll("\\", "/");
      const packages = Array.from(paths.matchAll(/node_modules\/((?:@[^/]+\/)?[^./][^/]*)/g), ([, name]) => name);
      const framework = packages.filter((name) => name !== "socket.io").at(-1);
      if (framework) {
        return `update ${framework}, which uses the older copy in ${folder}`;
      }
    }
  }
  return "run `npm install socket.io@4`";
}
