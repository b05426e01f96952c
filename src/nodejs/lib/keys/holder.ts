// The clients and requests of the keys that this process holds, and the steps of a release that the engine asks for.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { Duplex } from "node:stream";
import { inspect } from "node:util";
import { createContext } from "../forwarding/context";
import type { Connection, NodeResponse } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeKeyUse, NativeKeys } from "../native";
import { setKey } from "../rebalancing";
import { Scope, Work } from "../scope";
import { describeCutOff } from "../shutdown/handlers";
import { hangUp } from "../shutdown/hang-up";
import { pm2SpareMs } from "../shutdown/pm2";
import { shutdownBeganAt } from "../shutdown/process";
import { LONGEST_MS, clearTimeout, nextTick, performance, setImmediate, setTimeout, sleep } from "../timers";
import type { Warnings } from "../warnings";
import { onExchangeEnd } from "./exchange";
import { KeyScope, keyScopes } from "./key-scope";
import { abortResponse } from "./proxy";

/** How long a closed client has to fetch its last messages, in milliseconds. Then its session ends regardless. */
const LAST_MESSAGES_MS = 1000;
/** The last release of a shutdown begins this long after the signal, in milliseconds. Docker kills after twice that time. */
const PACING_MS = 5000;

/** `idle`, `shutdown`, `rebalance` if the key moves to a server with fewer keys, or `conflict` if another process has taken the key during a long outage. */
export type ReleaseReason = "idle" | "shutdown" | "rebalance" | "conflict";

/** @internal */
export type OnRelease = (key: string, reason: ReleaseReason) => unknown;

/** @internal The parts of a node that its keys use. */
export interface KeyHost {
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
  handlers: KeyScope;
}

/** @internal */
export class KeyHolder {
  private hasCutHandlers = false;
  private isExiting = false;
  private readonly forwarded = new Scope();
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
    const work = new Work([this.forwarded]);
    onExchangeEnd(req, res, () => work.end());
  }

  /** Releases all keys, takes no more, and waits for the forwarded requests. */
  async leave(): Promise<void> {
    const latest = performance.now() + this.native.requestMs();
    await this.released(true);
    const { length } = await this.forwarded.finish(latest - performance.now());
    if (length > 0) {
      this.node.warnings.warn(
        "key request",
        `aborted ${length} forwarded requests: raise ROOMCAST_DRAIN_TIMEOUT if they need more time`,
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
    if (use.hasExpired()) {
      // The handshake has ended while it was in a middleware.
      use.end(false);
      return nextTick(abort);
    }
    const end = this.add(visit.key, { use, close, abort });
    const { handlers } = this.usageOf(visit.key);
    keyScopes.set(session, handlers);
    visit.end(true);
    // Ahead of Socket.IO's listener, which calls the disconnect handlers.
    session.prependOnceListener("close", (reason) => {
      if (reason === "forced close" && use.releaseIfClosing()) handlers.close();
    });
    session.once("close", () => {
      void handlers.outlast(use);
      end(true);
    });
    setKey(session, visit.key);
  }

  /**
   * Begins the releases of a shutdown, after `upgrades` if there is time for that. The engine paces them, within what the process's supervisor
   * allows. Resolves when the other servers know that this one is leaving.
   */
  async releaseInSlices(
    upgrades: Promise<void>,
    clientsPerSlice: number,
    intervalMs: number,
    timeoutMs: number,
  ): Promise<void> {
    const latest = (shutdownBeganAt() ?? performance.now()) + Math.min(PACING_MS, pm2SpareMs() / 2);
    const leftMs = (): number => Math.max(latest - performance.now(), 0);
    await Promise.race([upgrades, sleep(leftMs(), { ref: false })]);
    await this.wait((id) =>
      this.native.beginReleasing(id, clientsPerSlice, intervalMs, Math.min(timeoutMs, leftMs())),
    );
  }

  /** Like `releaseInSlices`, without pacing. */
  releaseAll(): Promise<void> {
    return this.wait((id) => this.native.beginReleasing(id, 0, 0, 0));
  }

  /** Call it before `io.close()` ends these sessions. If any has a key, that counts as the first step of its release, and all keys are released. */
  async releaseWith(sessions: Connection[]): Promise<void> {
    const scopes = new Set(sessions.flatMap((session) => keyScopes.get(session) ?? []));
    for (const [key, { users, handlers }] of this.usages) {
      const [user] = users;
      if (user && scopes.has(handlers) && handlers.stage === "open") {
        handlers.close();
        // The engine has no step for the disconnect handlers of a key that it finds unused.
        const close = (): void => end(false);
        const end = this.add(key, { use: user.use.share(), close, abort: close });
      }
    }
    if (scopes.size > 0) {
      await this.releaseAll();
      await this.released();
    }
  }

  /** Resolves when no release of the shutdown is running. With `isFinal`, all keys are released first. */
  async released(isFinal = false): Promise<void> {
    await this.wait((id) => this.native.awaitReleases(id, isFinal));
    if (this.hasCutHandlers || this.native.hasLostWork()) {
      this.node.warnings.warn(
        "key loss",
        "the exit code is 1, because the release of a key has cut work off, or has failed",
      );
      process.exitCode ||= 1;
    }
  }

  /** For a process that has nothing left to do, and would end without saving. */
  releaseBeforeExit(): void {
    if (this.onRelease && !this.isExiting) {
      this.isExiting = true;
      void this.released(true);
    }
  }

  /** The first step of a release, if the key is in use. */
  close(key: string): void {
    const { users, handlers } = this.usageOf(key);
    handlers.close();
    users.forEach((user) => runAlone(() => users.has(user) && user.close()));
  }

  /** The second step, when all uses have ended or the engine has stopped waiting for them. */
  release(key: string, reason: ReleaseReason, release: number): void {
    const { users, handlers } = this.usageOf(key);
    if (handlers.stage === "open") {
      this.usages.delete(key);
    }
    users.forEach((user) => runAlone(() => user.abort()));
    runAlone(async () => {
      const cutOff = describeCutOff([...handlers.abandoned, ...handlers.abort()]);
      if (cutOff) {
        this.hasCutHandlers ||= reason === "shutdown";
        this.node.warnings.warn("key handlers", `the release of a key ${cutOff}`);
      }
      this.native.beginRelease(release);
      try {
        await this.onRelease?.(key, reason);
        this.native.endRelease(release);
      } catch (error) {
        this.native.endRelease(release, inspect(error));
      }
    });
  }

  /** The last step, if there was a first one. If the key stays, the disconnect handlers are dropped, because they would change its state. */
  disconnect(key: string, release: number): void {
    const { handlers } = this.usageOf(key);
    this.usages.delete(key);
    if (this.native.holds(key)) {
      return this.native.endRelease(release);
    }
    runAlone(() => handlers.disconnect().then(() => this.native.endRelease(release)));
  }

  /** A stopped engine would not answer. */
  private async wait(begin: (id: number) => void): Promise<void> {
    if (!this.node.hasLeft) await this.node.wait(begin);
  }

  private usageOf(key: string): Usage {
    const usage = this.usages.get(key) ?? { users: new Set(), handlers: new KeyScope(this.report) };
    this.usages.set(key, usage);
    return usage;
  }

  private readonly report = (error: unknown): void =>
    this.node.warnings.warn(
      "key disconnect",
      `a disconnect handler has failed after the release of its key: ${inspect(error)}`,
    );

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
