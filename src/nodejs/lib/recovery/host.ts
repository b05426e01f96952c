// What recovery needs from the adapter, from Socket.IO and from other servers.

import { setTimeout as sleep } from "node:timers/promises";
import type { Payload } from "../packets";

/** A server that does not answer within this time is silent, in milliseconds. */
export const RESPONSE_MS = 1000;
/** How long a client waits for servers that cannot reach each other, in milliseconds. A server that has crashed counts as dead before. */
export const PARTITION_TIMEOUT_MS = 6000;
/** The pause before a silent server is asked again, in milliseconds. */
export const RETRY_MS = 250;

/** What Socket.IO keeps of a client. */
export interface Session {
  sid: string;
  /** The private id, which only the client knows. */
  pid: string;
  rooms: any[];
  data: unknown;
}

/** A client that is connected. */
export interface Client {
  sid: string;
  pid: string;
  /** The client needs nothing older than this. */
  start: number;
  /** How many times the client came back. */
  returns: number;
}

export interface AskOptions {
  /** The only server that is asked. */
  server?: string;
  waitMs?: number;
  /** Whether no more answers are needed. */
  isEnough?: (responses: any[]) => boolean;
  /** Gets the names of the servers that have not answered. */
  miss?: (servers: string[]) => void;
}

export interface Host {
  /** The id of the Socket.IO server, as other servers know it. */
  serverId: string;
  /** The connection of a client ends after this time without a sign of life, in milliseconds. */
  silenceMs: number;
  /** Keeps a room open for messages. Messages of the last 200 ms come, too. */
  hold(room: string): void;
  /** Resolves when messages of an old cluster to these rooms come, too, or after `ANSWER_MS`. Never rejects. */
  whenHeld(): Promise<void> | undefined;
  release(room: string): void;
  /** Whether links between servers may not be back yet, because this server or another one stood still. */
  areLinksMissing(): boolean;
  /** Whether one of these servers runs, as far as this server knows. Takes the names that `miss` gets. */
  isAnyAlive(servers: string[]): boolean;
  /** The number of servers that have the namespace. */
  servers(): number;
  /** Asks other servers, and returns their answers. Never rejects. */
  ask(name: string, data: object, options?: AskOptions): Promise<any[]>;
  /** The arguments of a message as the client gets them. */
  decode(payload: Payload, offset: string): unknown[];
  /** The session of a client that is connected, or connects now. */
  session(client: Client): Session | undefined;
  /** Ends the connection of a client as if it had closed. */
  disconnect(client: Client): void;
}

/**
 * Waits for the messages that other servers have sent so far, which come before their answers. After a server stood still, or two could not
 * reach each other, the links have to come back first. Returns whether nothing is missing.
 */
export async function catchUp(host: Host): Promise<boolean> {
  const end = performance.now() + PARTITION_TIMEOUT_MS;
  for (;;) {
    let unresponsive: string[] = [];
    // No server has a handler for this question. The empty answer is enough.
    await host.ask("catch up", {}, { waitMs: RESPONSE_MS, miss: (servers) => (unresponsive = servers) });
    const isAnyAlive = host.isAnyAlive(unresponsive);
    if (unresponsive.length === 0 || !(isAnyAlive || host.areLinksMissing())) {
      return true;
    }
    if (performance.now() > end) {
      return !isAnyAlive;
    }
    await sleep(RETRY_MS);
  }
}
