// TypeScript usage that the compiler must accept or reject. `pages.test.mjs` compiles it.

import {
  Emitter,
  type BroadcastOperator,
  type KeyOptions,
  type Keys,
  type PresenceChange,
  type ReleaseReason,
  type RoomcastAdapter,
  createAdapter,
  informPresence,
  serveByKey,
  watchPresence,
  watchPresenceCount,
} from "roomcast";
import { keepUp, listPresence } from "roomcast/client";
import { Server } from "socket.io";
import type { Socket } from "socket.io-client";

interface Events {
  news: (text: string, count?: number) => void;
  bye: () => void;
}

interface ServerSideEvents {
  reload: (what: string[]) => void;
}

const typed = new Emitter<Events, ServerSideEvents>({ seeds: ["chat:7946"] });
typed.emit("bye");
typed.of("/shop").to("lobby").except(["den", 7]).volatile.emit("news", "open", 1);
typed.serverSideEmit("reload", ["prices"]);
// @ts-expect-error: the text is missing
typed.to("lobby").emit("news");
// @ts-expect-error: the text is a number
typed.of("/shop").emit("news", 1);
// @ts-expect-error: no event has this name
typed.compress(false).emit("new", "open");
// @ts-expect-error: the argument is no list
typed.serverSideEmit("reload", "prices");

// Without types, any event is fine.
const emitter = new Emitter({ seeds: ["chat:7946"] });
const forward = (to: Emitter | BroadcastOperator, event: string, ...args: unknown[]): true =>
  to.emit(event, ...args);
forward(emitter.to("lobby"), "news", { text: "open" });
emitter.serverSideEmit("anything", 1, "two");

const adapter: new (nsp: any) => RoomcastAdapter = createAdapter();
const io = new Server<Events>({ adapter: createAdapter() });
io.adapter(createAdapter());
export class Logging extends adapter {}
void (io.of("/").adapter as RoomcastAdapter).allRooms();

const leaves = (changes: PresenceChange[]) =>
  changes.filter(({ type }) => type === "left").map(({ key }) => key);
void watchPresence(io, "lobby").then((people) =>
  people.on("change", leaves).on("close", () => people.missing.join()),
);
void watchPresence(io.of("/shop"), "lobby", { key: ({ data }) => data.user?.id }).then(
  (people) => people.list()[0].clients[0].node,
);
void watchPresenceCount(io, "lobby").then((players) => players.on("change", (count) => count.toFixed()));
informPresence(io, "people", {
  rooms: "lobby",
  value: ({ key, clients }) => ({ key, devices: clients.length }),
}).close();
informPresence(io, "people", { rooms: ["lobby", "shop"], value: () => true });
// @ts-expect-error: what clients see has to be chosen
informPresence(io, "people", { rooms: (room) => room.startsWith("chat-") });
// @ts-expect-error: so have the rooms
informPresence(io, "people", { value: () => true });
const show = (people: Map<string, number>, room: string) => console.log(room, people.get("ann")?.toFixed());
const end: () => void = listPresence(
  null as unknown as Socket<{ people: (...list: any[]) => void }, { join: (room: string) => void }>,
  "people",
  show,
);
end();
createAdapter({ presenceData: ({ data }) => ({ user: data.user }) });

// `keepUp` adds `rejoined` to typed events, and the result remains interchangeable with the socket.
declare const typedPage: Socket<Events, ServerSideEvents>;
let kept = keepUp(typedPage)
  .on("rejoined", (room, ticket, isComplete, reason) =>
    console.log(room?.length, ticket?.length, isComplete satisfies boolean, reason?.length),
  )
  .on("news", (text) => text.length)
  .once("rejoined", (room) => room satisfies string | null)
  .off("rejoined");
kept.emit("reload", ["prices"]);
// @ts-expect-error: the room may be null
kept.on("rejoined", (room) => room.length);
// @ts-expect-error: there is no such event
kept.on("olds", () => {});
kept = typedPage;
listPresence(kept, "people", () => {});
declare const untypedPage: Socket;
keepUp(untypedPage).on("rejoined", (room) => room.length);
declare const ownRejoined: Socket<{ rejoined: (count: number) => void }>;
keepUp(ownRejoined).on("rejoined", (count) => count.toFixed());

// Seeds can be a function, and a program that reads its `RoomcastOptions` still gets a list.
void new Emitter({ seeds: async () => ["chat:7946"] });
export const seedList = ({ seeds = [] }: import("roomcast").RoomcastOptions): string => seeds.join(",");

const keys: Keys = serveByKey(io, {
  keyOf: (request) => new URL(request.url, "http://x").searchParams.get("doc"),
  onRelease: async (key, reason) => console.log(key.length, reason satisfies ReleaseReason),
  idleMs: 60_000,
});
keys.adopt("game");
void keys.claim("cleanup").then((isHeld) => isHeld satisfies boolean);
serveByKey(io);
serveByKey(io, { onRelease: (key) => key.length, idleMs: undefined } satisfies KeyOptions);
serveByKey(io, { keyOf: ({ headers }) => headers.host, onRelease() {} });
// @ts-expect-error: keyOf needs onRelease
serveByKey(io, { keyOf: () => "game" });
serveByKey(io, { keyOf: async () => "game", onRelease() {}, rebalance: true }).holds(
  "game",
) satisfies boolean;
// @ts-expect-error: a key is a string
serveByKey(io, { keyOf: async () => 7, onRelease() {} });
// @ts-expect-error: there is no such reason
serveByKey(io, { onRelease: (_, reason) => reason === "crash" });
// @ts-expect-error: a key is a string
keys.adopt(7);
