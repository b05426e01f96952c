// The API that 0.1.1 and 0.2.0 added, as TypeScript programs for 0.2.0 use it. A test compiles this file against the current types; nothing
// runs it. It is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import type { EventEmitter } from "node:events";
import {
  Emitter,
  Node,
  alongside,
  closeInSlices,
  countSockets,
  createAdapter,
  informPresence,
  rejoin,
  watchPresence,
  watchPresenceCount,
} from "roomcast";
import type {
  AdapterConstructor,
  BroadcastOperator,
  DefaultEventsMap,
  InformOptions,
  NamespaceOrServer,
  PresenceChange,
  PresenceCount,
  PresenceKey,
  PresenceList,
  PresenceOptions,
  Present,
  PresentClient,
  RoomcastAdapter,
  RoomcastOptions,
  Selection,
  Slices,
} from "roomcast";
import { type ClientSocket, keepUp, listPresence } from "roomcast/client";
import { Server, type Socket } from "socket.io";
import type { Adapter } from "socket.io-adapter";
import { type Socket as PageSocket, io as connect } from "socket.io-client";

const options: RoomcastOptions = {
  partialSockets: true,
  keepMissed: true,
  maxDataBytes: 1024,
  presenceData: (socket: Socket) => ({ user: socket.data.user }),
  maxNamespaces: 100,
  anyServer: false,
};

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [RoomcastOptions, Slices, PresenceOptions] = [
  {
    cluster: undefined,
    id: undefined,
    listen: undefined,
    advertise: undefined,
    seeds: undefined,
    secret: undefined,
    alsoAccept: undefined,
    memoryBytes: undefined,
    queueBytes: undefined,
    requestsTimeout: undefined,
    partialSockets: undefined,
    keepMissed: undefined,
    recoveryBytes: undefined,
    maxDataBytes: undefined,
    presenceData: undefined,
    maxNamespaces: undefined,
    anyServer: undefined,
  },
  { clientsPerSlice: undefined, intervalMs: undefined, timeoutMs: undefined },
  { key: undefined },
];

export function serve(redisAdapter: (nsp: any) => any): Server {
  const adapter: AdapterConstructor = createAdapter(new Node(options));
  const both: AdapterConstructor = alongside(createAdapter(options), redisAdapter);
  const io = new Server({ adapter });
  io.adapter(both);
  const constructed: RoomcastAdapter = new adapter(io.of("/"));
  const adapters: Adapter[] = [constructed, adapter(io.of("/"))];
  const waiting: ReadonlyMap<number, unknown>[] = [constructed.requests, constructed.ackRequests];
  console.log(adapters, waiting);
  return io;
}

export async function clients(io: Server): Promise<void> {
  const selections: Selection[] = [io, io.of("/shop"), io.to("lobby").except("den"), { in: (rooms: string[]) => rooms }];
  const counts: Promise<number>[] = selections.map((selection) => countSockets(selection));
  console.log(await Promise.all(counts));
  const slices: Slices = { clientsPerSlice: 50, intervalMs: 200, timeoutMs: 15_000 };
  const closed: Promise<void>[] = [closeInSlices(io), closeInSlices(io, {}), closeInSlices(io, slices)];
  await Promise.all(closed);
}

export function replay(socket: Socket): Promise<boolean>[] {
  return [rejoin(socket, "lobby"), rejoin(socket, 7), rejoin(socket, ["den", 8]), rejoin({ join: () => {} }, "lobby")];
}

export async function presence(io: Server): Promise<void> {
  const key: PresenceKey = (client: PresentClient) => {
    const { id, node, data }: { id: string; node: string; data: { user?: string } } = client;
    return data.user ?? `${node} ${id}`;
  };
  const keys: PresenceKey[] = [key, () => 7, () => null, () => undefined];
  const places: NamespaceOrServer[] = [io, io.of("/shop"), { adapter: io.of("/").adapter }];
  const byUser: PresenceOptions = { key: keys[0] };
  const watched: Promise<PresenceList>[] = [watchPresence(io, "lobby"), watchPresence(io, "lobby", {}), watchPresence(places[1], "lobby", byUser)];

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
  const sameCount: PresenceCount = players.on("change", (now) => now.toFixed()).on("close", () => console.log("closed"));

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

export function page(): void {
  const socket: PageSocket = keepUp(connect("http://localhost:3000"));
  socket.on("rejoined", (room: string | null, ticket: string | null, isComplete: boolean) => console.log(room, ticket, isComplete));
  const minimal: ClientSocket = { on: (event: string, listener: (...data: any[]) => void) => [event, listener] };
  keepUp<ClientSocket>(minimal);
  const end: () => void = listPresence<number>(socket, "people", (people, room) => console.log(room.length, people.get("ann")?.toFixed()));
  end();
  listPresence(minimal, "people", (people: Map<string, { name: string }>) => console.log(people));
}

interface Events {
  news: (text: string, count?: number) => void;
}

interface ServerSideEvents {
  reload: (what: string[]) => void;
}

export function publish(): void {
  const emitter = new Emitter<Events, ServerSideEvents>({ seeds: ["chat:7946"], keepMissed: true });
  const shop: Emitter<Events, ServerSideEvents> = emitter.of("/shop");
  const lobby: BroadcastOperator<Events> = shop.to("lobby").in(7).except("den").compress(false).volatile;
  const isSent: true = lobby.emit("news", "open", 1);
  shop.serverSideEmit("reload", ["prices"]);
  const untyped: Emitter<DefaultEventsMap, DefaultEventsMap> = new Emitter();
  untyped.emit("anything", isSent, 1);
  new Emitter<Events>().serverSideEmit("anything", 1);
}
