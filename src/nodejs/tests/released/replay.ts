// Replay, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import { rejoin } from "roomcast";
import type { RejoinOptions, RejoinReason } from "roomcast";
import {
  type ClientSocket,
  type IncompleteReason,
  type RejoinedEvents,
  type RejoinedListener,
  keepUp,
} from "roomcast/client";
import type { Socket } from "socket.io";
import { type Socket as PageSocket, io as connect } from "socket.io-client";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: RejoinOptions = { since: undefined, onIncomplete: undefined };

export function rooms(socket: Socket): Promise<boolean>[] {
  return [
    rejoin(socket, "lobby"),
    rejoin(socket, 7),
    rejoin(socket, ["den", 8]),
    rejoin({ join: () => {} }, "lobby"),
  ];
}

export function replay(socket: Socket): Promise<boolean>[] {
  const reasons: RejoinReason[] = ["expired", "evicted", "lost", "unkept", "invalid", "pending"];
  const all: RejoinOptions[] = [
    {},
    { since: new Date() },
    { since: Date.now(), onIncomplete: (reason) => reasons.push(reason) },
  ];
  return all.map((options) => rejoin(socket, ["lobby", 7], options));
}

interface Events {
  news: (text: string) => void;
}

export function page(typed: PageSocket<Events>): RejoinedEvents {
  const reasons: IncompleteReason[] = ["expired", "evicted", "lost", "unkept", "invalid", "a later reason"];
  const listener: RejoinedListener = (
    room: string | null,
    ticket: string | null,
    isComplete: boolean,
    reason?: string,
  ) => {
    console.log(room, ticket, isComplete, reason);
  };
  listener(null, null, true);
  const socket = keepUp(typed);
  socket.on("rejoined", listener).once("rejoined", listener).off("rejoined", listener).off("rejoined");
  socket.on("rejoined", (room, ticket, isComplete, reason) =>
    console.log(room?.length, ticket?.length, isComplete, reason && reasons.push(reason)),
  );
  socket.on("news", (text) => text.toUpperCase());
  const plain: typeof socket = typed;
  console.log(plain);
  return keepUp(connect("http://localhost:3000"));
}

export function untypedPage(): void {
  const socket: PageSocket = keepUp(connect("http://localhost:3000"));
  socket.on("rejoined", (room: string | null, ticket: string | null, isComplete: boolean) =>
    console.log(room, ticket, isComplete),
  );
  const minimal: ClientSocket = {
    on: (event: string, listener: (...data: any[]) => void) => [event, listener],
  };
  keepUp<ClientSocket>(minimal);
}
