// A user of a soak run: an official client with replay, in a room that nobody has used before.

import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { keepUp } from "../../../src/nodejs/dist/client.js";

/** A user stays twice for this long, with an absence in between. */
const STAY_MS = 9000;
const ABSENCE_MS = 2000;
const PADDING = "x".repeat(240);

export class User {
  #socket;
  #cluster;
  #counts;
  #connectedAt = 0;
  #wantsConnection = false;

  /** @param {number} number @param {import("./cluster.mjs").Cluster} cluster @param {import("./counts.mjs").Counts} counts */
  constructor(number, cluster, counts) {
    this.room = `user-${number}`;
    this.#cluster = cluster;
    this.#counts = counts;
    // Some users begin with long-polling, and upgrade through any server, so that requests are forwarded too.
    const transports = number % 5 === 0 ? ["polling", "websocket"] : ["websocket"];
    const options = {
      auth: { room: this.room },
      transports,
      forceNew: true,
      autoConnect: false,
      reconnection: false,
    };
    this.#socket = keepUp(io(cluster.urls[0], options));
    this.#socket.on("connect", () => {
      this.#connectedAt = performance.now();
      counts.add("connects");
    });
    this.#socket.on("connect_error", () => {
      counts.add("failed connects");
      this.#reconnect();
    });
    this.#socket.on("disconnect", () => this.#reconnect());
    this.#socket.on("said", (text) =>
      counts.add(parseFloat(text) < this.#connectedAt ? "messages replayed" : "messages received live"),
    );
    this.#socket.on("rejoined", (room, _ticket, isComplete, reason) => {
      if (room !== null) counts.add(`verdicts ${isComplete ? "complete" : reason}`);
    });
  }

  /** A message that begins with the time. */
  static text() {
    return `${performance.now()} ${PADDING}`;
  }

  /** Connects, loses the connection, returns to any server, and leaves. */
  async visit() {
    this.#wantsConnection = true;
    this.#connect();
    await sleep(STAY_MS);
    this.#socket.io.engine.close();
    await sleep(ABSENCE_MS + STAY_MS);
    this.#wantsConnection = false;
    this.#socket.disconnect();
  }

  /** Sends a message, if this user is connected. @param {User} recipient */
  say(recipient) {
    if (!this.#socket.connected) return;
    this.#socket.emit("say", recipient.room, User.text());
    this.#counts.add("messages sent");
  }

  #reconnect() {
    setTimeout(() => this.#wantsConnection && this.#connect(), ABSENCE_MS);
  }

  #connect() {
    const manager = this.#socket.io;
    manager.uri = pick(this.#cluster.urls);
    manager.opts.transportOptions = { websocket: { port: new URL(pick(this.#cluster.urls)).port } };
    this.#socket.connect();
  }
}

/** A random item. @template T @param {T[]} items @returns {T} */
export function pick(items) {
  return items[Math.floor(Math.random() * items.length)];
}
