// Detects a retried long-poll. A proxy or a browser may repeat a poll whose response was lost on its way through another server. The client
// must notice that it has missed messages, so its session ends.

import type { IncomingMessage } from "node:http";
import { type EngineIo, type EngineSocket, query, sessionId } from "./engine-io";
import { performance } from "../timers";

/** Two polls that are closer than this, in milliseconds, are not duplicates: a proxy retries only after its connection has ended. */
const MIN_RETRY_MS = 5;

export class DuplicatePollDetector {
  /** The parameter `t` and the arrival time of each client's last poll. Clients vary `t` to bypass caches. */
  private readonly polls = new WeakMap<EngineSocket, { text: string; at: number }>();

  closeIfDuplicate(engine: EngineIo, req: IncomingMessage): void {
    const client = engine.clients[sessionId(req)];
    const { t, transport } = query(req);
    const text = String(t ?? "");
    // The .NET and Python clients send the time as `t`, some in seconds, so two different polls can have the same value.
    if (client?.transport.name !== "polling" || req.method !== "GET" || transport !== "polling" || !/[^\d.]/.test(text)) {
      return;
    }
    const last = this.polls.get(client);
    const at = performance.now();
    this.polls.set(client, { text, at });
    // Some clients send the same `t` with every request, and Dart clients send the time in milliseconds.
    const isNew = last?.text !== text || at - last.at < MIN_RETRY_MS || (client.request && query(client.request).t === t);
    if (!isNew) {
      client.transport.onError("a poll response was lost");
    }
  }
}
