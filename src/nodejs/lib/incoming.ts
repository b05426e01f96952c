// Reads the records from the engine, and dispatches them in order.
//
// Records wait for a blocked event loop up to `queueBytes`. After an overflow, clients with replay get the kept messages from the log. They get an
// incomplete verdict in each room that has lost other messages, and in each room to which a waiting join command adds them. Connection state
// recovery restores no session from before the overflow.

import type { Displacement } from "./displacement";
import type { AnyServer } from "./forwarding/index";
import type { KeyHolder } from "./keys/holder";
import { warn } from "./log";
import type { NativeNode } from "./native";
import type { Packets } from "./packets";
import type { Recovery } from "./recovery/index";
import { Reader } from "./records";
import type { Replay } from "./replay";
import { nextTick, performance, setImmediate } from "./timers";
import type { Writes } from "./writes/index";

/** How long to read before yielding to the event loop, in milliseconds. */
const TURN_MS = 10;
/** How much longer while it fills batches. Each turn ends with a write to every member, so short reads would fall behind the local broadcasts. */
const BATCHING_MS = 90;

/** A request that wants to know why servers are missing. */
export interface Fallible {
  /** Precedes its end, with a text for each server that has failed or was busy. */
  fail?(failures: string[]): void;
}

/** The adapter of one namespace, as its node sees it. */
export interface Receiver {
  /** The number by which the engine addresses it. */
  number: number;
  readonly nsp: any;
  readonly packets: Pick<Packets, "kind">;
  readonly replay: Pick<Replay, "session" | "noteRead">;
  readonly recovery: Pick<Recovery, "sessions"> | undefined;
  /** Delivers a broadcast from another server. */
  deliver(
    head: BroadcastHead,
    body: Buffer,
    beforeUs: number,
    replayOffset?: string,
    held?: string[] | true,
  ): void;
  /** Handles a request, a command or a presence signal. */
  serve(head: any, body: Buffer): void;
  /** Messages from other servers were lost. */
  lose(): void;
  /** With `alongside`: whether the legacy cluster has had another server. It never turns false again. */
  hasLegacyPeers?(): boolean;
}

/** The recipients and the payload layout of a broadcast. */
interface BroadcastHead {
  kind: string;
  flags: number;
  rooms: string[];
  except: string[];
  socket: string | null;
  attachments: number[];
}

/** The parts of the node to which records are dispatched. */
interface IncomingHost {
  readonly id: string;
  readonly receivers: ReadonlyMap<number, Receiver>;
  /** The pending requests, by id. */
  readonly questions: ReadonlyMap<number, Fallible & { answer?(head: any, payload: Buffer): void }>;
  readonly anyServer: Pick<AnyServer, "forwarder" | "pipes" | "accept" | "adopt" | "flush"> | undefined;
  readonly displacement: Displacement;
  readonly keys: Pick<KeyHolder, "close" | "release" | "disconnect"> | undefined;
  readonly rebalancing: { close(session: number): void; markStale(receivers: Iterable<Receiver>): void };
  readonly writes: Pick<Writes, "holdsRemote" | "cork" | "uncork" | "interruptReading" | "endReading">;
  /** Completes a pending request. */
  end(id: number, missing: string[], error?: string): void;
  /** Emits a cluster event. */
  happened(event: object): void;
  listenerCount(event: "lost"): number;
  lookUpSeeds(): void;
  /** Reports an unreadable record. */
  dropped(error: unknown, isMissed: boolean): void;
}

export class Incoming {
  private readonly reader = new Reader();

  /** Whether the last record may have settled a promise of the application. */
  private hasSettled = false;

  constructor(private readonly node: IncomingHost) {}

  /**
   * Reads the queued records. After the deadline `end`, it continues in the next turn of the event loop. Without a deadline, it reads them all
   * before it returns.
   */
  read(native: NativeNode, end = performance.now() + TURN_MS): void {
    // First too, so that the events of forwarded clients join the batches of this turn.
    this.node.anyServer?.pipes.serveReady(native);
    this.continueReading(native, end);
  }

  private continueReading(native: NativeNode, end: number): void {
    const result = this.readBatch(native, end);
    if (result === "settled") {
      // The code that awaits a result runs before the next record. A tick that a microtask schedules follows all microtasks.
      void Promise.resolve().then(() => nextTick(() => this.continueReading(native, end)));
      return;
    }
    this.node.anyServer?.pipes.serveReady(native);
    if (result === "deadline") {
      setImmediate(() => this.read(native));
    }
    this.node.writes.endReading();
  }

  /** Handles a record that its receiver has deferred. */
  dispatchDeferred(take: () => void): void {
    try {
      take();
    } catch (error) {
      this.node.dropped(error, true);
    }
    this.node.writes.uncork();
  }

  /** Dispatches a record to its receiver. */
  dispatch(head: any, payload: Buffer): void {
    const { node } = this;
    if (Array.isArray(head)) {
      const [receiver, kind, flags, rooms, except, socket, attachments, beforeUs, replay] = head;
      if (replay === "direct") {
        const session = node.receivers.get(receiver)?.replay.session(rooms[0]);
        if (session) {
          node.writes.cork(session.socket.client.conn);
          session.write([{ body: payload, attachments }]);
        }
      } else {
        node.receivers.get(receiver)?.replay.noteRead(replay?.[2]);
        node.receivers
          .get(receiver)
          ?.deliver(
            { kind, flags, rooms, except, socket, attachments },
            payload,
            beforeUs,
            replay?.[0],
            replay?.[1],
          );
      }
      return;
    }
    node.writes.interruptReading();
    this.hasSettled = head.type === "answer" || head.type === "done";
    // `bridge/messages.rs` defines the types.
    switch (head.type) {
      case "answer":
        return node.questions.get(head.answerTo)?.answer?.(head, payload);
      case "done":
        node.questions.get(head.answerTo)?.fail?.(head.failures ?? []);
        return node.end(head.answerTo, head.missing, head.error);
      case "opened":
        return node.receivers.get(head.receiver)?.replay.session(head.client)?.open(head.opened);
      case "event":
        delete head.type;
        return node.happened(head);
      case "displaced":
        return node.displacement.set(
          head.displaced,
          Array.from(node.receivers.values(), ({ nsp }) => nsp.server),
        );
      case "detour":
        return node.anyServer?.forwarder.pending.get(head.detour)?.(head, payload);
      case "connection":
        return node.anyServer?.accept(
          head.connection,
          head.address,
          head.port,
          head.hasRequestState,
          head.isKeyed,
        );
      case "closeKey":
        return node.keys?.close(head.key);
      case "releaseKey":
        return node.keys?.release(head.key, head.reason, head.release);
      case "disconnectKey":
        return node.keys?.disconnect(head.key, head.release);
      case "passed":
        return node.anyServer?.adopt(head.passed, payload.toString());
      case "flush":
        return node.anyServer?.flush(head.session);
      case "rebalance":
        return node.rebalancing.close(head.session);
      case "stale":
        return node.rebalancing.markStale(node.receivers.values());
      case "seeds":
        return node.lookUpSeeds();
      case "overflow":
        warn(`roomcast lost ${head.lost} messages of other servers: the event loop was blocked for too long`);
        return node.happened({ event: "lost", id: node.id, messages: head.lost, outgoing: false });
      default:
        return node.receivers.get(head.receiver)?.serve(head, payload);
    }
  }

  /** Reads the rest of a batch, or else the next one. Returns why it has stopped. */
  private readBatch(native: NativeNode, end: number): "complete" | "deadline" | "settled" {
    do {
      this.reader.refill((memory) => native.take(memory));
      while (this.readOne()) {
        if (performance.now() > end + (this.node.writes.holdsRemote ? BATCHING_MS : 0)) {
          return "deadline";
        }
        if (this.hasSettled && end < Infinity) {
          return "settled";
        }
      }
    } while (native.piecesLeft() > 0);
    return "complete";
  }

  /** Returns whether there was a record. */
  private readOne(): boolean {
    let isForClients = false;
    this.hasSettled = false;
    try {
      return this.reader.next((head, payload) => {
        isForClients = Array.isArray(head) || head.request?.op === "Deliver";
        this.dispatch(head, payload);
      });
    } catch (error) {
      this.node.dropped(error, isForClients);
      return true;
    }
  }
}
