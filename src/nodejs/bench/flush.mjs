// What `flush` costs a handler that emits and then acknowledges: the latency of a single author, and the throughput of many. Three servers with
// replay each have a reader in the room, and all authors are on the first one.
// `node bench/flush.mjs 5` for five rounds, after `npm run build` and `npm run addon published`.

import { fork } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { Node, createAdapter, flush, rejoin } from "../dist/index.js";

const AUTHORS = 100;
const SECONDS = 3;
const TEXT = "x".repeat(256);

const args = process.argv.slice(2);
if (args[0] === "server") {
  await serve(args.slice(1));
} else {
  await compare(Number(args[0] ?? 5));
}

/** @param {string[]} seeds */
async function serve(seeds) {
  const node = new Node({ listen: "127.0.0.1:0", secret: "5f".repeat(32), seeds, keepMissed: true });
  const http = createServer();
  const io = new Server(http, { adapter: createAdapter(node) });
  io.on("connection", async (socket) => {
    socket.on("post", async (text, flushes, acknowledge) => {
      io.to("lobby").emit("posted", text);
      if (flushes) await flush(io);
      acknowledge();
    });
    if (socket.handshake.auth.reads) await rejoin(socket, "lobby");
  });
  await once(http.listen(0, "127.0.0.1"), "listening");
  process
    .on("disconnect", () => process.exit())
    .send({ address: node.address, url: `http://127.0.0.1:${http.address().port}` });
}

/** @param {number} rounds */
async function compare(rounds) {
  const servers = [];
  while (servers.length < 3) {
    const [server] = await once(
      fork(import.meta.filename, ["server", ...servers.map(({ address }) => address)]),
      "message",
    );
    servers.push(server);
  }
  await Promise.all(servers.map(({ url }) => open(url, true)));
  const authors = await Promise.all(Array.from({ length: AUTHORS }, () => open(servers[0].url, false)));
  const results = { with: [], without: [] };
  // The first round warms up.
  for (let round = 0; round <= rounds; round++) {
    for (const [name, rows] of Object.entries(results)) {
      const latencies = await post(authors.slice(0, 1), name === "with");
      const posts = await post(authors, name === "with");
      if (round > 0) rows.push({ latency: median(latencies), throughput: posts.length / SECONDS });
    }
  }
  const row = (field) =>
    Object.fromEntries(
      Object.entries(results).map(([name, rows]) => [
        name,
        Number(median(rows.map((it) => it[field])).toPrecision(3)),
      ]),
    );
  console.table({
    "one author: median time until the acknowledgement (ms)": row("latency"),
    [`${AUTHORS} authors: posts/s`]: row("throughput"),
  });
  process.exit();
}

/**
 * @param {string} url
 * @param {boolean} reads
 */
async function open(url, reads) {
  const socket = connect(url, { transports: ["websocket"], forceNew: true, auth: { reads } });
  await once(socket, "connect");
  return socket;
}

/**
 * Lets each author post, one message after the other. Returns the time of each post, in milliseconds.
 *
 * @param {import("socket.io-client").Socket[]} authors
 * @param {boolean} flushes
 */
async function post(authors, flushes) {
  const end = performance.now() + SECONDS * 1000;
  const times = [];
  const run = async (socket) => {
    for (let began = performance.now(); began < end; began = performance.now()) {
      await socket.emitWithAck("post", TEXT, flushes);
      times.push(performance.now() - began);
    }
  };
  await Promise.all(authors.map(run));
  return times;
}

/** @param {number[]} values */
function median(values) {
  return [...values].sort((a, b) => a - b)[values.length >> 1];
}
