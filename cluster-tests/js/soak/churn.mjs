// The load of a soak run: users, messages, emitters and replacements of a server, each at a steady pace.

import { setTimeout as sleep } from "node:timers/promises";
import { Emitter } from "../../../src/nodejs/dist/index.js";
import { User, pick } from "./user.mjs";

/** With two connects for each user, an hour has over 14,000. About 40 users are present at a time. */
const USER_PAUSE_MS = 500;
const MESSAGE_PAUSE_MS = 250;
const EMITTER_PAUSE_MS = 6000;
const SERVER_LIFETIME_MS = 30_000;

export class Churn {
  /** @type {Map<User, Promise<unknown>>} The present users, with the end of their visits. */
  #users = new Map();
  #stopped = new AbortController();
  #loops;
  #cluster;
  #counts;
  #pace;

  /**
   * Starts the load. `pace` multiplies all rates.
   * @param {import("./cluster.mjs").Cluster} cluster @param {import("./counts.mjs").Counts} counts @param {number} pace
   */
  constructor(cluster, counts, pace) {
    this.#pace = pace;
    this.#cluster = cluster;
    this.#counts = counts;
    this.#loops = [
      this.#repeat("users", USER_PAUSE_MS, (number) => this.#admitUser(number)),
      this.#repeat("messages", MESSAGE_PAUSE_MS, () => this.#anyUser().say(this.#anyUser())),
      this.#repeat("emitters", EMITTER_PAUSE_MS, () => this.#emitOnce()),
      this.#repeat("replacements", SERVER_LIFETIME_MS, (number) => this.#replaceServer(number)),
    ];
  }

  /** Waits until only the long-lived servers are left. */
  async stop() {
    this.#stopped.abort();
    await Promise.all(this.#loops);
    await Promise.all(this.#users.values());
    await this.#cluster.remove("SIGTERM");
  }

  /**
   * A busy machine slows the pace and causes errors, which are only counted.
   * @param {string} name @param {number} pauseMs @param {(number: number) => unknown} step
   */
  async #repeat(name, pauseMs, step) {
    const { signal } = this.#stopped;
    for (let number = 0; !signal.aborted; number++) {
      try {
        await step(number);
      } catch (error) {
        this.#counts.add(`failed ${name}`);
        console.error(`${name}: ${error}`);
      }
      // It rejects when the load stops.
      await sleep(pauseMs / this.#pace, undefined, { signal }).catch(() => {});
    }
  }

  /** @param {number} number */
  #admitUser(number) {
    const user = new User(number, this.#cluster, this.#counts);
    const visit = user.visit().finally(() => this.#users.delete(user));
    this.#users.set(user, visit);
    this.#counts.add("users");
  }

  #anyUser() {
    return pick([...this.#users.keys()]);
  }

  /** All languages have the same engine, so this emitter stands for theirs. */
  async #emitOnce() {
    const { seeds, secret } = this.#cluster;
    const emitter = new Emitter({ seeds, secret, listen: "127.0.0.1:0", keepMissed: true });
    try {
      emitter.to(this.#anyUser().room).emit("said", User.text());
      await emitter.flush();
      this.#counts.add("emitters");
    } finally {
      await emitter.close();
    }
  }

  /** @param {number} number */
  async #replaceServer(number) {
    await this.#cluster.remove(number % 2 === 0 ? "SIGTERM" : "SIGKILL");
    await this.#cluster.add();
  }
}
