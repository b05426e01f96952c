// Registers engine.io sessions, and closes those that the engine chooses: for rebalancing (the option `rebalance`), or after a loss. Without that
// option, a session is registered only after a loss, so a connect costs nothing.

import type { Connection, Engine, Server } from "./internals/types";
import { wrap } from "./internals/wrap";
import type { NativeNode, NativeSessionTable } from "./native";
import { clientsOf } from "./shutdown/connections";
import { hangUp } from "./shutdown/hang-up";

/** The adapter of a namespace whose clients may have missed messages. */
interface Receiver {
  readonly nsp: { sockets: ReadonlyMap<string, { id: string; pid: string; conn: Connection }> };
  readonly replay: { session(id: string): unknown };
  readonly recovery: { sessions: { markStale(pid: string): void } } | undefined;
}

/** Each session's table in the engine, and its number there. */
const registrations = new WeakMap<object, { table: NativeSessionTable; number: number }>();
const exempt = new WeakSet<object>();
const keys = new WeakMap<object, string>();

/**
 * Keeps rebalancing from closing a client, for example during a call, or with `false` allows it again. It applies to the client's connection with
 * all its namespaces, and ends with that connection. A shutdown still closes the client. It also postpones the reconnect after lost messages.
 *
 * @example
 * socket.on("call", () => exemptFromRebalancing(socket));
 * socket.on("hang up", () => exemptFromRebalancing(socket, false));
 */
export function exemptFromRebalancing(socket: { conn: object }, isExempt = true): void {
  if (typeof socket?.conn !== "object") {
    throw new TypeError("expected a socket of this server: write `exemptFromRebalancing(socket)`");
  }
  if (isExempt) {
    exempt.add(socket.conn);
  } else {
    exempt.delete(socket.conn);
  }
  const registration = registrations.get(socket.conn);
  registration?.table.setExempt(registration.number, Boolean(isExempt));
}

/** @internal The engine closes a session with a key only by releasing that key. */
export function setKey(session: Connection, key: string): void {
  keys.set(session, key);
  const registration = registrations.get(session);
  registration?.table.setKey(registration.number, key);
}

/** @internal The sessions of one node's Socket.IO servers. */
export class Rebalancing {
  private readonly watched = new WeakSet<Server | Engine>();
  private readonly sessions = new Map<number, Connection>();
  private table: NativeSessionTable | null = null;

  constructor(
    private readonly native: Pick<NativeNode, "sessionTable">,
    private readonly callUser: (code: () => void) => void,
  ) {}

  /** Adds a Socket.IO server. Its engine.io server may be bound later. */
  add(io: Server): void {
    if (this.watched.has(io)) {
      return;
    }
    this.watched.add(io);
    wrap(io, "bind", (bind) => (engine) => {
      this.addEngine(engine);
      return bind(engine);
    });
    if (io.engine) {
      this.addEngine(io.engine);
    }
  }

  /** Closes a session as a drain does. */
  close(number: number): void {
    const session = this.sessions.get(number);
    if (this.table?.claim(number) && session) {
      this.callUser(() => hangUp(session));
    }
  }

  /** The clients of these namespaces may have missed messages. The engine closes those without replay. */
  markStale(receivers: Iterable<Receiver>): void {
    const { table } = this;
    if (!table) {
      return;
    }
    const stale: number[] = [];
    for (const { nsp, replay, recovery } of receivers) {
      for (const { id, pid, conn } of nsp.sockets.values()) {
        if (!replay.session(id)) {
          recovery?.sessions.markStale(pid);
          stale.push(registrations.get(conn)?.number ?? this.open(table, conn));
        } else if (exempt.has(conn) && !registrations.has(conn)) {
          // It keeps its key from being released.
          this.open(table, conn);
        }
      }
    }
    table.markStale(stale);
  }

  private addEngine(engine: Engine): void {
    const table = (this.table ??= this.native.sessionTable());
    if (!table?.hasPool() || this.watched.has(engine)) {
      return;
    }
    this.watched.add(engine);
    clientsOf(engine).forEach((session) => this.open(table, session));
    engine.on("connection", (session: Connection) => this.open(table, session));
  }

  private open(table: NativeSessionTable, session: Connection): number {
    const number = table.open();
    if (exempt.has(session)) {
      table.setExempt(number, true);
    }
    const key = keys.get(session);
    if (key !== undefined) {
      table.setKey(number, key);
    }
    this.sessions.set(number, session);
    registrations.set(session, { table, number });
    session.once("close", () => {
      this.sessions.delete(number);
      table.end(number);
    });
    return number;
  }
}
