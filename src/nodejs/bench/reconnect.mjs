// What it costs a server when many pages with `keepUp` return at once: its CPU time, and the longest stall of its event loop. A second server keeps
// emitting to their rooms. The baseline is the same reconnect without replay.
// `node bench/reconnect.mjs 500 5000`, after `npm run build` and `npm run addon published`. On Linux, `RUST` can name the example `returns` of
// `cargo build --release --workspace --example returns`: then the pages return to that server.

import { fork, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { monitorEventLoopDelay } from "node:perf_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { keepUp } from "../dist/client.js";
import { Node, createAdapter, rejoin } from "../dist/index.js";

const SECRET = "5f".repeat(32);
const ROOM_SIZE = 10;
/** The messages that each room gets while its pages are away. */
const MISSED = 5;
/** The pause between the messages that are emitted while the pages return, in milliseconds. */
const PAUSE_MS = 5;

const args = process.argv.slice(2);
if (args[0] === "server") {
  await serve(args[1] === "true", args.slice(2));
} else {
  const rows = {};
  for (const count of args.length > 0 ? args.map(Number) : [500, 5000]) {
    rows[`${count} pages, baseline`] = await measure(count, false);
    rows[`${count} pages, replay`] = await measure(count, true);
  }
  console.table(rows);
}

async function measure(count, keepMissed) {
  const target = await (process.env.RUST ? startRustServer : startServer)(keepMissed);
  const source = await startServer(keepMissed, target.address);
  const rooms = Math.ceil(count / ROOM_SIZE);
  const totals = { connects: 0, verdicts: 0, incomplete: 0, replayed: 0 };
  const pages = Array.from({ length: count }, (_, index) => {
    const options = {
      transports: ["websocket"],
      forceNew: true,
      reconnection: false,
      timeout: 120_000,
      auth: { rooms: [`room ${index % rooms}`] },
    };
    const decided = new Set();
    return keepUp(connect(target.url, options))
      .on("connect", () => (totals.connects += 1))
      .on("missed", () => (totals.replayed += 1))
      .on("disconnect", () => decided.clear())
      .on("rejoined", (room, _ticket, isComplete) => {
        totals.verdicts += decided.has(room) ? 0 : 1;
        decided.add(room);
        totals.incomplete += isComplete ? 0 : 1;
      });
  });
  // One verdict for the room and one for the namespace.
  const areBack = () => totals.connects >= count && (!keepMissed || totals.verdicts >= 2 * count);
  await until(areBack);
  pages.forEach((page) => page.io.engine.close());
  await until(async () => (await target.call("clients")) === 0);
  await source.call("emit", rooms);

  totals.connects = totals.verdicts = 0;
  await target.call("begin");
  const began = performance.now();
  pages.forEach((page) => page.connect());
  await until(areBack);
  const seconds = (performance.now() - began) / 1000;
  const { cpuMs, stallMs } = await target.call("end");
  pages.forEach((page) => page.disconnect());
  [target, source].forEach(({ child }) => child.kill("SIGKILL"));
  return {
    "CPU time (ms)": Math.round(cpuMs),
    "longest stall (ms)": Math.round(stallMs),
    "duration (s)": Number(seconds.toFixed(1)),
    "missing messages": count * MISSED - totals.replayed,
    "incomplete verdicts": totals.incomplete,
  };
}

async function until(condition) {
  const deadline = Date.now() + 120_000;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error("the pages did not get there within two minutes");
    await sleep(10);
  }
}

async function startServer(keepMissed, ...seeds) {
  const child = fork(new URL(import.meta.url), ["server", String(keepMissed), ...seeds]);
  const [addresses] = await once(child, "message");
  const call = async (...command) => {
    child.send(command);
    return (await once(child, "message"))[0];
  };
  return { ...addresses, child, call };
}

async function startRustServer(keepMissed) {
  const any = "127.0.0.1:0";
  const addresses = { ROOMCAST_HTTP: any, ROOMCAST_ADMIN: any, ROOMCAST_LISTEN: any };
  // With this pause, it emits nothing by itself.
  const env = {
    ...addresses,
    ROOMCAST_SECRET: SECRET,
    KEEP: String(Number(keepMissed)),
    ROOMS: "1",
    PAUSE_US: String(1e9),
  };
  const child = spawn(process.env.RUST, { env, stdio: ["ignore", "pipe", "ignore"] });
  const [, http, admin, address] = /http=(\S+) admin=(\S+) listen=(\S+)/.exec(
    (await once(child.stdout, "data"))[0],
  );
  // User and system time, in ticks of 10 ms.
  const cpuMs = () =>
    readFileSync(`/proc/${child.pid}/stat`, "utf8")
      .split(" ")
      .slice(13, 15)
      .reduce((sum, ticks) => sum + 10 * ticks, 0);
  let cpuBefore;
  const commands = {
    clients: async () =>
      Number(/^roomcast_clients\S* (\d+)/m.exec(await (await fetch(`http://${admin}/metrics`)).text())[1]),
    begin: () => (cpuBefore = cpuMs()),
    end: () => ({ cpuMs: cpuMs() - cpuBefore, stallMs: NaN }),
  };
  return { url: `http://${http}`, address, child, call: async (name) => commands[name]() };
}

async function serve(keepMissed, seeds) {
  const node = new Node({ listen: "127.0.0.1:0", seeds, secret: SECRET, keepMissed });
  const http = createServer();
  const io = new Server(http, { adapter: createAdapter(node) });
  io.on("connection", (socket) =>
    keepMissed ? rejoin(socket, socket.handshake.auth.rooms) : socket.join(socket.handshake.auth.rooms),
  );
  await once(http.listen({ port: 0, host: "127.0.0.1", backlog: 16_384 }), "listening");
  await until(() => node.members().length > seeds.length && !node.whyNotReady());

  const delays = monitorEventLoopDelay();
  let cpuBefore;
  const commands = {
    clients: () => io.of("/").sockets.size,
    emit: (rooms) => {
      for (let index = 0; index < rooms * MISSED; index++)
        io.to(`room ${index % rooms}`).emit("missed", index);
      let next = 0;
      setInterval(() => io.to(`room ${next++ % rooms}`).emit("live", next), PAUSE_MS);
    },
    begin: () => {
      cpuBefore = process.cpuUsage();
      delays.enable();
    },
    end: () => {
      const { user, system } = process.cpuUsage(cpuBefore);
      return { cpuMs: (user + system) / 1000, stallMs: delays.max / 1e6 };
    },
  };
  process.on("message", ([name, argument]) => process.send(commands[name](argument) ?? {}));
  process.on("disconnect", () => process.exit());
  process.send({ url: `http://127.0.0.1:${http.address().port}`, address: node.address });
}
