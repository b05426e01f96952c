// Servers for the `alongside` tests, with links and Redis connections that the test controls.

import { once } from "node:events";
import { createServer } from "node:http";
import { connect, createServer as createTcpServer } from "node:net";
import { Server } from "socket.io";
import { Node, alongside, createAdapter } from "../../dist/index.js";
import { SECRET, startClient, until } from "../cluster.mjs";
import { closing, redis } from "./old-adapters.mjs";

export const TEST_OPTIONS = { skip: !redis && "redis-server", timeout: 250_000 };
/** A timeout that no test reaches, in milliseconds. */
export const NEVER_MS = 600_000;

/** A server with one client in the rooms "all" and `name`. The "n" events go to `got` on the client and to `heard` on the server. */
export async function startServer(name, adapter, options) {
  const http = createServer();
  const io = new Server(http, { adapter, ...options });
  const server = { name, io, adapter: io.of("/").adapter, got: [], heard: [] };
  io.on("connection", (socket) => {
    socket.data.on = name;
    socket.join(["all", name]);
  });
  io.on("n", (...args) => server.heard.push(args));
  io.on("name", (ack) => ack(name));
  await once(http.listen(0, "127.0.0.1"), "listening");
  server.url = `http://127.0.0.1:${http.address().port}`;
  const { client, socket } = await startClient(server);
  client.on("n", (...args) => server.got.push(args)).on("name", (ack) => ack(name));
  closing.push(() => Promise.all([client.close(), io.close()]));
  return Object.assign(server, { client, socket });
}

/** A server with `alongside` that dials no peer until `link` is called. */
export async function startUnlinked(name, old, roomcast = {}, options = {}) {
  const node = new Node({ listen: "127.0.0.1:0", secret: SECRET, requestsTimeout: NEVER_MS, ...roomcast });
  closing.push(() => node.drain());
  node.lookAt = () => {};
  const link = (...others) =>
    Node.prototype.lookAt.call(
      node,
      "test",
      others.map((other) => other.node.address),
    );
  return Object.assign(await startServer(name, alongside(createAdapter(node), old), options), { node, link });
}

/** Waits until roomcast links these servers. */
export function untilLinked(servers) {
  return until("the servers are linked", () =>
    servers.every(({ adapter }) => adapter.native.servers() === servers.length),
  );
}

/** Waits until `receiver` has cut over, and accepts the messages of `sender` from roomcast only. */
export function untilCutOver(sender, receiver) {
  return until("the cutover is over", () => {
    sender.adapter.probeIfLinked();
    const cutover = receiver.adapter.cutovers.senders.get(sender.adapter.cutovers.id);
    return cutover?.passed[0] >= cutover?.cut;
  });
}

/** Waits until an old server's broadcasts and requests reach all servers. The official adapters do not signal when they have subscribed. */
export async function untilSubscribed(old, servers) {
  const subscribed = new Set();
  servers.forEach(({ client }) => client.once("subscribed", () => subscribed.add(client)));
  await until("all have subscribed", async () => {
    old.io.to("all").emit("subscribed");
    return (
      subscribed.size === servers.length &&
      (await old.adapter.serverCount()) === new Set([old, ...servers]).size
    );
  });
}

/** A proxy in front of Redis. While it is paused, its clients receive nothing. */
export async function startProxy() {
  const pairs = [];
  const proxy = createTcpServer((client) => {
    const upstream = connect(redis.port, "127.0.0.1");
    pairs.push([client, upstream]);
    [client, upstream].forEach((socket) => socket.setNoDelay().on("error", () => {}));
    client.pipe(upstream).pipe(client);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  closing.push(() => {
    proxy.close();
    pairs.flat().forEach((socket) => socket.destroy());
  });
  return {
    port: proxy.address().port,
    pause: () => pairs.forEach(([client]) => client.cork()),
    resume: () => pairs.forEach(([client]) => client.uncork()),
  };
}
