// The interface through which recovery reaches the adapter, Socket.IO and other servers, and the barrier `catchUp`. Recovery uses nothing else of
// them, so tests run it without a network.

import type { Payload } from "../packets";
import type { RoomChange } from "./log";
import { performance, sleep } from "../timers";

/** A server that does not respond within this time counts as unresponsive, in milliseconds. */
export const RESPONSE_MS = 1000;
/** How long a client waits for servers that cannot reach each other, in milliseconds. A crashed server is declared dead sooner. */
export const PARTITION_TIMEOUT_MS = 6000;
/** The delay before a request to an unresponsive server is retried, in milliseconds. */
export const RETRY_MS = 250;
/** The time limit of a handover, in milliseconds. If it is too short for all messages, the oldest ones are lost. */
export const HAND_OVER_MS = 10_000;

/** The state that Socket.IO persists for a client. */
export interface Session {
  sid: string;
  /** The private id, which only the client knows. */
  pid: string;
  rooms: any[];
  data: unknown;
}

/** A connected client. */
export interface Client {
  sid: string;
  pid: string;
  /** The client needs nothing older than this. */
  start: number;
  /** How many times the client has reconnected. */
  returns: number;
  /** The newest offsets of emitters on its previous servers. */
  emitters?: string[];
  /** Its recent joins and leaves, oldest first. It may have lost its connection before them. */
  changes?: RoomChange[];
  /** The time of the last change that was dropped at the limit. */
  lostAt?: number;
  /** If it has returned to missed messages: the arrival time of the first one, and when it returned. */
  resent?: { firstAt: number; returnedAt: number };
}

export interface RequestOptions {
  /** Sends the request to this server only. */
  server?: string;
  waitMs?: number;
  /** Whether no more responses are needed. */
  isEnough?: (responses: any[]) => boolean;
  /** Called with the ids of the servers that have not responded. */
  miss?: (servers: string[]) => void;
}

export interface Host {
  /** The id of the Socket.IO server, as other servers know it. */
  serverId: string;
  /** Whether the adapter is a standby, which never has clients: see `standby.ts`. */
  isStandby?: boolean;
  /** The connection of a client ends after this time without a sign of life, in milliseconds. */
  silenceMs: number;
  /** Subscribes to a room without a member. The messages of the last 200 ms are delivered, too. */
  hold(room: string): void;
  /** Resolves when legacy-cluster messages to the held rooms arrive, too, or after `RESPONSE_MS`. Never rejects. */
  whenHeld(): Promise<void> | undefined;
  release(room: string): void;
  /** Whether links between servers may still be down, because this server or another one has stalled. */
  areLinksMissing(): boolean;
  /** Whether one of these servers is running, as far as this server knows. Takes the ids that `miss` gets. One that shuts down counts only with `orLeaving`. */
  isAnyAlive(servers: string[], options?: { orLeaving?: boolean }): boolean;
  /** Calls `Recovery.lose` if a server has crashed or been cut off, and its event has not been read yet. */
  noticeCrashes(): void;
  /** The number of servers that have the namespace. */
  servers(): number;
  /** Sends a request to other servers, and returns their responses. Never rejects. */
  ask(name: string, data: object, options?: RequestOptions): Promise<any[]>;
  /**
   * Opens a standby of the namespace, and returns its id. `deadline` is on the `performance` clock.
   *
   * @param mayBeLocal - whether a server that stays opens the standby itself
   */
  requestStandby?(deadline: number, mayBeLocal: boolean): Promise<string | undefined> | undefined;
  /** Reports that a handover has left sessions behind. */
  reportLoss?(): Promise<void> | undefined;
  /** The arguments of a message as the client gets them. */
  decode(payload: Payload, offset: string): unknown[];
  /** The session of a client that is connected or connecting. */
  session(client: Client): Session | undefined;
  /** Whether the connection of a disconnecting client was ended by a server, as in a deploy, and not by the client. */
  isInterrupted?(session: Session): boolean;
  /** Ends the connection of a client as if it had closed. */
  disconnect(client: Client): void;
}

/**
 * A barrier: waits for the messages that other servers have sent so far, which precede their responses. After a stall or a partition, the links have
 * to be restored first. Returns whether no running server is missing. One that has died meanwhile counts as a loss.
 */
export async function catchUp(host: Host): Promise<boolean> {
  const end = performance.now() + PARTITION_TIMEOUT_MS;
  for (;;) {
    let unresponsive: string[] = [];
    // No server has a handler for this request. The empty response is enough.
    await host.ask("catch up", {}, { waitMs: RESPONSE_MS, miss: (servers) => (unresponsive = servers) });
    const isAnyAlive = host.isAnyAlive(unresponsive, { orLeaving: true });
    host.noticeCrashes();
    if (unresponsive.length === 0 || !(isAnyAlive || host.areLinksMissing())) {
      return true;
    }
    if (performance.now() > end) {
      return !isAnyAlive;
    }
    await sleep(RETRY_MS);
  }
}
