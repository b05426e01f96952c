// Presence, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import type { EventEmitter } from "node:events";
import { informPresence, watchPresence, watchPresenceCount } from "roomcast";
import type {
  InformOptions,
  NamespaceOrServer,
  PresenceChange,
  PresenceCount,
  PresenceKey,
  PresenceList,
  PresenceOptions,
  Present,
  PresentClient,
} from "roomcast";
import { type ClientSocket, listPresence } from "roomcast/client";
import type { Server } from "socket.io";
import type { Socket as PageSocket } from "socket.io-client";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: PresenceOptions = { key: undefined };

export async function presence(io: Server): Promise<void> {
  const key: PresenceKey = (client: PresentClient) => {
    const { id, node, data }: { id: string; node: string; data: { user?: string } } = client;
    return data.user ?? `${node} ${id}`;
  };
  const keys: PresenceKey[] = [key, () => 7, () => null, () => undefined];
  const places: NamespaceOrServer[] = [io, io.of("/shop"), { adapter: io.of("/").adapter }];
  const byUser: PresenceOptions = { key: keys[0] };
  const watched: Promise<PresenceList>[] = [
    watchPresence(io, "lobby"),
    watchPresence(io, "lobby", {}),
    watchPresence(places[1], "lobby", byUser),
  ];

  const people: PresenceList = await watched[0];
  const list: Present[] = people.list();
  const size: number = people.size;
  const sameList: PresenceList = people
    .on("change", (changes) => {
      const typed: PresenceChange[] = changes;
      const types: ("came" | "changed" | "left")[] = changes.map(({ type }) => type);
      const present: Present[] = typed;
      console.log(types, present);
    })
    .on("close", () => console.log("closed"));

  const counted: Promise<PresenceCount> = watchPresenceCount(io.of("/shop"), "lobby");
  const players = await counted;
  const count: number = players.count;
  const sameCount: PresenceCount = players
    .on("change", (now) => now.toFixed())
    .on("close", () => console.log("closed"));

  for (const watch of [sameList, sameCount]) {
    const missing: string[] = watch.missing;
    const events: EventEmitter = watch;
    console.log(list, size, count, missing, events);
    watch.close();
  }
}

/** Tests of applications write these as literals. */
export const changes: PresenceChange[] = [
  { type: "came", key: "ann", clients: [{ id: "socket-1", node: "chat-1", data: { user: "ann" } }] },
  { type: "changed", key: "ann", clients: [] },
  { type: "left", key: "ann", clients: [] },
];

export function inform(io: Server): void {
  const value = (present: Present): unknown => {
    const { key, clients }: { key: string; clients: PresentClient[] } = present;
    return { key, devices: clients.length };
  };
  const all: InformOptions[] = [
    { value, rooms: "lobby" },
    { value, rooms: ["lobby", "den"] as const },
    { value, rooms: (room) => room.startsWith("chat-"), key: ({ data }) => data.user },
  ];
  for (const one of all) {
    const informing: { close(): void } = informPresence(io, "people", one);
    informing.close();
  }
}

export function page(socket: PageSocket, minimal: ClientSocket): void {
  const end: () => void = listPresence<number>(socket, "people", (people, room) =>
    console.log(room.length, people.get("ann")?.toFixed()),
  );
  end();
  listPresence(minimal, "people", (people: Map<string, { name: string }>) => console.log(people));
}
