// The API that 0.3.0 added, as TypeScript programs for 0.3.0 use it. A test compiles this file against the current types; nothing runs it. It
// is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import { Emitter, Node, createAdapter, rejoin } from "roomcast";
import type { NodeOptions, RejoinOptions, RejoinReason, RoomcastOptions, SeedFunction } from "roomcast";
import { type IncompleteReason, type RejoinedEvents, type RejoinedListener, keepUp } from "roomcast/client";
import { Cluster } from "roomcast/testing";
import type { ClientOptions, ClientSocket, ClusterOptions, Rule, Serve, Served, SocketIoServer, TestClient } from "roomcast/testing";
import { Server, type Socket } from "socket.io";
import { type Socket as PageSocket, io as connect } from "socket.io-client";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [NodeOptions, RejoinOptions, ClusterOptions, ClientOptions, Rule] = [
  { seeds: undefined, clientMemoryBytes: undefined },
  { since: undefined, onIncomplete: undefined },
  { timeoutMs: undefined },
  { namespace: undefined, prepare: undefined },
  { cut: undefined, loss: undefined, delayMs: undefined },
];

export function start(): Promise<void> {
  const fixed: RoomcastOptions = { seeds: ["chat:7946"], clientMemoryBytes: 1 << 24 };
  const functions: SeedFunction[] = [() => ["chat:7946"] as const, async () => ["chat:7946"]];
  const all: NodeOptions[] = [fixed, ...functions.map((seeds) => ({ ...fixed, seeds }))];
  for (const options of all) {
    console.log(createAdapter(options), new Emitter(options), new Node(options));
  }
  return new Node().ready();
}

export function replay(socket: Socket): Promise<boolean>[] {
  const reasons: RejoinReason[] = ["expired", "evicted", "lost", "unkept", "invalid", "pending"];
  const all: RejoinOptions[] = [{}, { since: new Date() }, { since: Date.now(), onIncomplete: (reason) => reasons.push(reason) }];
  return all.map((options) => rejoin(socket, ["lobby", 7], options));
}

interface Events {
  news: (text: string) => void;
}

export function page(typed: PageSocket<Events>): RejoinedEvents {
  const reasons: IncompleteReason[] = ["expired", "evicted", "lost", "unkept", "invalid", "a later reason"];
  const listener: RejoinedListener = (room: string | null, ticket: string | null, isComplete: boolean, reason?: string) => {
    console.log(room, ticket, isComplete, reason);
  };
  listener(null, null, true);
  const socket = keepUp(typed);
  socket.on("rejoined", listener).once("rejoined", listener).off("rejoined", listener).off("rejoined");
  socket.on("rejoined", (room, ticket, isComplete, reason) => console.log(room?.length, ticket?.length, isComplete, reason && reasons.push(reason)));
  socket.on("news", (text) => text.toUpperCase());
  const plain: typeof socket = typed;
  console.log(plain);
  return keepUp(connect("http://localhost:3000"));
}

const serve: Serve<Server> = (options: RoomcastOptions) => new Server(0, { adapter: createAdapter(options) });

export async function clusters(): Promise<void> {
  const options: ClusterOptions = { timeoutMs: 5000 };
  const cluster: Cluster<Server> = await Cluster.start(3, serve);
  const app = await Cluster.start(3, async (given) => ({ io: await serve(given), name: "chat" }), options);
  const io: Server = cluster.server(0);
  const minimal: SocketIoServer = { of: (namespace: string) => ({ adapter: namespace }), close: () => {} };
  const served: Served[] = [io, { io }, minimal];
  const texts: string[] = [app.server(0).name, cluster.url(0), cluster.trace()];
  console.log(served, texts);
  const runs: Promise<void>[] = [Cluster.run(3, serve, faults), Cluster.run(3, serve, (running) => running.server(0).emit("news"), options)];
  await Promise.all(runs);
}

export function faults(cluster: Cluster): Promise<void>[] {
  const rule: Rule = { cut: false, loss: 0.1, delayMs: 20 };
  return [
    cluster.partition([0], [1, 2]),
    cluster.isolate(0),
    cluster.delay([0], [1, 2], 80),
    cluster.disturb(0, 1, rule),
    cluster.disturb(1, 0, {}),
    cluster.heal(),
    cluster.kill(0),
    cluster.shutDown(1),
    cluster.restart(0),
    cluster.converged(),
    cluster.eventually(() => true),
    cluster.eventually(async () => 1, "it holds"),
    cluster.sleep(10),
    cluster.close(),
  ];
}

export async function clients(cluster: Cluster): Promise<void> {
  const options: ClientOptions = { namespace: "/shop", prepare: keepUp, auth: { token: "bob" } };
  const ann: TestClient = await cluster.client(0);
  const bob: TestClient = await cluster.client(1, options);
  ann.emit("say", "lobby", 7);
  const joined: { ok: boolean } = await bob.emitWithAck("join", "lobby", 7);
  const said: string = await bob.next("said");
  const count: number = bob.count("said");

  const socket: ClientSocket = ann.socket;
  const isConnected: boolean = socket.connected;
  socket.on("said", (text: string) => text.length);
  socket.onAny((event, ...data) => console.log(event.length, data));
  socket.emit("say", joined, said, count);
  const response: string = await socket.emitWithAck("ask", isConnected);
  console.log(response);
  socket.disconnect();
  socket.connect();
}
