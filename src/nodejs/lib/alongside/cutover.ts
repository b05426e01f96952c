// Deduplicates the messages of other servers with `alongside`: of the two copies of each message, exactly one is chosen.
//
// Such a server numbers its messages, and sends each one through both clusters. A receiver uses the legacy copies until roomcast links it to the
// sender, and the roomcast copies from then on. The first roomcast copies are held back until the legacy cluster has delivered the earlier messages.
// Each receiver decides alone, so a sender need not know which servers are starting.
//
// The cutover happens once for each pair of servers, and a later link failure does not undo it. Until it is complete:
// - The legacy adapter misses messages from before its subscription. It can reorder messages with several Redis nodes or streams, or with Postgres.
// - A replay can be `unkept`, or repeat a message to a client that rejoins at that moment. Presence and connection state recovery need the link.
// - While a `socketsJoin` is still in the broker, its new members can miss two kinds of broadcast: one that has stopped waiting for the broker, and
//   one to several rooms, if another of these rooms has members here.

import { randomBytes } from "node:crypto";
import { waitPatiently } from "../patience";
import { performance } from "../timers";

/** The sender id, the lane, and the sequence number of the message. */
// eslint-disable-next-line no-control-regex -- No room of an application begins with this character.
const STAMP = /^\x01([\w-]{8})([01])([\da-z]{1,10})$/;
/** The maximum number of tracked senders. The sender that has been silent for longest is evicted first. */
const MAX_SENDERS = 4096;
/** The maximum number of held-back roomcast copies per sender. At this limit, or at the byte limit, they are released. */
const MAX_WAITING = 10_000;
/** The maximum size of the held-back copies of all senders, in bytes. */
const MAX_WAITING_BYTES = 16 << 20;
/** The time after a join by which the sender knows the room and routes broadcasts to it, in microseconds. */
const ROUTED_US = 50_000;

/** The legacy cluster preserves message order within a lane. Only the Redis streams adapter has two lanes. */
export type Lane = 0 | 1;

/** A message that has arrived over roomcast. */
export interface Copy {
  bytes: number;
  /** A time at which the sender was linked, on the engine clock. A broadcast has none, because it can be a resend from before the link. */
  linkedUs?: number;
  /** Handles the message now. */
  take(): void;
  /** Discards the message, which the legacy cluster delivers. */
  skip(): void;
  /** Returns a function that handles the message later. */
  defer(): () => void;
}

interface Stamp {
  sender: string;
  lane: Lane;
  number: number;
}

/** The limits that all senders of one receiver share. */
interface Limits {
  /** How long roomcast copies wait for the legacy cluster, in milliseconds. */
  readonly waitMs: number;
  waitingBytes: number;
}

/** The stamps of one Socket.IO server, and its cutovers from other servers. */
export class Cutovers {
  private readonly id = randomBytes(6).toString("base64url");
  private lastNumber = 0;
  private readonly senders = new Map<string, Cutover>();
  private readonly limits: Limits;

  constructor(
    waitMs: number,
    /** Called when the first message of a sender arrives through either cluster. */
    private readonly onContact: () => void,
  ) {
    this.limits = { waitMs, waitingBytes: 0 };
  }

  /** The stamp of the next message. It travels among the excepted rooms, where other servers ignore it. */
  nextStamp(lane: Lane): string {
    return `\x01${this.id}${lane}${(++this.lastNumber).toString(36)}`;
  }

  /** Handles a legacy copy. `handle` is called synchronously, and learns whether this copy is the chosen one. */
  fromLegacy(text: string, handle: (isChosen: boolean) => void): void {
    const stamp = parse(text);
    if (stamp && stamp.sender !== this.id) {
      this.cutoverOf(stamp).fromLegacy(stamp, handle);
    } else {
      handle(false);
    }
  }

  /** Handles a roomcast copy. */
  fromRoomcast(text: string, copy: Copy): void {
    const stamp = parse(text);
    if (stamp) {
      this.cutoverOf(stamp).fromRoomcast(stamp, copy);
    } else {
      copy.take();
    }
  }

  /** Records that the legacy copy with this stamp has joined a client to a room. `nowUs` is on the engine clock. */
  joined(text: string, nowUs: number): void {
    this.cutoverOf(parse(text)!).joined(nowUs);
  }

  private cutoverOf({ sender }: Stamp): Cutover {
    let cutover = this.senders.get(sender);
    if (!cutover) {
      if (this.senders.size >= MAX_SENDERS) {
        const [quietest] = [...this.senders].reduce((a, b) => (b[1].lastSeenMs < a[1].lastSeenMs ? b : a));
        this.senders.delete(quietest);
      }
      cutover = new Cutover(this.limits, this.onContact);
      this.senders.set(sender, cutover);
    }
    cutover.lastSeenMs = performance.now();
    return cutover;
  }
}

/** The stamp among the excepted rooms of a message, if it has one. */
export function findStamp(except: readonly unknown[] | undefined): string | undefined {
  // Only the recovery offset can follow it.
  return except
    ?.slice(-2)
    .reverse()
    .find((room): room is string => typeof room === "string" && room.startsWith("\x01"));
}

/** The cutover from the legacy cluster to roomcast, for the messages of one sender. */
class Cutover {
  lastSeenMs = 0;
  /** From this sequence number on, only roomcast copies are chosen. */
  private cut = Infinity;
  /** The number of a request that arrived over roomcast. It becomes the cut once the legacy cluster has delivered the earlier messages. */
  private nextCut = Infinity;
  /** When a legacy copy last joined a client to a room. */
  private joinedUs = -Infinity;
  /** For each lane, the highest number received through the legacy cluster. */
  private readonly passed = [0, 0];
  /** The highest number received over roomcast. */
  private highest = 0;
  /** The numbers below the cut whose roomcast copies were chosen, because they arrived first. */
  private readonly taken = new Set<number>();
  /** For each lane, the roomcast copies that wait for earlier messages. */
  private readonly waiting: { number: number; bytes: number; take: () => void }[][] = [[], []];
  private hasStoppedWaiting = false;

  constructor(
    private readonly limits: Limits,
    private readonly onContact: () => void,
  ) {}

  fromLegacy({ lane, number }: Stamp, handle: (isChosen: boolean) => void): void {
    if (this.passed.every((passed) => passed === 0)) {
      this.onContact();
    }
    // Earlier messages that only roomcast has delivered go first.
    this.pass(lane, number - 1);
    try {
      handle(number < this.cut && !this.taken.delete(number));
    } finally {
      this.pass(lane, number);
    }
  }

  fromRoomcast({ lane, number }: Stamp, copy: Copy): void {
    if (this.highest === 0) {
      this.onContact();
      waitPatiently(this.limits.waitMs, () => this.stopWaiting());
    }
    this.highest = Math.max(this.highest, number);
    if (copy.linkedUs !== undefined && copy.linkedUs > this.joinedUs + ROUTED_US) {
      this.nextCut = Math.min(this.nextCut, number);
      this.cutIfPassed();
    }
    if (number < this.cut) {
      if (number <= this.passed[lane]) {
        return copy.skip();
      }
      this.taken.add(number);
    }
    const waiting = this.waiting[lane];
    if (waiting.length >= MAX_WAITING || this.taken.size > MAX_WAITING) {
      this.stopWaiting();
    }
    if (waiting.length === 0 && this.isDue(lane, number)) {
      return copy.take();
    }
    waiting.push({ number, bytes: copy.bytes, take: copy.defer() });
    this.limits.waitingBytes += copy.bytes;
    if (this.limits.waitingBytes > MAX_WAITING_BYTES) {
      this.stopWaiting();
    }
  }

  /** Postpones the cut: until the sender knows the room, only the legacy cluster delivers its broadcasts to the new member. */
  joined(nowUs: number): void {
    this.joinedUs = nowUs;
    this.nextCut = Infinity;
  }

  /** Joins travel in lane 0. */
  private cutIfPassed(): void {
    if (this.cut === Infinity && this.passed[0] >= this.nextCut - 1) {
      this.cutAt(this.nextCut);
      this.release(0);
      this.release(1);
    }
  }

  /** Sets the cut once, after the last message that the legacy cluster has delivered. */
  private cutAt(number: number): void {
    if (this.cut === Infinity) {
      this.cut = Math.max(number, Math.max(...this.passed) + 1);
    }
  }

  /** Releases all held-back copies. Legacy copies below the cut that arrive later are still chosen, out of order. */
  private stopWaiting(): void {
    this.cutAt(this.highest + 1);
    this.hasStoppedWaiting = true;
    this.release(0);
    this.release(1);
  }

  private pass(lane: Lane, number: number): void {
    this.passed[lane] = Math.max(this.passed[lane], number);
    this.cutIfPassed();
    this.release(lane);
  }

  private release(lane: Lane): void {
    const waiting = this.waiting[lane];
    while (waiting.length > 0 && this.isDue(lane, waiting[0].number)) {
      const { bytes, take } = waiting.shift()!;
      this.limits.waitingBytes -= bytes;
      take();
    }
  }

  /** Whether the legacy cluster has no earlier message left to deliver. */
  private isDue(lane: Lane, number: number): boolean {
    return this.hasStoppedWaiting || this.passed[lane] >= Math.min(number, this.cut) - 1;
  }
}

function parse(text: string): Stamp | undefined {
  const match = STAMP.exec(text);
  return match
    ? { sender: match[1], lane: Number(match[2]) as Lane, number: parseInt(match[3], 36) }
    : undefined;
}
