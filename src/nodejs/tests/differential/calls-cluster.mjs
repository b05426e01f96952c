// Three processes of `calls-server.mjs`. Scenarios share them one after the other, and only the victim is replaced.

import { fork } from "node:child_process";
import { randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { SECRET, until } from "../cluster.mjs";
import { CALLER, PATIENT_MS, SERVERS } from "./calls-program.mjs";

export class Cluster {
  servers = [];
  /** A new server can get the UDP port of another cluster's victim. With the same name, the two clusters would merge. */
  #name = randomUUID();
  #redis;

  /** Without the port of Redis, the servers use roomcast. */
  constructor(redisPort) {
    this.#redis = redisPort && { port: redisPort, key: this.#name };
  }

  get isRedis() {
    return Boolean(this.#redis);
  }

  /** Starts the servers that do not run, and waits until all reach each other. */
  async complete() {
    for (const server of SERVERS) {
      if (this.servers[server]?.isRunning) continue;
      const seeds = server === CALLER ? [] : [this.servers[CALLER].address];
      const roomcast = { cluster: this.#name, listen: "127.0.0.1:0", secret: SECRET, seeds };
      this.servers[server] = new ServerProcess({ server, redis: this.#redis, roomcast });
      await this.servers[server].listening();
    }
    for (const server of this.servers)
      await until("the servers are ready", () => server.run("isReady", PATIENT_MS));
  }

  close() {
    return Promise.all(this.servers.map((server) => server.end("SIGKILL")));
  }
}

class ServerProcess {
  url;
  address;
  output = "";
  isRunning = true;
  #child;
  #exited;
  #replies = new EventEmitter();
  #lastId = 0;

  constructor(settings) {
    const program = new URL("calls-server.mjs", import.meta.url);
    this.#child = fork(program, [JSON.stringify(settings)], {
      execArgv: [],
      stdio: ["ignore", "ignore", "pipe", "ipc"],
    });
    this.#child.stderr.on("data", (text) => (this.output += text));
    this.#child.on("message", ({ id, value }) => this.#replies.emit(id, value));
    this.#exited = once(this.#child, "exit").then(() => (this.isRunning = false));
  }

  async listening() {
    Object.assign(this, await this.#reply("listening"));
  }

  run(command, ...args) {
    const id = `${command} ${++this.#lastId}`;
    // The missing reply reports a process that has ended.
    this.#child.send({ id, command, args }, () => {});
    return this.#reply(id);
  }

  /** After the signal, threads can still run for long enough to answer. */
  async stall() {
    this.#child.kill("SIGSTOP");
    if (process.platform !== "linux") return;
    const tasks = `/proc/${this.#child.pid}/task`;
    const isStopped = (task) => {
      try {
        return /\) [TZ] /.test(readFileSync(`${tasks}/${task}/stat`, "utf8"));
      } catch {
        // The thread has ended.
        return true;
      }
    };
    await until("the server has stopped", () => readdirSync(tasks).every(isStopped));
  }

  resume() {
    this.#child.kill("SIGCONT");
  }

  /** The process sends itself SIGTERM, so there may be no reply. */
  stopAfter(broadcasts) {
    this.#child.send({ id: "stop", command: "stopAfter", args: [broadcasts] });
  }

  /** The exit code, or the signal that has ended the process. */
  get status() {
    return this.#child.exitCode ?? this.#child.signalCode;
  }

  end(signal) {
    this.#child.kill(signal);
    return this.#exited;
  }

  async #reply(id) {
    const [value] = await once(this.#replies, id, { signal: AbortSignal.timeout(PATIENT_MS) }).catch(() => {
      throw new Error(`no reply within a minute: ${id}`);
    });
    return value;
  }
}
