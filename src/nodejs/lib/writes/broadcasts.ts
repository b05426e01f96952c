// Delivers the broadcasts of one namespace to its local clients: in batches if the room is busy, and otherwise one by one.

import { Adapter, type BroadcastOptions } from "socket.io-adapter";
import {
  type Observer,
  isOriginalApply,
  isOriginalBroadcast,
  isOriginalExcept,
  isOriginalWebSocketSend,
  wrapperOf,
} from "../internals/batching";
import type { Server, Socket } from "../internals/types";
import { performance } from "../timers";
import { Activity, type Pace } from "./activity";
import { AdminCounters } from "./admin-ui";
import { Message } from "./batch";
import type { Part } from "./frames";
import type { Writes } from "./index";
import { type Ids, Members } from "./members";
import type { Outlet } from "./outlet";

/** Fewer local recipients share too little. Such selections, like the sockets of one user, are never delayed. */
const MIN_RECIPIENTS = 4;
/** A quiet room of this size keeps its mirror, which saves a tenth of the cost of a delivery. In smaller ones, its memory would weigh more. */
const MIN_MIRRORED_SIZE = 32;

/** Where a broadcast comes from. The options of a remote one have no volatile flag, because Socket.IO would drop it for a corked client. */
export type Source = "local" | "remote" | "remote volatile";

/** Only the recipients in a busy or large room come with an outlet. */
export type Visitor<S = Socket> = (socket: S, outlet?: Outlet) => void;

/** One broadcast, whose recipients may get different packets. */
export interface Delivery<S = Socket> {
  forEach(visit: Visitor<S>): void;
  /** Encodes a packet once, and returns a function that writes it to a recipient. */
  writer(packet: object): Visitor<S>;
}

interface PacketOptions {
  preEncoded: true;
  volatile: boolean | undefined;
  compress: boolean | undefined;
  wsPreEncodedFrame?: Buffer[];
}

interface Encoded {
  parts: Part[];
  options: PacketOptions;
  /** Missing if it has to go as ordinary packets. */
  message: Message | undefined;
}

interface BroadcastsHost {
  /** The adapter's own `_encode`. */
  encode(packet: object, options: PacketOptions): Part[];
  /** Called before a local broadcast is written at once, with an upper bound for its recipients. */
  beforeFanOut(recipients: number): void;
}

/** A broadcast to a busy room. */
interface Busy {
  ids: Ids;
  activity: Activity;
  /** An upper bound. */
  recipients: number;
  source: Source;
  isPrompt: boolean;
}

export class Broadcasts {
  readonly members: Members;
  private readonly activities = new WeakMap<Ids, Activity>();
  /** The source of the broadcast that is about to visit its recipients. The visit clears it, because listeners may select sockets too. */
  private source: Source | undefined;
  private readonly select: (opts: BroadcastOptions, action: Visitor) => void = Adapter.prototype["apply"];

  constructor(
    private readonly adapter: Adapter,
    private readonly writes: Writes,
    private readonly host: BroadcastsHost,
  ) {
    this.members = new Members(adapter, (client) => writes.outletOf(client));
  }

  /** Runs code that delivers one broadcast. In nested calls, the outer source applies. */
  from(source: Source, deliver: () => void): void {
    this.source ??= source;
    try {
      deliver();
    } finally {
      this.source = undefined;
    }
  }

  /** Replaces `Adapter.apply`. For a broadcast, it also corks and counts the recipients. */
  readonly apply = (opts: BroadcastOptions, action: Visitor): void => {
    const { source, writes } = this;
    this.source = undefined;
    if (!source) {
      return this.select.call(this.adapter, opts, action);
    }
    const visit: Visitor = (socket, outlet) => {
      if (source === "remote volatile" && !writes.wasReady(socket.client.conn)) {
        return;
      }
      if (source !== "local") {
        writes.cork(socket.client.conn);
      }
      writes.count(0, opts.flags?.volatile && !socket.client.conn.transport.writable ? 0 : 1);
      action(socket, outlet);
    };
    const ids = this.largestOf(opts);
    if (ids && ids.size >= MIN_MIRRORED_SIZE && !this.members.isVisiting && this.sharesFrames()) {
      this.members.forEach(opts, ids, visit);
    } else {
      this.select.call(this.adapter, opts, visit);
    }
  };

  /** Replaces `Adapter.broadcast`. */
  send(packet: { nsp: string }, opts: BroadcastOptions): void {
    const { writes } = this;
    const { run } = writes;
    const busy = this.choosePath(opts);
    if (!busy) {
      return this.from("local", () => this.sendSingle(packet, opts));
    }
    packet.nsp = this.adapter.nsp.name;
    const encoded = this.encode(packet, opts, busy);
    const { message } = encoded;
    let isRun = busy.source === "remote" && this.isWholeRoom(opts);
    // Visiting the members takes over a third of the CPU time in the large room of `just bench busy_rooms`.
    if (
      isRun &&
      run?.ids === busy.ids &&
      message &&
      !message.isCompressedFrom(run.threshold) &&
      message.follow(run.message)
    ) {
      if (run.adminListeners > 0) {
        AdminCounters.of(this.adapter.nsp.server).add(message, run.adminListeners);
      }
      writes.run = run;
      return writes.count(run.recipients, 0);
    }
    const write = this.writer(encoded, busy);
    let recipients = 0;
    let threshold = Infinity;
    let adminListeners = 0;
    this.forEach(opts, busy, (socket, outlet) => {
      isRun &&= !socket._anyOutgoingListeners?.length;
      socket.notifyOutgoingListeners?.(packet);
      const isBatched = write(socket, outlet);
      isRun &&= isBatched && !outlet?.countsBytes;
      if (isRun) {
        recipients += 1;
        threshold = Math.min(threshold, outlet!.threshold);
        adminListeners += outlet!.adminListeners;
      }
    });
    writes.run =
      isRun && message ? { ids: busy.ids, message, recipients, threshold, adminListeners } : undefined;
  }

  /** `S` is the caller's view of a Socket.IO socket. */
  begin<S extends Socket>(opts: BroadcastOptions): Delivery<S> {
    const busy = this.choosePath(opts);
    return {
      forEach: (visit) =>
        busy
          ? this.forEach(opts, busy, visit as Visitor)
          : this.from("local", () => this.adapter["apply"](opts, visit)),
      writer: (packet) => {
        const encoded = this.encode(packet, opts, busy);
        return busy
          ? this.writer(encoded, busy)
          : (socket, outlet) => this.writeSingle(encoded, socket, outlet);
      },
    };
  }

  private sendSingle(packet: { nsp: string }, opts: BroadcastOptions): void {
    if (!this.sharesFrames()) {
      return Adapter.prototype.broadcast.call(this.adapter, packet, opts);
    }
    packet.nsp = this.adapter.nsp.name;
    const encoded = this.encode(packet, opts);
    this.apply(opts, (socket, outlet) => {
      socket.notifyOutgoingListeners?.(packet);
      this.writeSingle(encoded, socket, outlet);
    });
  }

  private writeSingle({ parts, options, message }: Encoded, { client }: Socket, outlet?: Outlet): void {
    const { transport } = client.conn;
    const isShared =
      message &&
      (!options.volatile || transport.writable) &&
      // engine.io passes binary messages through this method.
      (options.wsPreEncodedFrame ||
        (transport.socket?.send && isOriginalWebSocketSend(transport.socket.send)));
    if (!isShared || !(outlet ?? this.writes.outletOf(client)).send(message)) {
      client.writeToEngine(parts, options);
    }
  }

  /** A broadcast to several rooms counts for the largest. */
  private choosePath(opts: BroadcastOptions): Busy | undefined {
    const { adapter, writes, source = "local" } = this;
    writes.run = undefined;
    let recipients = opts.rooms.size === 0 ? adapter.sids.size : 0;
    for (const room of opts.rooms) {
      recipients += adapter.rooms.get(room)?.size ?? 0;
    }
    const largest = recipients >= MIN_RECIPIENTS && this.largestOf(opts);
    if (!largest) {
      return undefined;
    }
    const activity = writes.isBatching && !this.members.isVisiting ? this.activityOf(largest) : undefined;
    const pace = activity ? this.record(activity, largest, source) : "single";
    if (pace !== "held" && source === "local") {
      this.host.beforeFanOut(recipients);
    }
    if (!activity || pace === "single") {
      return undefined;
    }
    this.source = undefined;
    writes.holdsRemote ||= source !== "local";
    return { ids: largest, activity, recipients, source, isPrompt: pace === "prompt" };
  }

  private largestOf({ rooms }: BroadcastOptions): Ids | undefined {
    let largest: Ids | undefined = rooms.size === 0 ? this.adapter.sids : undefined;
    for (const room of rooms) {
      const ids = this.adapter.rooms.get(room);
      largest = ids && ids.size > (largest?.size ?? 0) ? ids : largest;
    }
    return largest;
  }

  private sharesFrames(): boolean {
    return this.writes.isBatching && !this.wrapper();
  }

  /** Shared frames bypass these methods. Applications replace them to filter recipients, and Socket.IO does so to publish natively on uWebSockets.js. */
  private wrapper(): Observer | undefined {
    const { adapter } = this;
    const { broadcast } = Adapter.prototype;
    const except: unknown = adapter["computeExceptSids"];
    return (
      wrapperOf("adapter.apply", adapter["apply"], adapter["apply"] === this.apply) ??
      wrapperOf("adapter._encode", adapter["_encode"], adapter["_encode"] === this.host.encode) ??
      wrapperOf("Adapter.prototype.apply", this.select, isOriginalApply(this.select)) ??
      wrapperOf("adapter.computeExceptSids", except, isOriginalExcept(except)) ??
      wrapperOf("Adapter.prototype.broadcast", broadcast, isOriginalBroadcast(broadcast))
    );
  }

  private activityOf(ids: Ids): Activity {
    let activity = this.activities.get(ids);
    if (!activity) {
      this.activities.set(ids, (activity = new Activity()));
    }
    return activity;
  }

  private record(activity: Activity, ids: Ids, source: Source): Pace {
    this.writes.watchTurn();
    const pace = activity.next(this.writes.turn, performance.now(), source === "local");
    if (pace === "single" && ids.size < MIN_MIRRORED_SIZE) {
      this.members.forget(ids);
    }
    const wrapper = pace === "single" ? undefined : this.wrapper();
    // The native publishing of uWebSockets.js is no slow path.
    if (wrapper && activity.countSlow(1) && (this.adapter.nsp.server as Server).engine?.onWebSocket) {
      this.writes.slowPaths.blame(wrapper);
    }
    return wrapper ? "single" : pace;
  }

  /** Counts a delivery to a busy room that is not batched. A message that is too large for a batch needs no explanation. */
  private countSlow({ ids, activity, recipients }: Busy, message: Message | undefined): void {
    const { writes } = this;
    writes.count(0, 1);
    if (message && activity.countSlow(1 / recipients)) {
      const sockets: Socket[] = [...ids.keys()].flatMap((id) => this.adapter.nsp.sockets.get(id) ?? []);
      writes.slowPaths.explain(
        sockets.map((socket) => [socket, writes.outletOf(socket.client)]),
        message,
      );
    }
  }

  private forEach(opts: BroadcastOptions, { ids, source }: Busy, visit: Visitor): void {
    const { writes } = this;
    this.members.forEach(opts, ids, (socket, outlet) => {
      if (source === "remote volatile" && !writes.wasReady(outlet.conn)) {
        return;
      }
      if (source !== "local" && socket._anyOutgoingListeners?.length) {
        // An emit of a listener must not make the client miss the next volatile message.
        writes.cork(outlet.conn);
      }
      visit(socket, outlet);
    });
  }

  private isWholeRoom({ rooms, except = new Set() }: BroadcastOptions): boolean {
    return rooms.size <= 1 && ![...except].some((room) => this.adapter.rooms.has(room));
  }

  private encode(packet: object, { flags }: BroadcastOptions, busy?: Busy): Encoded {
    const options: PacketOptions = { preEncoded: true, volatile: flags?.volatile, compress: flags?.compress };
    const parts: Part[] = this.adapter["_encode"](packet, options);
    // engine.io 6.6 also compresses messages below the threshold. Quiet rooms keep that saving.
    const compression = flags?.compress === false ? "never" : busy ? "from threshold" : "always";
    const message = this.sharesFrames()
      ? Message.of(parts, compression, options.wsPreEncodedFrame?.[0])
      : undefined;
    return { parts, options, message };
  }

  /** The function returns whether the message reaches the client in a batch. */
  private writer(
    { parts, options, message }: Encoded,
    busy: Busy,
  ): (socket: Socket, outlet?: Outlet) => boolean {
    const { writes } = this;
    let isFanningOut = busy.isPrompt;
    return (socket, outlet) => {
      if (options.volatile && !writes.admitVolatile(socket.client.conn)) {
        return false;
      }
      if (message && outlet && ((busy.isPrompt && outlet.send(message)) || outlet.append(message))) {
        if (outlet.isRelayed) {
          this.countSlow(busy, message);
          return false;
        }
        writes.count(1, 0);
        return true;
      }
      if (busy.source !== "local") {
        writes.cork(socket.client.conn);
      } else if (!isFanningOut) {
        isFanningOut = true;
        this.host.beforeFanOut(busy.ids.size);
      }
      this.countSlow(busy, message);
      socket.client.writeToEngine(parts, options);
      return false;
    };
  }
}
