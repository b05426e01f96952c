// The replay session of one socket: its handle in the engine, and its gate. While a room is gated, its kept messages reach the client only through
// the replay, so live messages never overtake replayed ones.

import type { Socket } from "../internals/types";
import { wrap } from "../internals/wrap";
import type { NativeSession } from "../native";
import type { Payload } from "../packets";
import { nameOf } from "../rooms";
import { afterConnectionHandlers } from "../shutdown/handlers";
import { closeOnDrop } from "./dropped-writes";
import { GREETING, REPLAY_EVENT, fromDirect } from "./forms";
import { interleavePings } from "./heartbeats";
import type { Host } from "./host";

/** The type of the Socket.IO packet for an event. */
const EVENT = 2;
/** The index of the attachment lengths in the head of a record. */
const ATTACHMENTS = 6;
/** Half of the engine's window for a replay, in bytes. Smaller replays need no credit. */
const CREDIT_BYTES = 64 << 10;

/** The reason that a page gets for a message that this server cannot read. */
const LOST = "lost";

/** The name of a room in the cluster; `null` stands for the whole namespace. */
export type RoomName = string | null;

export class Session {
  stage: "connecting" | "connected" | "disconnecting" = "connecting";
  /** Rooms whose kept messages reach the client through the replay only, until the engine opens the gate. */
  private readonly gated = new Set<RoomName>();
  /** Rooms that are or were gated. The engine decides which of their kept messages the client gets, whenever they were sent. */
  private readonly replayed = new Set<RoomName>();
  /** Whether the whole namespace was replayed at the connect or the admission. Its gate then holds only the older broadcasts in the queue of the engine. */
  private isResumed = false;
  /** Rooms that were left, while the control that ends their tickets is still in the queue of the engine. */
  private readonly revoked = new Set<string>();
  /** The bytes of direct records that are not credited yet, and whether they wait for the next flush. */
  private uncredited = 0;
  private awaitsFlush = false;
  /** The number of replayed messages that the parser could not read, and whether the engine's report of the last one is still in its queue. */
  private unreadable = 0;
  private awaitsReport = false;

  constructor(
    private readonly host: Host,
    readonly socket: Socket,
    private readonly native: NativeSession,
    /** Called if the connection ends during a middleware, which may never finish. */
    private readonly onAbort: () => void,
  ) {
    socket.conn.once("close", onAbort);
    closeOnDrop(socket.conn, () =>
      host.warn(
        "dropped",
        "disconnected a client because uWebSockets.js dropped a message: raise `maxBackpressure`",
      ),
    );
    interleavePings(socket.conn);
    this.gate(native.gated() ? [null] : []);
  }

  /** The socket has passed the middlewares. */
  willConnect(lastBroadcast: () => number): void {
    const { socket } = this;
    this.stage = "connected";
    socket.conn.off("close", this.onAbort);
    // The adapter cannot tell a disconnect from `leaveAll`, and applications remove listeners.
    wrap(socket, "_onclose", (disconnect) => (...args) => {
      this.stage = "disconnecting";
      return disconnect(...args);
    });
    wrap(socket, "disconnect", (kick) => (close) => {
      this.writeHeld(lastBroadcast());
      this.writeRevoked();
      return kick(close);
    });
  }

  /** The CONNECT packet has been written. The engine sends no direct record before this. */
  connected(): void {
    const { socket } = this;
    socket.packet({ type: EVENT, data: GREETING });
    this.advance("connected");
    afterConnectionHandlers(socket, () => this.stage === "connected" && this.advance("admitted"));
  }

  /** Reports one of the two steps after which the engine replays the whole namespace. */
  private advance(step: "connected" | "admitted"): void {
    if (this.gated.has(null)) {
      this.host.flush();
    }
    const missed = this.native[step]();
    this.writeNewTickets();
    if (missed) {
      this.isResumed = true;
      this.writeRecords(missed);
    }
  }

  /** The socket is about to be added to rooms. `joined` must follow. */
  join(names: string[], sinceUs?: number): void {
    this.native.join(names, sinceUs);
    this.writeNewTickets();
  }

  /** Like `join`, and requests the replay. Resolves with the reason if it is incomplete. */
  rejoin(names: string[], sinceMs?: number): Promise<string | undefined> {
    let request = 0;
    const { unreadable } = this;
    const verdict = new Promise<string | undefined>((resolve) => {
      request = this.host.request(([reason]) =>
        resolve(reason ?? (this.unreadable > unreadable ? LOST : undefined)),
      );
    });
    this.gate(this.native.rejoin(request, names, sinceMs));
    this.writeNewTickets();
    return verdict;
  }

  /** The rooms are registered with the engine. */
  joined(names: string[]): void {
    names.forEach((name) => this.revoked.delete(name));
    this.native.joined(names);
  }

  left(name: string, lastBroadcast: number): void {
    this.ungate([name]);
    this.replayed.delete(name);
    // The engine moves the page's cursor past the messages that this room has excepted.
    this.host.flush();
    if (this.native.left(name, lastBroadcast, this.stage === "disconnecting")) {
      this.revoked.add(name);
    }
  }

  /** Opens the gate of rooms, after the messages that this server has emitted to them during the replay. */
  open(names: RoomName[]): void {
    this.host.flush();
    const records = this.native.takeLocal(names);
    this.ungate(names);
    this.writeRecords(records);
  }

  private writeRecords(records: { head: string; payload: Buffer }[]): void {
    this.writeDirect(
      records.map(({ head, payload }) => ({ body: payload, attachments: JSON.parse(head)[ATTACHMENTS] })),
    );
  }

  close(): void {
    this.socket.conn.off("close", this.onAbort);
    this.native.close();
  }

  /** Whether a kept message to these rooms is withheld, because each of them that the socket is in is gated. */
  isGated(rooms: ReadonlySet<unknown>, isLocal: boolean): boolean {
    if (this.gated.size === 0 || rooms.size === 0) {
      return this.gated.has(null) && !(isLocal && this.isResumed);
    }
    const own = this.socket.rooms;
    const [fewer, more] = own.size < rooms.size ? [own, rooms] : [rooms, own];
    for (const room of fewer) {
      if (more.has(room) && !this.gated.has(nameOf(room))) {
        return false;
      }
    }
    return true;
  }

  isReplayed(name: RoomName): boolean {
    return this.replayed.has(name);
  }

  /** Writes direct records from the queue of the engine. The memory of their payloads may be reused after the call. */
  write(payloads: Payload[]): void {
    payloads.forEach(() => this.native.read());
    this.writeDirect(payloads);
  }

  /** Writes replayed messages and controls. */
  private writeDirect(payloads: Payload[]): void {
    const { socket, host } = this;
    const { packets } = host;
    const readable = payloads.flatMap((payload) => this.readable(payload) ?? []);
    for (const payload of readable) {
      if (this.revoked.size > 0) {
        const [, control] = packets.decode(payload) as [string, { tickets?: [string, string | null][] }];
        control?.tickets?.forEach(([name, ticket]) => ticket === null && this.revoked.delete(name));
      }
      const needsTrailer = host.hasRecovery() && packets.endsInText(payload);
      socket.client.writeToEngine(
        packets.event(payload, undefined, needsTrailer ? null : undefined).encoded(),
        {},
      );
    }
    this.uncredited += payloads.reduce((bytes, { body }) => bytes + body.length, 0);
    this.credit();
    // After the writes, so that a message that a listener emits overtakes none of them.
    for (const payload of socket.listenersAnyOutgoing?.().length ? readable : []) {
      const data = fromDirect(packets.decode(payload));
      if (data) {
        socket.notifyOutgoingListeners?.({ data });
      }
    }
  }

  /** The payload of a record, unless its sender has used a parser that this server cannot read. */
  private readable({ body, attachments }: Payload): Payload | undefined {
    try {
      const payload = this.host.packets.open({
        body: attachments.length > 0 ? Buffer.from(body) : body,
        attachments,
      });
      return this.awaitsReport ? this.withoutComplete(payload) : payload;
    } catch (error) {
      this.host.warn("parser", `roomcast left a message out of a replay: ${(error as Error).message}`);
      this.unreadable += 1;
      this.awaitsReport = true;
      this.native.unreadable();
      return undefined;
    }
  }

  /** Corrects the verdicts that the engine had queued before it learned of an unreadable message. */
  private withoutComplete(payload: Payload): Payload {
    const { packets } = this.host;
    const [name, control] = packets.decode(payload) as [
      unknown,
      { rejoined?: [RoomName, string | null][] } | undefined,
    ];
    if (name !== REPLAY_EVENT || !control?.rejoined) {
      return payload;
    }
    // The report covers all rooms, and so the whole namespace.
    this.awaitsReport = !control.rejoined.some(([room, reason]) => room === null && reason === LOST);
    return packets.encode([
      name,
      { ...control, rejoined: control.rejoined.map(([room, reason]) => [room, reason ?? LOST]) },
    ]);
  }

  /** The page must have a ticket before it can tell that it has joined. The engine's own control only arrives in a later turn. */
  private writeNewTickets(): void {
    const record = this.native.takeNewTickets();
    if (record) {
      this.writeDirect([{ body: record.payload, attachments: [] }]);
    }
  }

  /** Backpressure: the engine sends more of a replay once the transport has drained the write buffer. */
  private credit(): void {
    const { conn } = this.socket;
    if (this.uncredited < CREDIT_BYTES || this.awaitsFlush) {
      return;
    }
    if (conn.writeBuffer.length === 0) {
      this.native.written(this.uncredited);
      this.uncredited = 0;
      return;
    }
    this.awaitsFlush = true;
    conn.once("drain", () => {
      this.native.written(this.uncredited);
      [this.uncredited, this.awaitsFlush] = [0, false];
    });
  }

  /** A disconnect does not wait for the gate, so the live messages behind it go first. */
  private writeHeld(lastBroadcast: number): void {
    if (this.stage !== "connected") {
      return;
    }
    if (this.gated.size > 0) {
      this.host.flush();
    }
    const records = this.native.takeHeld(lastBroadcast);
    if (records.length > 0) {
      this.writeRecords(records);
    }
  }

  /** An application that removes a client disconnects it before the engine's control can arrive. */
  private writeRevoked(): void {
    if (this.revoked.size > 0 && this.stage === "connected") {
      this.socket.packet({
        type: EVENT,
        data: [REPLAY_EVENT, { tickets: Array.from(this.revoked, (name) => [name, null]) }],
      });
      this.revoked.clear();
    }
  }

  private gate(names: RoomName[]): void {
    for (const name of names) {
      this.gated.add(name);
      this.replayed.add(name);
    }
  }

  private ungate(names: RoomName[]): void {
    names.forEach((name) => this.gated.delete(name));
  }
}
