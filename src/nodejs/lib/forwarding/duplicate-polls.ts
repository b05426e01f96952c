// Detects a retried long-poll. A proxy or a browser may repeat a poll whose response was lost on its way through another server. The client
// must notice that it has missed messages, so its session ends.

import type { IncomingMessage } from "node:http";
import { type EngineIo, type EngineSocket, query, sessionId } from "./engine-io";

/**
 * Two requests for messages with less time between them, in milliseconds, are not the same request sent twice: a proxy that repeats a request
 * first waits until its connection has ended.
 */
const MIN_RETRY_MS = 5;

export class DuplicatePollDetector {
  /** The parameter `t` of the last request for messages of each client, and its time. Clients change `t` so that no cache answers. */
  private readonly polls = new WeakMap<EngineSocket, { text: string; at: number }>();

  closeIfDuplicate(engine: EngineIo, req: IncomingMessage): void {
    const client = engine.clients[sessionId(req)];
    const { t, transport } = query(req);
    const text = String(t ?? "");
    // Clients for .NET and Python send the time as `t`, some in seconds, so that two requests can have the same value.
    if (client?.transport.name !== "polling" || req.method !== "GET" || transport !== "polling" || !/[^\d.]/.test(text)) {
      return;
    }
    const last = this.polls.get(client);
    const at = performance.now();
    this.polls.set(client, { text, at });
    // Some clients send the same `t` with all requests, and those for Dart send the time in milliseconds.
    const isNew = last?.text !== text || at - last.at < MIN_RETRY_MS || (client.request && query(client.request).t === t);
    if (!isNew) {
      client.transport.onError("an answer was lost");
    }
  }
}
