// Batches records for the engine until the end of this turn of the event loop, because each addon call costs some microseconds. Records keep
// their order across namespaces. A burst goes to the engine in pieces, so that it sends while the application still emits. An emitter queues
// its records until it is linked to the servers.

import type { Entry } from "./records";
import type { Warnings } from "./warnings";
import { nextTick, setImmediate } from "./timers";

/** The memory of a record without its payload, in bytes. */
const RECORD_BYTES = 200;
/** The memory of the records in one piece, in bytes. */
const PIECE_BYTES = 256 << 10;
/** The local recipients above which other servers do not wait for the writes to them. `engine/fan_out.rs` has the same limit. */
const LARGE_ROOM = 64;

/** The parts of the node that the queue uses. */
interface OutgoingHost {
  /** The memory for the records of an emitter that is not linked yet, and the option that sets it. */
  readonly unlinkedLimit: { bytes: number; option: string };
  readonly warnings: Warnings;
  readonly isEmitter: boolean;
  readonly isLinked: boolean;
  readonly hasLeft: boolean;
  readonly id: string;
  /** Updates `isLinked` without a turn of the event loop. */
  pollLink(): void;
  dropped(error: unknown): void;
  happened(event: object): void;
}

/** The adapter that queued a record. */
interface Sender {
  /** Passes a batch to the engine, and returns the errors of rejected records. */
  send(records: Entry[]): string[];
}

export class Outgoing {
  /** In the order of the calls. */
  private unsent: { from: Sender; records: Entry[] }[] = [];
  /** The memory of the records that are queued until this emitter is linked. */
  private bytes = 0;
  /** The memory of the records in the last piece. */
  private pieceBytes = 0;
  /** Whether a request has gone out in this turn. */
  private hasAsked = false;
  /** The messages of this emitter that never reached the engine. */
  lost = 0;

  constructor(private readonly node: OutgoingHost) {}

  add(from: Sender, record: Entry): void {
    const { node } = this;
    const [head, payload] = record;
    if (node.hasLeft && ("emit" in head || "publish" in head || "ask" in head)) {
      node.warnings.warn(
        "closed",
        `${node.isEmitter ? "the emitter is closed" : "this server has left the cluster"}, so its messages may be lost`,
      );
    }
    const bytes = payload.length + RECORD_BYTES;
    const beginsPiece = this.pieceBytes >= PIECE_BYTES;
    if (beginsPiece) {
      this.pieceBytes = 0;
      node.pollLink();
      this.flush();
    }
    this.pieceBytes += bytes;
    if (!node.isLinked) {
      if (this.bytes + bytes > node.unlinkedLimit.bytes) {
        this.lose(1);
        return node.dropped(
          new Error(`no server is linked yet, and the memory of ${node.unlinkedLimit.option} is used up`),
        );
      }
      this.bytes += bytes;
    }
    if (this.isEmpty()) {
      setImmediate(() => this.flush());
    }
    const last = this.unsent.at(-1);
    if (last?.from === from && !beginsPiece) {
      last.records.push(record);
    } else {
      this.unsent.push({ from, records: [record] });
    }
  }

  /** The first request of a turn goes at once. Each further one would wake the engine, and cost a packet to every server. */
  ask(from: Sender, record: Entry, fail: (error: string) => void): void {
    if (!this.hasAsked || !this.node.isLinked) {
      this.hasAsked = true;
      setImmediate(() => (this.hasAsked = false));
      this.flush();
      return from.send([record]).forEach(fail);
    }
    const send = (records: Entry[]): string[] => {
      // Not during the flush, because the application may emit.
      from.send(records).forEach((error) => nextTick(() => fail(error)));
      return [];
    };
    this.add({ send }, record);
  }

  isEmpty(): boolean {
    return this.unsent.length === 0;
  }

  /** Called before a broadcast is written to local clients. If that takes long, the other servers deliver at the same time. */
  flushBeforeFanOut(recipients: number): void {
    if (recipients > LARGE_ROOM && !this.isEmpty()) {
      this.flush();
    }
  }

  /** Passes all records to the engine, unless this emitter is not linked yet. */
  flush(): void {
    if (!this.node.isLinked) {
      return;
    }
    const unsent = this.unsent;
    this.unsent = [];
    this.pieceBytes = 0;
    for (const { from, records } of unsent) {
      for (const error of from.send(records.splice(0))) {
        this.node.warnings.warn("send", `roomcast could not send a message to other servers: ${error}`);
        this.lose(1);
      }
    }
  }

  /** Drops the records of an emitter that closes without having found a server. */
  discard(): void {
    this.lose(this.unsent.splice(0).reduce((sum, { records }) => sum + records.length, 0));
  }

  private lose(messages: number): void {
    const { node } = this;
    if (node.isEmitter && messages > 0) {
      this.lost += messages;
      // Not at once, because a listener may emit.
      setImmediate(() => node.happened({ event: "lost", id: node.id, messages, outgoing: true }));
    }
  }
}
