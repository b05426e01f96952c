// The servers and clients of one measurement, and what a server has used.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

export const require = createRequire(new URL("../../../src/nodejs/", import.meta.url));
const { io } = require("socket.io-client");
const { keepUp } = require("./dist/client.js");

export const SECRET = "5f".repeat(32);
const ANY_PORT = "127.0.0.1:0";
const DEADLINE_MS = 120_000;
const TICK_MS = 10;

const stoppers = [];

export function stopLater(stop) {
  stoppers.push(stop);
}

export async function stopAll() {
  while (stoppers.length > 0) await stoppers.pop()();
}

export async function until(what, condition) {
  const end = Date.now() + DEADLINE_MS;
  while (!(await condition())) {
    if (Date.now() > end) throw new Error(`waited in vain for ${what}`);
    await sleep(5);
  }
}

export async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

/** Starts a program, and waits for a pattern in its output. */
export async function start([program, ...args], pattern, env = {}) {
  const child = spawn(program, args, { env: { PATH: process.env.PATH, ...env } });
  stopLater(() => child.kill("SIGKILL"));
  let [output, hasEnded] = ["", false];
  [child.stdout, child.stderr].forEach((stream) => stream.on("data", (chunk) => (output += chunk)));
  child.on("close", () => (hasEnded = true));
  await until(program, () => hasEnded || pattern.test(output));
  if (!pattern.test(output)) throw new Error(`${program} has ended:\n${output}`);
  return { pid: child.pid, match: pattern.exec(output) };
}

/** Starts the server `returns`, which rejoins the rooms in a client's `auth` one by one. With this pause, it emits next to nothing. */
export async function startServer(command, env) {
  const addresses = { ROOMCAST_HTTP: ANY_PORT, ROOMCAST_ADMIN: ANY_PORT, ROOMCAST_LISTEN: ANY_PORT };
  const settings = {
    ...addresses,
    ROOMCAST_ID: "a",
    ROOMCAST_SECRET: SECRET,
    ROOMS: 1,
    PAUSE_US: 1e9,
    ...env,
  };
  const { pid, match } = await start(command, /ready http=(\S+) admin=(\S+) listen=(\S+)\n/, settings);
  const read = (file) => readFileSync(`/proc/${pid}/${file}`, "utf8");
  const cpuMs = () =>
    read("stat")
      .split(" ")
      .slice(13, 15)
      .reduce((sum, ticks) => sum + TICK_MS * ticks, 0);
  return {
    url: `http://${match[1]}`,
    address: match[3],
    metrics: async () => (await fetch(`http://${match[2]}/metrics`)).text(),
    peakMiB: () => /VmHWM:\s*(\d+)/.exec(read("status"))[1] / 1024,
    /** The mean CPU time of an action, in milliseconds. The kernel counts in ticks, so a short one needs repeats. */
    async cpuOf(repeats, action) {
      const before = cpuMs();
      for (let repeat = 0; repeat < repeats; repeat++) await action();
      return (cpuMs() - before) / repeats;
    },
  };
}

export function newClient({ url }, rooms) {
  const options = {
    transports: ["websocket"],
    forceNew: true,
    autoConnect: false,
    reconnection: false,
    timeout: DEADLINE_MS,
    auth: { rooms },
  };
  const client = keepUp(io(url, options));
  stopLater(() => client.disconnect());
  return client;
}

/** Connects a client. Returns how long its calls of `rejoin` took, in milliseconds. */
export async function connect(client) {
  const [isComplete, microseconds] = await once(client.connect(), "joined", {
    signal: AbortSignal.timeout(DEADLINE_MS),
  });
  if (!isComplete) throw new Error("a replay was incomplete");
  return microseconds / 1000;
}
