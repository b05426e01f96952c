// The test kit, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import { createAdapter } from "roomcast";
import type { RoomcastOptions } from "roomcast";
import { keepUp } from "roomcast/client";
import { Cluster } from "roomcast/testing";
import type {
  ClientOptions,
  ClientSocket,
  ClusterOptions,
  Rule,
  Serve,
  Served,
  SocketIoServer,
  TestClient,
} from "roomcast/testing";
import { Server } from "socket.io";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: [ClusterOptions, ClientOptions, Rule] = [
  { timeoutMs: undefined, hosts: undefined },
  { namespace: undefined, prepare: undefined },
  { cut: undefined, loss: undefined, delayMs: undefined },
];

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
  const runs: Promise<void>[] = [
    Cluster.run(3, serve, faults),
    Cluster.run(3, serve, (running) => running.server(0).emit("news"), options),
  ];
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

export async function hosts(): Promise<void> {
  const options: ClusterOptions = { hosts: ["a", "a", "b", "c"] as const };
  const cluster: Cluster<Server> = await Cluster.start(4, serve, options);
  const poweredOff: Promise<void> = cluster.powerOff("a");
  await poweredOff;
  const added: Promise<number> = cluster.add("d");
  await cluster.client(await added);
  await Cluster.run(2, serve, (running) => running.powerOff("b"), { hosts: ["a", "b"] });
}
