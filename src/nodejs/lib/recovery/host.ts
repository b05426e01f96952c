// What recovery needs from the adapter, from Socket.IO and from other servers.

import { setTimeout as sleep } from "node:timers/promises";
import type { RoomcastAdapter } from "../adapter";
import { callUser } from "../node";
import type { Payload } from "../packets";
import { RECOVERY } from "../serving";
import type { Client, Session } from "./sessions";

/** A server that does not answer within this time is silent, in milliseconds. */
export const ANSWER_MS = 1000;
/** How long a client waits for servers that cannot reach each other, in milliseconds. A server that has crashed counts as dead before. */
export const PATIENCE_MS = 6000;
/** The pause before a silent server is asked again, in milliseconds. */
export const RETRY_MS = 250;
/** The default of `waitMs`. The timeout in the options is only for the questions of the user. */
const WAIT_MS = 5000;

export interface AskOptions {
  /** The only server that is asked. */
  server?: string;
  waitMs?: number;
  /** Whether no more answers are needed. */
  isEnough?: (answers: any[]) => boolean;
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

export function hostOf(adapter: RoomcastAdapter): Host {
  const { nsp, packets } = adapter;
  const node = adapter.node;
  const { pingInterval = 25_000, pingTimeout = 20_000 } = nsp.server.opts;
  return {
    serverId: node.serverId(nsp.server),
    // engine.io waits a second time when something else than the answer comes.
    silenceMs: pingInterval + 2 * pingTimeout,
    hold: (room) => adapter.hold(room),
    whenHeld: () => adapter.whenHeld(),
    release: (room) => adapter.release(room),
    areLinksMissing: () => node.areLinksMissing(),
    isAnyAlive: (servers) =>
      servers.length > 0 && node.members().some(({ id, state }) => servers.includes(id) && state !== "dead" && state !== "leaving"),
    servers: () => adapter.native?.servers() ?? 1,
    ask: async (name, data, options = {}) => {
      try {
        return adapter.native && !adapter.isClosed ? await ask(adapter, name, data, options) : [];
      } catch (error) {
        node.dropped(error);
        return [];
      }
    },
    decode: (payload, offset) => [...packets.decode(payload), offset],
    session: ({ sid, pid }) => {
      const socket = adapter.socket(sid);
      return socket?.pid === pid ? { sid, pid, rooms: [...socket.rooms], data: socket.data } : undefined;
    },
    disconnect: ({ sid, pid }) => {
      const socket = nsp.sockets.get(sid);
      if (socket?.pid === pid) {
        // Otherwise engine.io waits up to 30 s for the next request of long-polling, and keeps the process running.
        socket.conn.transport.discard?.();
        callUser(() => socket.conn.onClose("transport close"));
      }
    },
  };
}

/**
 * Waits for the messages that other servers have sent so far, which come before their answers. After a server stood still, or two could not
 * reach each other, the links have to come back first. Returns whether nothing is missing.
 */
export async function catchUp(host: Host): Promise<boolean> {
  const end = performance.now() + PATIENCE_MS;
  for (;;) {
    let silent: string[] = [];
    // No server has a handler for this question. The empty answer is enough.
    await host.ask("catch up", {}, { waitMs: ANSWER_MS, miss: (servers) => (silent = servers) });
    const isAnyAlive = host.isAnyAlive(silent);
    if (silent.length === 0 || !(isAnyAlive || host.areLinksMissing())) {
      return true;
    }
    if (performance.now() > end) {
      return !isAnyAlive;
    }
    await sleep(RETRY_MS);
  }
}

/** A question is an event for servers with a reserved name. */
function ask(adapter: RoomcastAdapter, name: string, data: object, { server, waitMs = WAIT_MS, isEnough, miss }: AskOptions): Promise<any[]> {
  return new Promise((resolve) => {
    const answers: any[] = [];
    const look = () => isEnough?.(answers) && resolve(answers);
    look();
    const payload = { body: Buffer.from(JSON.stringify(data)), attachments: [] };
    adapter.ask("ServerEvent", [RECOVERY + name], { rooms: new Set(), server }, waitMs, payload, {
      answer: ({ failed }, body) => {
        if (!failed) {
          answers.push(JSON.parse(body.toString()));
          look();
        }
      },
      end: (missing) => {
        miss?.(missing);
        resolve(answers);
      },
    });
  });
}
