// The server processes of a soak run. A server takes its settings from `ROOMCAST_*`, prints its HTTP address, and answers `GET /memory`
// with figures that do not depend on the allocator.

import { execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

/**
 * @typedef {{ language: string, worker?: string, python?: string }} Options
 * @typedef {{ child: import("node:child_process").ChildProcess, url: string, exited: Promise<unknown> }} Server
 */

/** @type {Record<string, (options: Options) => string[]>} */
const COMMANDS = {
  rust: ({ worker }) => [worker ?? prepare("worker", "clients"), "soak-server"],
  nodejs: () => [process.execPath, "--expose-gc", inRepository("src/nodejs/bench/soak-server.mjs")],
  python: ({ python }) => [python ?? prepare("python"), inRepository("src/python/bench/soak_server.py")],
};
export const LANGUAGES = Object.keys(COMMANDS);
/** For a start, a graceful shutdown or a request, on a busy machine. */
const DEADLINE_MS = 60_000;

export class Cluster {
  secret = randomBytes(32).toString("hex");
  /** @type {string[]} The cluster addresses of the long-lived servers. */
  seeds = [];
  /** @type {Server[]} */
  #longLived = [];
  /** @type {Server | undefined} */
  #shortLived;
  #command;
  #counts;

  /** @param {string[]} command @param {import("./counts.mjs").Counts} counts */
  constructor(command, counts) {
    this.#command = command;
    this.#counts = counts;
  }

  /** Starts the two long-lived servers. @param {Options} options @param {import("./counts.mjs").Counts} counts */
  static async start(options, counts) {
    const cluster = new Cluster(COMMANDS[options.language](options), counts);
    cluster.seeds = await Promise.all([freeAddress(), freeAddress()]);
    cluster.#longLived = await Promise.all(cluster.seeds.map((listen) => cluster.#startServer(listen)));
    return cluster;
  }

  /** The URLs of the servers that accept clients. */
  get urls() {
    return [...this.#longLived, this.#shortLived].flatMap((server) => server?.url ?? []);
  }

  /** Starts the third server, which gets a new random id. */
  async add() {
    this.#shortLived = await this.#startServer("127.0.0.1:0");
  }

  /** Ends the third server. @param {"SIGTERM" | "SIGKILL"} signal */
  async remove(signal) {
    if (!this.#shortLived) return;
    const { child, exited } = this.#shortLived;
    this.#shortLived = undefined;
    child.kill(signal);
    const timer = setTimeout(() => {
      this.#counts.add("failed shutdowns");
      child.kill("SIGKILL");
    }, DEADLINE_MS);
    await exited;
    clearTimeout(timer);
    this.#counts.add(signal === "SIGTERM" ? "servers shut down" : "servers killed");
  }

  /**
   * The memory of the long-lived servers. Only the second is asked for its own figures, because it collects garbage for them.
   * Throws if one has ended.
   * @returns {Promise<Record<string, number>>}
   */
  async memory() {
    const [first, second] = this.#longLived;
    const memory = {
      "server 1: anonymous RSS (MiB)": anonymousMiB(first),
      "server 2: anonymous RSS (MiB)": anonymousMiB(second),
    };
    try {
      const response = await fetch(`${second.url}/memory`, { signal: AbortSignal.timeout(DEADLINE_MS) });
      for (const [name, value] of Object.entries(await response.json())) memory[`server 2: ${name}`] = value;
    } catch {
      this.#counts.add("failed samples");
    }
    return memory;
  }

  /** @param {string} listen @returns {Promise<Server>} */
  async #startServer(listen) {
    const [program, ...args] = this.#command;
    const env = {
      ...process.env,
      ROOMCAST_SECRET: this.secret,
      ROOMCAST_SEEDS: this.seeds.join(","),
      ROOMCAST_LISTEN: listen,
    };
    const child = spawn(program, args, { env, stdio: ["pipe", "pipe", "inherit"] });
    const exited = once(child, "exit");
    const printed = once(createInterface(child.stdout), "line", { signal: AbortSignal.timeout(DEADLINE_MS) });
    try {
      const [address] = await Promise.race([
        printed,
        exited.then(() => Promise.reject(new Error("a server ended during its start"))),
      ]);
      return { child, url: `http://${address}`, exited };
    } catch (error) {
      child.kill("SIGKILL");
      throw error;
    }
  }
}

/** Resident memory without mapped files, which the kernel evicts and shares as it likes. @param {Server} server */
function anonymousMiB({ child }) {
  if (child.exitCode !== null || child.signalCode !== null) {
    throw new Error(`a long-lived server has ended with ${child.exitCode ?? child.signalCode}`);
  }
  return Number(/RssAnon:\s+(\d+)/.exec(readFileSync(`/proc/${child.pid}/status`, "utf8"))?.[1]) / 1024;
}

async function freeAddress() {
  const socket = createSocket("udp4").bind(0, "127.0.0.1");
  await once(socket, "listening");
  const { port } = socket.address();
  socket.close();
  return `127.0.0.1:${port}`;
}

/** Builds a program, and returns its path. @param {string[]} args */
function prepare(...args) {
  const script = inRepository("cluster-tests/scripts/prepare-bench.sh");
  return execFileSync(script, args, { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] }).trim();
}

/** @param {string} path */
function inRepository(path) {
  return fileURLToPath(new URL(`../../../${path}`, import.meta.url));
}
