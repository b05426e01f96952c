// Keys, as TypeScript programs for the newest release use them.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import { serveByKey } from "roomcast";
import type { KeyClaimOptions, KeyOptions, KeyRoutingOptions, Keys, ReleaseReason } from "roomcast";
import type { Server } from "socket.io";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: KeyClaimOptions = { keyOf: undefined, onRelease: undefined, idleMs: undefined, rebalance: undefined };

export const reasons: ReleaseReason[] = ["idle", "shutdown", "conflict"];

export function route(io: Server, save: (key: string) => Promise<number>): Keys[] {
  const routing: KeyRoutingOptions = {
    keyOf: (request) => new URL(request.url, "http://localhost").searchParams.get("doc"),
    async onRelease(key, reason) {
      if (reason !== "conflict") await save(key);
    },
    idleMs: 60_000,
    rebalance: true,
  };
  const all: KeyOptions[] = [
    routing,
    { keyOf: ({ headers }) => headers.host, onRelease: save },
    { keyOf: async ({ headers }) => headers.authorization ?? null, onRelease: save },
    { onRelease: (key, reason) => reasons.push(reason) + key },
  ];
  return all.map((options) => serveByKey(io, options));
}

export async function claim(io: Server): Promise<boolean> {
  const keys: Keys = serveByKey(io);
  keys.adopt("new game");
  return (await keys.claim("timer")) && keys.holds("timer");
}
