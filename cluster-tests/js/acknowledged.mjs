// Kills random servers under load, each at the moment at which it has acknowledged a post. After each kill, every reader must have every
// acknowledged post, or must have been told that its replay is incomplete. The argument is a `Plan` in JSON, and the last line is the result.

import { spawn } from "node:child_process";
import { randomInt, randomUUID } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { keepUp } from "../../src/client/client.mjs";

/**
 * @typedef {object} Server
 * @property {string} url
 * @property {string[]} command
 * @property {string} folder
 * @property {Record<string, string>} env
 * @typedef {{ servers: Server[], kills: number, stopsAtLoss: boolean }} Plan
 */

const AUTHORS_PER_SERVER = 8;
/** The number of posts that are acknowledged before and after each kill. */
const POSTS = 150;

/** @type {Plan} */
const { servers, kills, stopsAtLoss } = JSON.parse(process.argv[2]);
/** @type {Map<Server, import("node:child_process").ChildProcess>} */
const running = new Map();
const result = {
  kills: 0,
  acknowledged: 0,
  duplicates: 0,
  incomplete: 0,
  missingAndTold: 0,
  missingUntold: 0,
};

process.on("exit", () => running.forEach((child) => child.kill("SIGKILL")));
process.stdin.on("end", () => process.exit(1)).resume();

/**
 * @param {string} what
 * @param {() => unknown} condition
 */
async function until(what, condition) {
  const end = Date.now() + 60_000;
  while (!(await condition())) {
    if (Date.now() > end) throw new Error(`not within a minute: ${what}`);
    await sleep(10);
  }
}

/** @param {Server} server */
async function start(server) {
  const [program, ...args] = server.command;
  running.set(
    server,
    spawn(program, args, {
      cwd: server.folder,
      env: { ...process.env, ...server.env },
      stdio: ["ignore", 2, 2],
    }),
  );
  const isReady = () =>
    fetch(`http://${server.env.ROOMCAST_STATUS}/readyz`).then(
      ({ ok }) => ok,
      () => false,
    );
  await until(`${server.url} is ready`, isReady);
}

/**
 * A client that moves to any of these servers when its connection ends.
 *
 * @param {Server[]} choices
 * @param {object} options
 */
function client(choices, options) {
  const defaults = {
    transports: ["websocket"],
    forceNew: true,
    autoConnect: false,
    reconnectionDelay: 50,
    reconnectionDelayMax: 100,
  };
  const socket = io(choices[0].url, { ...defaults, ...options });
  const manager = /** @type {{ uri: string }} */ (/** @type {unknown} */ (socket.io));
  socket.io.on("reconnect_attempt", () => (manager.uri = choices[randomInt(choices.length)].url));
  /** @param {Server} server */
  const moveTo = async (server) => {
    socket.disconnect();
    manager.uri = server.url;
    socket.connect();
    await until(`a client connects to ${server.url}`, () => socket.connected);
  };
  return { socket, moveTo, url: () => manager.uri };
}

class Reader {
  /** @type {Set<string>} */
  ids = new Set();
  verdicts = 0;
  isTold = false;
  client = client(servers, {});

  constructor() {
    const { socket } = this.client;
    keepUp(socket);
    socket.on("posted", (id) => (this.ids.has(id) ? (result.duplicates += 1) : this.ids.add(id)));
    socket.on("rejoined", (room, _ticket, isComplete) => {
      if (room !== "lobby") return;
      this.verdicts += 1;
      this.isTold ||= !isComplete;
      result.incomplete += Number(!isComplete);
    });
  }

  /** @param {Server} server */
  async rejoin(server) {
    this.client.socket.disconnect();
    const before = this.verdicts;
    await this.client.moveTo(server);
    await until("a reader gets its verdict", () => this.verdicts > before);
  }
}

/**
 * Posts until the victim has been killed and has restarted. Returns the acknowledged ids.
 *
 * @param {Server} victim
 */
async function postAndKill(victim) {
  const authors = servers.flatMap((server) =>
    Array.from({ length: AUTHORS_PER_SERVER }, () => ({
      server,
      ...client(servers, { retries: 100, ackTimeout: 10_000 }),
    })),
  );
  await Promise.all(authors.map(({ server, moveTo }) => moveTo(server)));
  const child = /** @type {import("node:child_process").ChildProcess} */ (running.get(victim));
  const exited = once(child, "exit");
  /** @type {string[]} */
  const acknowledged = [];
  let last = Infinity;
  const posts = authors.map(async ({ socket, url }) => {
    while (acknowledged.length < last) {
      const id = randomUUID();
      await socket.emitWithAck("post", id, "some text");
      acknowledged.push(id);
      if (last === Infinity && acknowledged.length >= POSTS && url() === victim.url) {
        child.kill("SIGKILL");
        last = acknowledged.length + POSTS;
      }
    }
    socket.close();
  });
  await Promise.all([...posts, exited.then(() => start(victim))]);
  return acknowledged;
}

for (const server of servers) await start(server);
// The last one is away during each kill, so it gets all posts from the logs.
const readers = Array.from({ length: servers.length + 1 }, () => new Reader());
const rejoinAll = () =>
  Promise.all(readers.map((reader, index) => reader.rejoin(servers[index % servers.length])));
await rejoinAll();
// Random orders of all victims, so that a short run has each language too.
/** @type {Server[]} */
const victims = [];
while (result.kills < kills && !(stopsAtLoss && result.missingUntold > 0)) {
  if (victims.length === 0) victims.push(...servers);
  readers.forEach((reader) => (reader.isTold = false));
  readers[servers.length].client.socket.disconnect();
  const acknowledged = await postAndKill(victims.splice(randomInt(victims.length), 1)[0]);
  await rejoinAll();
  for (const { ids, isTold } of readers) {
    result[isTold ? "missingAndTold" : "missingUntold"] += acknowledged.filter((id) => !ids.has(id)).length;
  }
  result.kills += 1;
  result.acknowledged += acknowledged.length;
}
console.log(JSON.stringify(result));
process.exit(0);
