// The socket handlers of one key's clients. They keep the key in use, and its release holds their disconnect handlers back until it has saved.

import type { NativeKeyUse } from "../native";
import { Scope, type Work } from "../scope";
import { sleep } from "../timers";

/** The scope of each session that has a key. */
export const keyScopes = new WeakMap<object, KeyScope>();

export class KeyScope extends Scope {
  /** `closing` from the start of the release, and `saved` after its function. */
  stage: "open" | "closing" | "saved" = "open";
  /** The disconnect events that wait for the stage `saved`, two for each socket. */
  readonly heldBack: (() => void)[] = [];
  /** The handlers for which the release has stopped waiting early. */
  readonly abandoned: Work[] = [];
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

  /** Call it when a closed client owes an acknowledgement. A handler that awaits it never ends, and must not delay the save until the kill. */
  async abandonAfter(timeoutMs: number): Promise<void> {
    await sleep(timeoutMs, { ref: false });
    if (this.stage === "closing") this.abandoned.push(...this.abort());
  }

  /** Runs the disconnect handlers, and resolves when they have ended. */
  disconnect(): Promise<void> {
    this.stage = "saved";
    this.heldBack.splice(0).forEach((emit) => emit());
    return this.emptied();
  }
}
