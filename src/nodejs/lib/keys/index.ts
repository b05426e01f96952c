// `serveByKey`: checks its arguments, and joins the parts. The engine decides which process holds a key, `router.ts` takes requests there, and
// `holder.ts` follows them until the key's release.

import type { IncomingMessage } from "node:http";
import { RoomcastAdapter } from "../adapter";
import type { Server } from "../internals/types";
import { onBound } from "../listening";
import { KeyHolder, type OnRelease, type ReleaseReason } from "./holder";
import { isKey } from "./lookup";
import { KeyRouter } from "./router";
import { closeAsLastResort } from "../shutdown/last-resort";
import { closeOnSignal } from "../shutdown/signals";

export type { ReleaseReason };

interface CommonKeyOptions {
  /**
   * How long a key stays without a client, a request or a claim, in milliseconds. One that has only ever been claimed stays for 25 hours.
   * @default 60000
   */
  idleMs?: number | undefined;
  /**
   * Whether this process slowly releases keys with clients while it has clearly more than others, as after a rolling restart. The reason is
   * `rebalance`, and the clients reconnect.
   * @default false
   */
  rebalance?: boolean | undefined;
}

/** The options of `serveByKey` for clients and requests. */
export interface KeyRoutingOptions extends CommonKeyOptions {
  /**
   * The key of an HTTP request or a Socket.IO handshake, of up to 256 bytes. Without one, any process serves the request. It runs before all listeners
   * and middleware, so it reads only the URL and the headers. The holder of a forwarded request calls it again.
   *
   * It may return a promise, as for an alias in a database. If it throws or rejects, the response has status 400. If it takes 20 s, or 10,000
   * requests wait for it already, the status is 503.
   */
  keyOf(
    request: IncomingMessage & { url: string },
  ): string | null | undefined | PromiseLike<string | null | undefined>;
  /**
   * Awaited when the key's clients, requests and handlers have ended, and before another process can take the key. Save its state, unless the reason
   * is `conflict`, and drop it. The disconnect handlers of the clients that the release has closed run afterwards. At most 64 calls run at a time.
   * If this fails for an idle key, the key stays.
   */
  onRelease(key: string, reason: ReleaseReason): unknown;
}

/** The options of `serveByKey` for a process that only claims keys. */
export interface KeyClaimOptions extends CommonKeyOptions {
  keyOf?: undefined;
  /** Awaited before another process can take the key. At most 64 calls run at a time. */
  onRelease?: ((key: string, reason: ReleaseReason) => unknown) | undefined;
}

export type KeyOptions = KeyRoutingOptions | KeyClaimOptions;

/** The result of `serveByKey`. */
export interface Keys {
  /**
   * Whether this process holds the key. It takes a free one, and renews the idle time of its own, which is 25 hours if the key has only ever been
   * claimed. If an outage leaves the claim undecided for 20 s, it warns and resolves with `false`. It rejects only for an invalid key.
   */
  claim(key: string): Promise<boolean>;
  /**
   * Whether this process holds the key, also during its release, but not in a conflict or just after a long pause. It takes no key, and
   * renews none. Check it where you load a key's state, so that a request fails if `keyOf` has missed its key. Throws if the key is invalid.
   */
  holds(key: string): boolean;
  /**
   * Takes a key that this process has just made up, such as a random id. It asks no other server, so one that is cut off from this server can take the
   * key too; `claim` prevents that. Throws if the key is invalid or known to be held elsewhere, or if this process cannot hold it.
   */
  adopt(key: string): void;
}

const FUNCTION = { expected: "a function", isValid: (value: unknown) => typeof value === "function" };
const OPTIONS = new Map([
  ["keyOf", FUNCTION],
  ["onRelease", FUNCTION],
  ["idleMs", { expected: "a positive number", isValid: (value) => typeof value === "number" && value > 0 }],
  ["rebalance", { expected: "true or false", isValid: (value) => typeof value === "boolean" }],
]);

/**
 * Gives each key, such as the id of a game or a document, to one process of the cluster, and sends all of its clients and HTTP requests there. That
 * process can keep the key's state in memory. Call it once in each process, before the server listens.
 *
 * @example
 * serveByKey(io, {
 *   keyOf: (request) => new URL(`http://x${request.url}`).searchParams.get("doc"),
 *   async onRelease(key, reason) {
 *     if (reason !== "conflict") await save(key);
 *     documents.delete(key);
 *   },
 * });
 */
export function serveByKey(io: { of(name: string): { adapter: any } }, options: KeyOptions = {}): Keys {
  const adapter: unknown = typeof io?.of === "function" && io.of("/").adapter;
  if (!(adapter instanceof RoomcastAdapter)) {
    throw new TypeError(
      "expected a Socket.IO server that has `adapter: createAdapter()`: write `serveByKey(io, options)`",
    );
  }
  checkOptions(options);
  const { node } = adapter;
  const { anyServer } = node;
  const { keyOf, onRelease, idleMs = 60_000, rebalance = false } = options;
  const server = io as unknown as Server;
  if (keyOf && !anyServer) {
    throw new Error("keyOf needs session forwarding: remove the option `anyServer: false`");
  }
  if (keyOf) {
    onBound(server, (engine) => {
      if (engine && (!engine.onWebSocket || !server.httpServer || "bun" in process.versions)) {
        throw new Error(
          "keyOf needs a Socket.IO server that is attached to an HTTP server of Node.js, which can forward requests",
        );
      }
    });
  }
  const holder = new KeyHolder(
    node.enableKeys(idleMs, Boolean(keyOf), rebalance),
    node,
    onRelease as OnRelease | undefined,
  );
  node.keys = holder;
  if (onRelease) {
    closeAsLastResort(node, () => closeOnSignal(io as Parameters<typeof closeOnSignal>[0]));
  }
  if (keyOf && anyServer) {
    anyServer.keyRouter = new KeyRouter(server, keyOf, holder, anyServer, node);
  }
  return {
    claim: async (key) => holder.claim(checkKey(key)),
    holds: (key) => holder.native.holds(checkKey(key)),
    adopt: (key) => holder.native.adopt(checkKey(key)),
  };
}

function checkKey(key: unknown): string {
  if (!isKey(key)) {
    throw new TypeError(
      `invalid key: expected a well-formed string, not ${typeof key === "string" ? JSON.stringify(key) : typeof key}`,
    );
  }
  return key;
}

function checkOptions(options: KeyOptions): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError("expected an object of options: write `serveByKey(io, { keyOf, onRelease })`");
  }
  for (const [name, value] of Object.entries(options)) {
    const option = OPTIONS.get(name);
    if (!option) {
      throw new TypeError(`unknown option ${name}: expected one of ${[...OPTIONS.keys()].join(", ")}`);
    }
    if (value !== undefined && !option.isValid(value)) {
      throw new TypeError(`invalid ${name}: expected ${option.expected}, not ${String(value)}`);
    }
  }
  if (options.keyOf && !(options as Partial<KeyRoutingOptions>).onRelease) {
    throw new TypeError(
      "keyOf needs onRelease, which drops the key's state: this process would otherwise serve it again when it is outdated",
    );
  }
}
