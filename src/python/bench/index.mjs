// Compares the Python managers with python-socketio's Redis managers, on four workers with 96 WebSocket clients in rooms of four. Linux only.
//
//   node src/python/bench/index.mjs PYTHON [ROUNDS=3] [MODES=asgi,gevent]
//
// PYTHON has roomcast, uvicorn, websockets, gunicorn, gevent, packaging, redis and hiredis: `just bench-python` installs them. Each worker has
// its own port, so that the clients can be placed.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

const { io } = createRequire(new URL("../../../cluster-tests/js/", import.meta.url))("socket.io-client");
const [python, rounds = 3, modes = "asgi,gevent"] = process.argv.slice(2);
const WORKERS = 4;
const CLIENTS_PER_WORKER = 24;
/** These connect at once at the end, and each joins a room of its own. */
const STORM_CLIENTS = 800;
const ROOM_SIZE = 4;
const ROOMS_PER_WORKER = CLIENTS_PER_WORKER / ROOM_SIZE;
/** The messages of each worker, and the seconds between them. */
const LOADS = { "full load": [2000, 0], "100 messages/s": [100, 0.04] };
/** The room of a worker's client, and the rooms to which a worker emits. With members on one worker, its neighbour emits. */
const LAYOUTS = {
  "one worker": {
    room: (worker, client) => `one ${worker} ${Math.floor(client / ROOM_SIZE)}`,
    target: (worker, room) => `one ${(worker + 1) % WORKERS} ${room}`,
  },
  "all workers": { room: (_, client) => `all ${client}`, target: (worker, room) => `all ${worker * ROOMS_PER_WORKER + room}` },
};
const SYSTEMS = ["roomcast", "forwarded", "Redis"];

const range = (count) => [...Array(count).keys()];
const quantile = (values, share) => values.toSorted((a, b) => a - b)[Math.floor((values.length - 1) * share)];

async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await new Promise((resolve) => server.close(resolve));
  return port;
}

/** The CPU time of all threads of these processes, in microseconds. */
function cpuUs(pids) {
  const threads = pids.flatMap((pid) => readdirSync(`/proc/${pid}/task`).map((thread) => `/proc/${pid}/task/${thread}/schedstat`));
  return threads.reduce((sum, file) => sum + Number(readFileSync(file, "utf8").split(" ")[0]), 0) / 1000;
}

const residentMiB = (pid) => Number(/VmRSS:\s+(\d+)/.exec(readFileSync(`/proc/${pid}/status`, "utf8"))[1]) / 1024;

/** A forwarded client makes its handshake with one worker, and its upgrade with the next one. */
async function connect(port, entry) {
  const route = entry ? { transportOptions: { websocket: { port: entry } } } : { transports: ["websocket"] };
  const socket = io(`http://127.0.0.1:${port}`, { forceNew: true, reconnectionDelay: 100, reconnectionDelayMax: 100, ...route });
  await new Promise((resolve) => socket.once("connect", resolve));
  await until("an upgrade", () => socket.io.engine.transport.name === "websocket");
  return socket;
}

async function until(what, holds) {
  for (const end = Date.now() + 120_000; !holds(); await sleep(5)) {
    if (Date.now() > end) throw new Error(`timed out: ${what}`);
  }
}

async function measure(mode, system, record) {
  const children = [];
  const start = (program, args, env) => {
    const options = { cwd: fileURLToPath(new URL(".", import.meta.url)), env: { ...process.env, ...env }, stdio: ["ignore", "ignore", "inherit"] };
    children.push(spawn(program, args.split(" "), options));
    return children.at(-1).pid;
  };
  const clients = [];
  try {
    const [redisPort, ...ports] = await Promise.all(range(WORKERS + 1).map(freePort));
    const broker = system === "Redis" ? [start("redis-server", `--port ${redisPort} --bind 127.0.0.1 --save `)] : [];
    const env = { MODE: mode, ROOMCAST_CLUSTER: `bench-${process.pid}`, REDIS: broker.length ? `redis://127.0.0.1:${redisPort}` : "" };
    for (const port of ports) {
      const server = mode === "asgi" ? `uvicorn --port ${port}` : `gunicorn --bind 127.0.0.1:${port} --worker-class gevent --keep-alive 75`;
      start(python, `-m ${server} --log-level warning server:app`, env);
    }
    // All workers have joined before the first request is forwarded.
    const probes = await Promise.all(ports.map((port) => connect(port)));
    const workers = await Promise.all(probes.map((probe) => probe.emitWithAck("pid")));
    clients.push(...probes);
    let latencies = [];
    for (const [worker, port] of ports.entries()) {
      for (const index of range(CLIENTS_PER_WORKER)) {
        const client = await connect(port, system === "forwarded" && ports[(worker + 1) % WORKERS]);
        clients.push(client.on("said", ({ at }) => latencies.push(performance.timeOrigin + performance.now() - at * 1000)));
        for (const { room } of Object.values(LAYOUTS)) await client.emitWithAck("join", room(worker, index));
      }
    }
    for (const [load, [count, pause]] of Object.entries(LOADS)) {
      for (const [layout, { target }] of Object.entries(LAYOUTS)) {
        await sleep(300);
        latencies = [];
        const expected = WORKERS * count * ROOM_SIZE;
        const cpuBefore = cpuUs([...workers, ...broker]);
        const began = performance.now();
        probes.forEach((probe, worker) => probe.emit("pump", range(ROOMS_PER_WORKER).map((room) => target(worker, room)), count, pause));
        await until(`${expected} deliveries`, () => latencies.length >= expected);
        const row = `${layout}, ${load}`;
        if (pause === 0) record(`${row}: throughput (deliveries/s)`, (expected / (performance.now() - began)) * 1000);
        record(`${row}: CPU time per delivery (µs)`, (cpuUs([...workers, ...broker]) - cpuBefore) / expected);
        if (pause > 0) record(`${row}: median latency (ms)`, quantile(latencies, 0.5));
      }
    }
    record("resident memory of a worker (MiB)", quantile(workers.map(residentMiB), 0.5));
    // Forwarded clients begin with long-polling, which costs many times as much with any manager.
    if (system === "forwarded") return;
    const processes = [...workers, ...broker];
    const totalKiB = () => processes.reduce((sum, pid) => sum + residentMiB(pid) * 1024, 0);
    const before = { cpuUs: cpuUs(processes), kiB: totalKiB() };
    const connectUser = async (user) => {
      const client = await connect(ports[user % WORKERS]);
      clients.push(client);
      await client.emitWithAck("join", `user ${user}`);
    };
    await Promise.all(range(STORM_CLIENTS).map(connectUser));
    record("connect: CPU time per client (µs)", (cpuUs(processes) - before.cpuUs) / STORM_CLIENTS);
    record("resident memory per client (KiB)", (totalKiB() - before.kiB) / STORM_CLIENTS);
  } finally {
    clients.forEach((client) => client.close());
    for (const child of children.reverse()) {
      if (child.kill()) await once(child, "exit");
    }
  }
}

for (const mode of modes.split(",")) {
  const rows = new Map();
  for (let round = 0; round < rounds; round++) {
    for (const [column, system] of SYSTEMS.entries()) {
      await measure(mode, system, (row, value) => rows.set(row, rows.get(row) ?? SYSTEMS.map(() => [])).get(row)[column].push(value));
    }
  }
  console.log(`\n| ${mode} | ${SYSTEMS.join(" | ")} |\n|---|---:|---:|---:|`);
  for (const [row, columns] of rows) {
    const [direct, forwarded, redis] = columns.map((values) => quantile(values, 0.5));
    const [first, second, third] = [direct, forwarded, redis].map((value) => value?.toLocaleString("en", { maximumSignificantDigits: 3 }) ?? "");
    console.log(`| ${row} | ${first} | ${second} | ${third} (${(direct / redis).toFixed(2)}) |`);
  }
}
