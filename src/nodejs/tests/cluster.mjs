// Servers in one process, each on an engine of its own, with official clients.

import { randomBytes } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { createAdapter } from "../dist/index.js";

// Test files run side by side, and a seed's port may go to another file's server. So each has its own secret, which its children inherit.
const isAlone = !process.env.NODE_TEST_CONTEXT || process.env.ROOMCAST_SLOW;
export const SECRET = (process.env.TEST_SECRET ??= isAlone ? "5f".repeat(32) : randomBytes(32).toString("hex"));

/** The address of a UDP socket that never answers. */
export async function silentAddress() {
  const socket = createSocket("udp4").bind(0, "127.0.0.1").unref();
  await once(socket, "listening");
  return `127.0.0.1:${socket.address().port}`;
}

/** Waits until a condition holds: far longer than that takes on a busy machine. */
export async function until(what, condition) {
  const end = Date.now() + 60_000;
  while (!(await condition())) {
    if (Date.now() > end) {
      throw new Error(`not within a minute: ${what}`);
    }
    await sleep(5);
  }
}

/** The metrics of a server, from the address of its status. */
export async function metrics(status) {
  return (await fetch(`http://${status}/metrics`)).text();
}

/** A server that runs, with its address for other servers and its URL for clients. */
export async function startServer(seeds = [], { Server: Class = Server, http = createServer(), port = 0, before, roomcast = {}, ...options } = {}) {
  const adapter = createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds, ...roomcast });
  const io = new Class(http, { adapter, ...options });
  const { node } = io.of("/").adapter;
  await before?.(node);
  http.listen(port, "127.0.0.1");
  await once(http, "listening");
  return { io, node, url: `http://127.0.0.1:${http.address().port}` };
}

/** Servers that know each other. */
export async function startCluster(count = 3, options = {}) {
  const servers = [await startServer([], options)];
  while (servers.length < count) {
    servers.push(await startServer([servers[0].node.address], options));
  }
  await until("the servers know each other", () =>
    servers.every(({ node }) => {
      const members = node.members();
      return members.length === count && members.every(({ state }) => state === "live") && !node.whyNotReady();
    }),
  );
  return servers;
}

/** A client. It does not reconnect by itself: that would keep the process of a failed test running. */
export function startConnecting(url, options = {}) {
  return connect(url, { transports: ["websocket"], forceNew: true, reconnection: false, ...options });
}

/** A client, with the socket on its server. */
export async function startClient({ io, url }, path = "/", options = {}) {
  const client = startConnecting(url + path, options);
  const [socket] = await Promise.all([once(io.of(path), "connection").then(([socket]) => socket), once(client, "connect")]);
  return { client, socket };
}

/** Keeps what a client gets. */
export function listen(client, event) {
  const got = [];
  client.on(event, (...args) => got.push(args));
  return got;
}
