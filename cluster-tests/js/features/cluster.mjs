// The processes and clients of one case. The servers take the arguments that `cluster-tests/benches/servers/mod.rs` describes.

import { spawn } from "node:child_process";
import { on, once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:net";
import { io } from "socket.io-client";

/** @typedef {import("socket.io-client").Socket} Client */

/** For a start or an acknowledgement, on a busy machine. */
export const DEADLINE_MS = 60_000;

export class Cluster {
  /** @type {string[]} */
  urls = [];
  /** @type {import("node:child_process").ChildProcess[]} */
  #processes = [];
  /** @type {Client[]} */
  #clients = [];

  /** @param {string[]} command @param {string} system @param {number} size */
  async start(command, system, size) {
    const port = await freePort();
    if (system.startsWith("redis")) {
      const options = ["--bind", "127.0.0.1", "--port", `${port}`, "--save", ""];
      await this.#spawn(["redis-server", ...options], /Ready to accept/);
    }
    /** @param {number} number */
    const serve = async (number) => {
      const args = [system, `${number}`, `127.0.0.1:${port}`, "features"];
      this.urls[number] = `http://${await this.#spawn([...command, ...args], /127\.0\.0\.1:\d+(?=\s)/)}`;
    };
    await serve(0);
    await Promise.all(Array.from({ length: size - 1 }, (_, index) => serve(index + 1)));
  }

  /** Connects a WebSocket client to the server with this number, modulo their count. @param {number} server @param {object} [options] */
  async connect(server, options) {
    const url = this.urls[server % this.urls.length];
    const settings = { forceNew: true, transports: ["websocket"], ackTimeout: DEADLINE_MS, ...options };
    const client = io(url, settings);
    this.#clients.push(client);
    await new Promise((resolve, reject) => client.once("ready", resolve).once("connect_error", reject));
    return client;
  }

  /** The CPU time of all servers and the broker so far, in µs. */
  cpuTime() {
    const threads = this.#processes.flatMap(({ pid }) =>
      readdirSync(`/proc/${pid}/task`).map((thread) => `/proc/${pid}/task/${thread}/schedstat`),
    );
    return threads.reduce((sum, file) => sum + parseInt(readFileSync(file, "utf8")) / 1000, 0);
  }

  async [Symbol.asyncDispose]() {
    this.#clients.forEach((client) => client.disconnect());
    const running = this.#processes.toReversed().filter((child) => child.kill("SIGKILL"));
    await Promise.all(running.map((child) => once(child, "exit")));
  }

  /** Starts a process, and returns its first output that matches. @param {string[]} command @param {RegExp} ready */
  async #spawn([program, ...args], ready) {
    const child = spawn(program, args, { stdio: ["pipe", "pipe", "inherit"] });
    await once(child, "spawn");
    this.#processes.push(child);
    const signal = AbortSignal.timeout(DEADLINE_MS);
    let output = "";
    for await (const [chunk] of on(child.stdout, "data", { signal, close: ["end"] })) {
      const found = ready.exec((output += chunk));
      if (found) return found[0];
    }
    throw new Error(`${program} has ended during its start: ${output}`);
  }
}

/** @returns {Promise<number>} */
async function freePort() {
  await using server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  return server.address().port;
}
