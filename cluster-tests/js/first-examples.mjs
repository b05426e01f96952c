// `first-examples.mjs server.mjs` or `first-examples.mjs server.py PYTHON` runs one of the README's first examples as it is printed, with
// default clients. The current folder is a project with roomcast. The example gets another port, a status port, and one more event, which names the worker.
// With `--crash` as the third argument, a worker is then killed, and its clients connect to the others.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { stablePort } from "../../src/nodejs/tests/ports.mjs";

const CLIENTS = 12;
/** The kernel may give many connections in a row to one worker. */
const MAX_CLIENTS = 200;
const DEADLINE_MS = 60_000;

const { io } = createRequire(resolve("package.json"))("socket.io-client");
const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8").replaceAll("\r\n", "\n");

const EXAMPLES = [
  {
    file: "server.mjs",
    source: block("js").replace(
      'io.on("connection"',
      '$&, (socket) => socket.on("pid", (ack) => ack(process.pid))).on("connection"',
    ),
    command: [process.execPath, ...command("node").slice(1)],
  },
  {
    file: "server.py",
    source: `${block("python")}import os; sio.on("pid", lambda sid: os.getpid())\n`,
    command: [process.argv[3], "-m", ...command("uvicorn")],
  },
];

function block(language) {
  return new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\``, "ms").exec(readme)[1];
}

function command(program) {
  return new RegExp(`start four workers with \`(${program} .*?)\``).exec(readme)[1].split(" ");
}

async function until(what, holds) {
  for (const end = Date.now() + DEADLINE_MS; !(await holds()); await sleep(100)) {
    assert.ok(Date.now() < end, `not within ${DEADLINE_MS / 1000} s: ${what}`);
  }
}

/** A client with the default transports. It does not reconnect, because that would hide a refused request. */
async function connect(url) {
  const client = { socket: io(url, { forceNew: true, reconnection: false }), heard: new Set() };
  client.socket.on("said", (text) => client.heard.add(text));
  client.pid = await client.socket.timeout(DEADLINE_MS).emitWithAck("pid");
  return client;
}

async function play(url, status, clients) {
  await until("the server listens", () =>
    fetch(`${url}/socket.io/?EIO=4&transport=polling`).then(
      ({ ok }) => ok,
      () => false,
    ),
  );
  const workers = () => new Set(clients.map(({ pid }) => pid)).size;
  while (clients.length < CLIENTS || workers() < 2) {
    assert.ok(clients.length < MAX_CLIENTS, "all clients have reached the same worker");
    clients.push(...(await Promise.all([connect(url), connect(url), connect(url), connect(url)])));
  }
  await chat(clients);
  if (process.platform === "linux" && process.env.ROOMCAST_PASS_WEBSOCKETS !== "false") {
    await until("all have a WebSocket", () =>
      clients.every(({ socket }) => socket.io.engine.transport.name === "websocket"),
    );
    const metrics = await (await fetch(`http://${status}/metrics`)).text();
    const forwarded = Array.from(metrics.matchAll(/^roomcast_forwarded_clients\S* (\d+)/gm), (it) => it[1]);
    assert.deepEqual(new Set(forwarded), new Set(["0"]), "a worker forwards WebSockets");
  }
  const result = `${clients.length} clients on ${workers()} workers hear each other`;
  if (process.argv[4] !== "--crash") {
    return result;
  }
  await crash(url, clients);
  return `${result}, also after a crash`;
}

async function chat(clients) {
  clients.forEach(({ heard }) => heard.clear());
  clients.forEach(({ socket }, number) => socket.emit("say", `from ${number}`));
  await until("every client hears every client", () =>
    clients.every(({ heard }) => heard.size === clients.length),
  );
}

/** The crash also ends the connections that the worker has forwarded. */
async function crash(url, clients) {
  const [{ pid: killed }] = clients;
  process.kill(killed, "SIGKILL");
  await until("the worker's clients are disconnected", () =>
    clients.every(({ socket, pid }) => pid !== killed || !socket.connected),
  );
  for (const [index, { socket }] of clients.entries()) {
    if (!socket.connected) clients[index] = await connect(url);
  }
  await chat(clients);
}

async function run({ file, source, command }) {
  const port = String(await stablePort());
  writeFileSync(file, source.replace("3000", port));
  const [program, ...args] = command.map((word) => (word === "3000" ? port : word));
  const isWindows = process.platform === "win32";
  const status = `127.0.0.1:${await stablePort()}`;
  const env = { ...process.env, ...(process.platform === "linux" && { ROOMCAST_STATUS: status }) };
  const server = spawn(program, args, { env, detached: !isWindows, stdio: ["ignore", "ignore", "inherit"] });
  const clients = [];
  try {
    console.log(`ok     ${file}: ${await play(`http://127.0.0.1:${port}`, status, clients)}`);
  } catch (error) {
    console.log(`FAILED ${file}: ${error.message}`);
    process.exitCode = 1;
  }
  clients.forEach(({ socket }) => socket.disconnect());
  if (isWindows) {
    spawnSync("taskkill", ["/pid", String(server.pid), "/t", "/f"]);
  } else {
    process.kill(-server.pid, "SIGKILL");
  }
}

await run(EXAMPLES.find(({ file }) => file === process.argv[2]));
process.exit();
