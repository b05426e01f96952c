// The API for servers, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import type { EventEmitter } from "node:events";
import { createServer } from "node:http";
import {
  Emitter,
  Node,
  alongside,
  countSockets,
  createAdapter,
  exemptFromRebalancing,
  flush,
} from "roomcast";
import type {
  AdapterConstructor,
  FlushError,
  FlushOptions,
  Logger,
  Member,
  NodeOptions,
  RoomcastAdapter,
  RoomcastOptions,
  SeedFunction,
  Selection,
} from "roomcast";
import { Server, type Socket } from "socket.io";
import type { Adapter } from "socket.io-adapter";

const options: RoomcastOptions = {
  cluster: "chat",
  id: "chat-1",
  listen: "0.0.0.0:7946",
  advertise: "10.0.0.7",
  seeds: ["chat:7946"],
  secret: "5f",
  alsoAccept: ["5e"],
  memoryBytes: 64 << 20,
  queueBytes: 64 << 20,
  requestsTimeout: 5000,
  recoveryBytes: 64 << 20,
  clientMemoryBytes: 1 << 24,
  maxFrameBytes: 1 << 25,
  partialSockets: true,
  keepMissed: true,
  maxDataBytes: 1024,
  presenceData: (socket: Socket) => ({ user: socket.data.user }),
  maxNamespaces: 100,
  anyServer: false,
  findWorkers: false,
  allClusters: ["chat", "game"],
  failureDomain: "zone-a",
  batchWrites: true,
  rebalance: "web",
};
const some: RoomcastOptions = { seeds: ["chat:7946"], secret: process.env.ROOMCAST_SECRET };
const none: RoomcastOptions = {};

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [NodeOptions, RoomcastOptions, FlushOptions] = [
  {
    seeds: undefined,
    clientMemoryBytes: undefined,
    maxFrameBytes: undefined,
    findWorkers: undefined,
    logger: undefined,
    allClusters: undefined,
    failureDomain: undefined,
    batchWrites: undefined,
    rebalance: undefined,
  },
  {
    cluster: undefined,
    id: undefined,
    listen: undefined,
    advertise: undefined,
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
  { timeout: undefined },
];

export function start(lines: string[]): Promise<void> {
  const least: Logger = { error: (message) => lines.push(message), warn: (message) => lines.push(message) };
  const loggers: Logger[] = [
    least,
    { ...least, info: (message) => lines.push(message), debug: (message) => lines.push(message) },
    console,
  ];
  const functions: SeedFunction[] = [() => ["chat:7946"] as const, async () => ["chat:7946"]];
  const all: NodeOptions[] = [
    options,
    { findWorkers: "name", rebalance: false },
    ...loggers.map((logger) => ({ logger })),
    ...functions.map((seeds) => ({ seeds })),
  ];
  for (const each of all) {
    console.log(createAdapter(each), new Emitter(each), new Node(each));
  }
  return new Node().ready();
}

export async function serve(): Promise<void> {
  const node: Node = new Node(options);
  new Node(some);
  const events: EventEmitter = node;
  const names: string[] = [node.id, node.address, node.serveStatus("127.0.0.1:9090")];
  const reason: string | null = node.whyNotReady();
  node.members().forEach((member: Member) => {
    const { id, address, state }: { id: string; address: string; state: string } = member;
    const isKnown = ["live", "suspect", "unreachable", "leaving", "dead"].includes(member.state);
    console.log(id, address, state, isKnown, member.state === "live");
  });
  node.on("join", ({ id, address }) => console.log(id, address));
  node.on("state", ({ id, state }: { id: string; state: Member["state"] }) => console.log(id, state));
  node.once("leave", ({ id }: { id: string }) => console.log(id));
  node.on("lost", (lost: { id: string; messages: number; outgoing: boolean }) => console.log(lost));

  const io = new Server(createServer(), { adapter: createAdapter(node) as any });
  const adapters: (new (nsp: any) => RoomcastAdapter)[] = [
    createAdapter(),
    createAdapter(none),
    createAdapter(options),
  ];
  io.adapter(adapters[0] as any);
  await useAdapter(io.of("/").adapter as unknown as RoomcastAdapter);
  console.log(events, names, reason);

  node.leave();
  await io.close();
  const drained: Promise<void> = node.drain();
  await drained;
}

async function useAdapter(adapter: RoomcastAdapter): Promise<void> {
  adapter.requestsTimeout = 1000;
  const waiting: [number, number] = [adapter.requests.size, adapter.ackRequests.size];
  const rooms: Set<string> = await adapter.allRooms();
  const sockets: Set<string> = await adapter.sockets(new Set(["lobby"]));
  const servers: number = await adapter.serverCount();
  const selected = { rooms: new Set(["lobby"]), except: new Set(["den"]), flags: { local: true } };
  const remote: any[] = await adapter.fetchSockets(selected);
  adapter.broadcast({ type: 2, data: ["said", "text"] }, selected);
  adapter.broadcastWithAck(
    { type: 2, data: ["said"] },
    selected,
    (clients: number) => console.log(clients),
    (...args: any[]) => console.log(args),
  );
  adapter.addSockets(selected, ["hall"]);
  adapter.delSockets(selected, ["hall"]);
  adapter.disconnectSockets(selected, true);
  adapter.serverSideEmit(["reload", "prices"]);
  adapter.addAll("id", new Set(["lobby"]));
  adapter.delAll("id");
  adapter.on("create-room", (room: string) => console.log(room));
  await adapter.close();
  console.log(waiting, rooms, sockets, servers, remote);
}

export function migrate(redisAdapter: (nsp: any) => any): Server {
  const adapter: AdapterConstructor = createAdapter(new Node());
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
  const selections: Selection[] = [
    io,
    io.of("/shop"),
    io.to("lobby").except("den"),
    { in: (rooms: string[]) => rooms },
  ];
  const counts: Promise<number>[] = selections.map((selection) => countSockets(selection));
  console.log(await Promise.all(counts));
}

export async function post(io: Server<{ say: (text: string) => void }>, node: Node): Promise<string[]> {
  const options: FlushOptions = { timeout: 1000 };
  const flushes: Promise<void>[] = [
    flush(io),
    flush(io.of("/chat"), options),
    node.flush(),
    node.flush(options),
  ];
  try {
    await Promise.all(flushes);
    return [];
  } catch (error) {
    const failure: Error = error as FlushError;
    return [failure.message, ...(error as FlushError).missing];
  }
}

export function exempt(socket: Socket, isExempt: boolean): void {
  exemptFromRebalancing(socket);
  exemptFromRebalancing(socket, isExempt);
}

/** Programs extend the class, too. */
export class Watched extends Node {
  override members(): Member[] {
    return super.members().filter(({ state }) => state !== "dead");
  }
}
