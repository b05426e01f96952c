// The socket handlers of one key's clients. They keep the key in use, and its release holds their disconnect handlers back until it has saved.
//
// A handler that awaits a closed client would delay that save until the process is killed. So the scope notes what each handler waits for.

import { AsyncLocalStorage } from "node:async_hooks";
import type { NativeKeyUse } from "../native";
import { Scope, type Work } from "../scope";
import { sleep } from "../timers";

/** How long a release waits for a handler that may await a closed client, in milliseconds. It may have begun 5 s into Docker's 10 s. */
const DOUBT_MS = 3000;

interface Client {
  readonly connected: boolean;
}

/** One call of a handler. */
export interface Caller {
  readonly scope: KeyScope;
  /** One entry for each of its open calls of `emitWithAck`. */
  readonly asked: Client[];
  /** Set if it listens for a disconnect, or was running when a client left with another kind of open acknowledgement. */
  mayAwaitClient: boolean;
}

/** The scope of each session that has a key. */
export const keyScopes = new WeakMap<object, KeyScope>();
export const currentCaller = new AsyncLocalStorage<Caller>();

export class KeyScope extends Scope {
  /** `closing` from the start of the release, and `saved` after its function. */
  stage: "open" | "closing" | "saved" = "open";
  /** The disconnect events that wait for the stage `saved`, two for each socket. */
  readonly heldBack: (() => void)[] = [];
  /** The handlers for which the release has stopped waiting early. */
  readonly abandoned: Work[] = [];
  readonly callers = new WeakMap<Work, Caller>();
  private use: NativeKeyUse | undefined;

  /** `report` gets the error of a handler that has run after the release function. */
  constructor(readonly report: (error: unknown) => void) {
    super();
  }

  /** Call it before a client's use ends. Until then, that use covers the client's handlers, so an event needs no call of the addon. */
  async outlast(client: NativeKeyUse): Promise<void> {
    if (this.use) {
      return;
    }
    this.use = client.share();
    do {
      await this.emptied();
    } while (this.running.size > 0);
    this.use.end(false);
    this.use = undefined;
  }

  /** Begins the stage `closing`. */
  close(): void {
    if (this.stage === "open") {
      this.stage = "closing";
      this.excuseAskers();
      void this.abandonInDoubt();
    }
  }

  /** Call it when a client has disconnected with this many open acknowledgements. */
  onUnanswered(client: Client, acks: number): void {
    const callers = [...this.running].flatMap((work) => this.callers.get(work) ?? []);
    if (acks > callers.flatMap(({ asked }) => asked).filter((it) => it === client).length) {
      callers.forEach((caller) => (caller.mayAwaitClient = true));
    }
    this.excuseAskers();
  }

  /** In a release, stops waiting for the handlers that have asked a closed client. No answer can come, so no work is lost. */
  excuseAskers(): void {
    for (const work of this.stage === "closing" ? this.running : []) {
      if (this.callers.get(work)?.asked.some((client) => !client.connected)) work.end();
    }
  }

  /** Runs the disconnect handlers, and resolves when they have ended. */
  disconnect(): Promise<void> {
    this.stage = "saved";
    this.heldBack.splice(0).forEach((emit) => emit());
    return this.emptied();
  }

  private async abandonInDoubt(): Promise<void> {
    await sleep(DOUBT_MS, { ref: false });
    for (const work of this.stage === "closing" ? this.running : []) {
      if (this.callers.get(work)?.mayAwaitClient && work.isRunning()) {
        this.abandoned.push(work);
        work.end();
      }
    }
  }
}
