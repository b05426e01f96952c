// Decides when the clients of a node are written to. A system call costs more than all the rest of a delivery, so messages share one where they can:
//
// - The broadcasts of a busy room are held as batches until the end of this turn of the event loop.
// - Other messages from the cluster are corked until reading ends.
// - The packets of one flush go with one write.
//
// `broadcasts.ts` chooses the path of each broadcast, and `direct.ts` writes to idle connections. `docs/design/client-writes.md` has the model.

import type { EventEmitter } from "node:events";
import { clientsOf } from "../shutdown/connections";
import { onFlush } from "../internals/batching";
import type { Client, Connection, Stream } from "../internals/types";
import { setImmediate, setTimeout } from "../timers";
import type { Message } from "./batch";
import { DirectWriter } from "./direct";
import type { Ids } from "./members";
import { Outlet } from "./outlet";
import { SlowPaths } from "./slow-paths";

/** The value of `transport.writable` while it is corked. To engine.io, the transport is busy. */
const CORKED = 0;
/** How long deliveries are added up before the engine gets their number, in milliseconds. */
const REPORT_MS = 100;

interface WritesHost {
  /** Runs code that can call listeners of the application. */
  callUser(code: () => void): void;
  /** Passes the emitted messages to the other servers. */
  flushOutgoing(): void;
  countDeliveries(batched: number, single: number): void;
  reportSlowPath(reason: string, remedy: string): void;
}

/** A message from another server that is the last packet of all members of a room, none of whom has to see each message. */
export interface Run {
  ids: Ids;
  message: Message;
  recipients: number;
  /** The lowest compression threshold of the members. */
  threshold: number;
  /** The Admin UI's listeners on their connections. */
  adminListeners: number;
}

export class Writes {
  /** Changes at the end of each turn in which `watchTurn` was called. */
  turn = 0;
  /** Whether a held batch may have a message from another server. */
  holdsRemote = false;
  /** Lasts while only further messages to that room are read, so that no code of the application runs in between. */
  run: Run | undefined;
  readonly direct: DirectWriter;
  readonly slowPaths: SlowPaths;
  private isTurnWatched = false;
  private readonly engines = new WeakSet<object>();
  private readonly outlets = new WeakMap<Connection, Outlet>();
  private held: Outlet[] = [];
  private corked: Connection[] = [];
  /** The connections that were ready, and were written to since reading began. */
  private readonly written = new Set<Connection>();
  /** The connections that have got a volatile message in this tick. */
  private readonly throttled = new Set<Connection>();
  /** The deliveries that are not reported yet. */
  private batched = 0;
  private single = 0;

  constructor(
    private readonly host: WritesHost,
    public isBatching: boolean,
  ) {
    this.direct = new DirectWriter(host.callUser);
    this.slowPaths = new SlowPaths(host.reportSlowPath);
  }

  /** Serves the clients of an engine.io server. */
  watch(engine: EventEmitter | undefined): void {
    if (!engine || this.engines.has(engine)) {
      return;
    }
    this.engines.add(engine);
    joinFlushes(engine);
    engine.on(
      "newListener",
      (event) => event === "flush" && clientsOf(engine).forEach((conn) => this.outlets.get(conn)?.unpack()),
    );
  }

  /** The sockets of all namespaces on a connection have the same one. */
  outletOf(client: Client): Outlet {
    let outlet = this.outlets.get(client.conn);
    if (!outlet) {
      this.outlets.set(client.conn, (outlet = new Outlet(this, client)));
    }
    return outlet;
  }

  watchTurn(): void {
    if (!this.isTurnWatched) {
      this.isTurnWatched = true;
      setImmediate(() => {
        this.isTurnWatched = false;
        this.turn += 1;
        this.release();
      });
    }
  }

  hold(outlet: Outlet): void {
    this.held.push(outlet);
  }

  /** Writes the held batches. */
  private release(): void {
    const { held, host } = this;
    this.holdsRemote = false;
    this.run = undefined;
    if (held.length > 0) {
      this.held = [];
      // First, so that the other servers deliver at the same time.
      host.flushOutgoing();
      held.forEach((outlet) => host.callUser(() => outlet.release()));
    }
  }

  /** Holds nothing from now on, because the process may end without another turn. */
  stopBatching(): void {
    this.isBatching = false;
    this.release();
  }

  /** No write completes any more, so the transports would stay busy for the emits of later `exit` listeners. */
  exit(): void {
    const ready = this.held.map(({ conn }) => conn.transport).filter(({ writable }) => writable);
    this.stopBatching();
    ready.forEach((transport) => (transport.writable = true));
  }

  /** Whether a client accepts a volatile message from another server. Messages that are read together were not sent together. */
  wasReady(conn: Connection): boolean {
    const { writable } = conn.transport;
    return writable || writable === CORKED || this.written.has(conn);
  }

  /** Whether a client accepts a local volatile broadcast. Without batches, the previous one would occupy its transport until the next tick. */
  admitVolatile(conn: Connection): boolean {
    const { throttled } = this;
    if (!conn.transport.writable || throttled.has(conn)) {
      return false;
    }
    if (throttled.add(conn).size === 1) {
      process.nextTick(() => throttled.clear());
    }
    return true;
  }

  /** Makes the packets for a connection wait until `uncork`. */
  cork(conn: Connection): void {
    const { transport } = conn;
    this.run = undefined;
    if (!transport.writable) {
      return;
    }
    if (conn.flush !== undefined && (transport.name !== "websocket" || transport.socket?._socket)) {
      transport.writable = CORKED;
      this.corked.push(conn);
    } else {
      // uWebSockets.js batches writes by itself.
      this.written.add(conn);
    }
  }

  uncork(): void {
    const { corked } = this;
    this.corked = [];
    this.run = undefined;
    for (const conn of corked) {
      conn.transport.writable = true;
      this.host.callUser(() => (this.outlets.get(conn) ?? conn).flush());
    }
  }

  /** Writes the messages from other servers, before a record that can call the application, which may take long. */
  interruptReading(): void {
    this.corked.forEach((conn) => this.written.add(conn));
    this.uncork();
    if (this.holdsRemote) {
      this.held.forEach(({ conn }) => conn.transport.writable && this.written.add(conn));
      this.release();
    }
  }

  endReading(): void {
    this.uncork();
    this.written.clear();
  }

  count(batched: number, single: number): void {
    if (this.batched + this.single === 0 && batched + single > 0) {
      setTimeout(() => this.report(), REPORT_MS).unref();
    }
    this.batched += batched;
    this.single += single;
  }

  private report(): void {
    this.host.countDeliveries(this.batched, this.single);
    this.batched = 0;
    this.single = 0;
  }
}

/** Makes the packets of a flush go with one write. `npm run bench` shows 1.1 times the deliveries. */
function joinFlushes(engine: EventEmitter): void {
  let corked: Stream | undefined;
  const uncork = (): void => {
    corked?.uncork();
    corked = undefined;
  };
  onFlush(engine, ({ transport }: Connection, packets: unknown[]) => {
    // The packets are sent one by one after this, and then it drains. Only sockets of `ws` can be corked.
    const stream = packets.length > 1 ? transport.socket?._socket : undefined;
    if (stream?.cork) {
      uncork();
      stream.cork();
      corked = stream;
      // A listener of the application may throw in between.
      process.nextTick(uncork);
    }
  });
  engine.on("drain", uncork);
}
