// The clients and requests of the keys that this process holds, and the steps of a release that the engine asks for.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Duplex } from "node:stream";
import { inspect } from "node:util";
import { createContext } from "../forwarding/context";
import type { Connection, NodeResponse, Server } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeKeyUse, NativeKeys } from "../native";
import { exemptFromRebalancing } from "../rebalancing";
import { handlersOf, sessionKeys } from "../shutdown/handlers";
import { hangUp } from "../shutdown/hang-up";
import { LONGEST_MS, clearTimeout, nextTick, performance, setImmediate, setTimeout, sleep } from "../timers";
import type { Warnings } from "../warnings";
import { onExchangeEnd } from "./exchange";
import { abortResponse } from "./proxy";

/** How long a closed client has to fetch its last messages, in milliseconds. Then its session ends regardless. */
const LAST_MESSAGES_MS = 1000;
/** How often a shutdown looks at the forwarded requests, in milliseconds. */
const POLL_MS = 10;

/** `idle`, `shutdown`, `rebalance`, or `conflict` if another process has taken the key during a long outage. */
export type ReleaseReason = "idle" | "shutdown" | "rebalance" | "conflict";

/** @internal */
export type OnRelease = (key: string, reason: ReleaseReason) => unknown;

/** @internal The parts of a node that its keys use. */
export interface KeyHost {
  readonly anyServer: { readonly engines: ReadonlyMap<object, Server> } | undefined;
  readonly departure: { readonly timeoutMs: number };
  readonly warnings: Warnings;
  readonly hasLeft: boolean;
  wait(begin: (id: number) => void): Promise<void>;
}

/** A client, a request or an upgraded connection. */
interface User {
  use: NativeKeyUse;
  /** Called when the release begins. A request goes on. */
  close(): void;
  /** Called if it has not ended when the application saves. */
  abort(): void;
}

/** A held key that has had a user. */
interface Usage {
  users: Set<User>;
  /** When its clients were closed, and when the last one ended, on the clock of `performance`. */
  closedAt: number | undefined;
  lastClientAt: number;
}

/** @internal */
export class KeyHolder {
  private forwarded = 0;
  private readonly usages = new Map<string, Usage>();
  /** The requests that can still begin a session, each with the function that ends its own use. */
  private readonly visits = new WeakMap<
    IncomingMessage,
    { key: string; use: NativeKeyUse; end: (isProof: boolean) => void }
  >();

  constructor(
    readonly native: NativeKeys,
    private readonly node: KeyHost,
    private readonly onRelease: OnRelease | undefined,
  ) {}

  /** Rejects if the key is invalid. */
  async claim(key: string): Promise<boolean> {
    this.native.check(key);
    if (this.node.hasLeft) {
      return false;
    }
    return this.node
      .wait((id) => this.native.claim(id, key))
      .then(
        () => true,
        () => false,
      );
  }

  addRequest(key: string, use: NativeKeyUse, req: IncomingMessage, res: ServerResponse): void {
    const abort = (): void => {
      this.node.warnings.warn(
        "key request",
        "aborted a request, because its key is released: raise ROOMCAST_DRAIN_TIMEOUT if it needs more time",
      );
      abortResponse(res);
    };
    // After `end`, the application's next write would be an error.
    const endEventStream = (): unknown => isEventStream(res) && res.destroy();
    const close = (): void => {
      endEventStream();
      wrap(
        res,
        "writeHead",
        (writeHead) =>
          ((...args: [number]) => (setImmediate(endEventStream), writeHead(...args))) as typeof writeHead,
      );
    };
    const end = this.add(key, { use, close, abort });
    this.visits.set(req, { key, use, end });
    onExchangeEnd(req, res, () => {
      if (res.headersSent) {
        return end(res.statusCode < 400);
      }
      // The client has gone, and the handler can still change the key's state.
      const timer = setTimeout(() => end(false), Math.min(this.node.departure.timeoutMs, LONGEST_MS)).unref();
      wrap(
        res,
        "end",
        (endResponse) =>
          ((...args: []) => (clearTimeout(timer), end(false), endResponse(...args))) as typeof endResponse,
      );
    });
  }

  /** Counts a request that this process forwards to a holder. Its node stays in the cluster for that. */
  addForwarded(req: IncomingMessage, res: ServerResponse): void {
    this.forwarded += 1;
    onExchangeEnd(req, res, () => (this.forwarded -= 1));
  }

  /** Releases all keys, takes no more, and waits for the forwarded requests. */
  async leave(): Promise<void> {
    const latest = performance.now() + this.native.requestMs();
    await this.node.wait((id) => this.native.awaitReleases(id, true));
    while (this.forwarded > 0 && performance.now() < latest) {
      await sleep(POLL_MS);
    }
    if (this.forwarded > 0) {
      this.node.warnings.warn(
        "key request",
        `aborted ${this.forwarded} forwarded requests: raise ROOMCAST_DRAIN_TIMEOUT if they need more time`,
      );
    }
  }

  /** Unless it begins a session, the connection counts as a client by itself. */
  addUpgrade(key: string, use: NativeKeyUse, req: IncomingMessage, socket: Duplex): void {
    const close = (): void => {
      socket.on("error", () => {}).end();
      setTimeout(() => socket.destroy(), LAST_MESSAGES_MS).unref();
    };
    const end = this.add(key, { use, close, abort: () => socket.destroy() });
    this.visits.set(req, { key, use, end });
    socket.once("close", () => end(false));
  }

  /** Call it for each new session. */
  addSession(session: Connection): void {
    const visit = session.request && this.visits.get(session.request);
    if (!visit) {
      return;
    }
    const use = visit.use.share();
    const abort = (): void => session.onClose("forced close");
    const close = (): void => {
      hangUp(session);
      setTimeout(abort, LAST_MESSAGES_MS).unref();
    };
    sessionKeys.set(session, visit.key);
    if (use.hasExpired()) {
      // The handshake has ended while it was in a middleware.
      use.end(false);
      return nextTick(abort);
    }
    const end = this.add(visit.key, { use, close, abort });
    const usage = this.usageOf(visit.key);
    visit.end(true);
    session.once("close", () => {
      usage.lastClientAt = performance.now();
      end(true);
    });
    // engine.io announces the session after its first packet.
    nextTick(() => exemptFromRebalancing({ conn: session }));
  }

  /** Begins the releases of a shutdown, which the engine paces. Resolves when the other servers know that this one is leaving. */
  beginReleasing(clientsPerSlice: number, intervalMs: number, timeoutMs: number): Promise<void> {
    return this.node.wait((id) => this.native.beginReleasing(id, clientsPerSlice, intervalMs, timeoutMs));
  }

  /** Resolves when no release is running. */
  released(): Promise<void> {
    return this.node.wait((id) => this.native.awaitReleases(id, false));
  }

  /** The first step of a release. */
  close(key: string): void {
    const usage = this.usageOf(key);
    usage.closedAt = performance.now();
    usage.users.forEach((user) => runAlone(() => user.close()));
  }

  /** The second step, when all users have ended or the drain timeout has passed. */
  release(key: string, reason: ReleaseReason, release: number): void {
    const usage = this.usages.get(key);
    this.usages.delete(key);
    usage?.users.forEach((user) => runAlone(() => user.abort()));
    const finish = async (): Promise<void> => {
      const latest = (usage?.closedAt ?? performance.now()) + this.node.departure.timeoutMs;
      const servers = usage ? [...(this.node.anyServer?.engines.values() ?? [])] : [];
      await Promise.all(servers.map((io) => handlersOf(io).finishKey(key, usage!.lastClientAt, latest)));
      this.native.beginRelease(release);
      await this.onRelease?.(key, reason);
    };
    const fail = (error: unknown): void => this.native.endRelease(release, inspect(error));
    runAlone(() => void finish().then(() => this.native.endRelease(release), fail));
  }

  /** The last step, after a `close`. */
  disconnect(_key: string, release: number): void {
    this.native.endRelease(release);
  }

  private usageOf(key: string): Usage {
    const usage = this.usages.get(key) ?? { users: new Set(), closedAt: undefined, lastClientAt: -Infinity };
    this.usages.set(key, usage);
    return usage;
  }

  /** Returns the function that ends the user. */
  private add(key: string, user: User): (isProof: boolean) => void {
    const { users } = this.usageOf(key);
    users.add(user);
    if (user.use.isEnding()) {
      runAlone(() => users.has(user) && user.close());
    }
    return (isProof) => {
      users.delete(user);
      user.use.end(isProof);
    };
  }
}

/** Runs application code in a callback and a context of its own, outside the loop that reads the engine's queue. */
function runAlone(code: () => unknown): void {
  createContext().runInAsyncScope(() => setImmediate(code));
}

/** `getHeader` misses the headers that were passed to `writeHead`. */
function isEventStream(res: ServerResponse): boolean {
  const head = (res as NodeResponse)._header ?? `content-type: ${String(res.getHeader("content-type"))}`;
  return /^content-type: *text\/event-stream/im.test(head);
}
