// The load balancer between clients and their servers, without sticky sessions: a TCP proxy that can also delay, throttle, and break an upgrade.
//
// The Node.js client opens a connection for each request, so the first line of a connection decides on its route.

import { once } from "node:events";
import { connect, createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

/** The first byte of such a WebSocket frame. */
const COMPRESSED_TEXT = 0xc1;

/** The ways in which an upgrade fails. Each gets the client's connection, and a function that relays it to the server. */
export const FAULTS = {
  refused: (near) => near.end("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"),
  "never answered": () => {},
  "cut after the 101": (_, relay) => relay((chunk) => (isSwitch(chunk) ? "last" : "pass")),
  "cut before the answer to the probe": (_, relay) => relay((chunk) => (isProbe(chunk) ? "cut" : "pass")),
  "cut after the probe": (_, relay) => relay((chunk) => (isProbe(chunk) ? "last" : "pass")),
  "silent after the probe": (_, relay) => relay((chunk) => (isProbe(chunk) ? "drop" : "pass")),
};

export class Balancer {
  /**
   * All but `owner` are optional:
   *
   * - `owner` is the address for handshakes, and `forwarder` the one for later requests. The addresses of a list take turns.
   * - `source` is the local address of the connections to the servers.
   * - `roundTripMs` and `bytesPerSecond` describe the link. The second limits only the direction to the client.
   * - `beforeUpgrade` is awaited before a WebSocket goes on, and `fault` breaks the next one.
   */
  conditions;
  hasBrokenUpgrade = false;
  /** For each upgrade, the seconds until its last packet or its end. Servers give up after 10 s. */
  upgradeSeconds = [];
  #turns = { handshakes: 0, others: 0 };
  #sockets = new Set();
  #server = createServer({ noDelay: true, allowHalfOpen: true }, (near) => {
    this.#own(near).once("data", (first) => this.#route(near.pause(), first));
  });

  constructor(conditions) {
    this.conditions = conditions;
  }

  /** Returns the URL for the client. */
  async listen(port = 0) {
    await once(this.#server.listen(port, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${this.#server.address().port}`;
  }

  close() {
    this.#server.close();
    this.#sockets.forEach((socket) => socket.destroy());
  }

  async #route(near, first) {
    const { conditions } = this;
    const [line] = first.toString("latin1").split("\r\n");
    const hasSession = line.includes("sid=");
    const isUpgrade = hasSession && line.includes("transport=websocket");
    const addresses = [(hasSession && conditions.forwarder) || conditions.owner].flat();
    const turn = this.#turns[hasSession ? "others" : "handshakes"]++;
    const [host, port] = addresses[turn % addresses.length].split(":");
    const relay = (judge) => {
      const far = this.#own(
        connect({ host, port, localAddress: conditions.source, noDelay: true, allowHalfOpen: true }),
      );
      near.unshift(first);
      carry(near, far, { roundTripMs: conditions.roundTripMs });
      if (isUpgrade) this.#timeUpgrade(near, far);
      carry(far, near, conditions, judge);
    };
    if (isUpgrade) {
      await conditions.beforeUpgrade?.();
      if (conditions.fault && !this.hasBrokenUpgrade) {
        this.hasBrokenUpgrade = true;
        return FAULTS[conditions.fault](near, relay);
      }
    }
    if (!near.destroyed) relay();
  }

  /** The client sends its request, the probe and the last packet, each after an answer. */
  #timeUpgrade(near, far) {
    const delayMs = (this.conditions.roundTripMs ?? 0) / 2;
    const began = performance.now() + delayMs;
    let chunks = 0;
    new Promise((resolve) => {
      near.on("data", () => ++chunks === 3 && setTimeout(resolve, delayMs));
      far.once("end", resolve);
    }).then(() => this.upgradeSeconds.push(Math.round((performance.now() - began) / 100) / 10));
  }

  #own(socket) {
    this.#sockets.add(socket);
    return socket.on("error", () => {}).on("close", () => this.#sockets.delete(socket));
  }
}

/** One direction of a connection. For each chunk, `judge` says "pass", "drop", "cut", or "last" to cut after it. */
function carry(from, to, { roundTripMs = 0, bytesPerSecond }, judge = () => "pass") {
  // Timers of the same duration run in order.
  const later = (action) => (roundTripMs > 0 ? setTimeout(action, roundTripMs / 2) : action());
  const end = () => later(() => to.end());
  from.on("end", end).on("close", end);
  from.on("data", (chunk) => {
    const verdict = judge(chunk);
    if (verdict === "pass" || verdict === "last") later(() => to.writable && to.write(chunk));
    if (verdict === "cut" || verdict === "last") from.destroy();
    if (bytesPerSecond) {
      from.pause();
      sleep((1000 * chunk.length) / bytesPerSecond).then(() => from.resume());
    }
  });
  from.resume();
}

function isSwitch(chunk) {
  return chunk.includes("\r\n\r\n");
}

/** The first frame of a server answers the probe. Python's web servers compress it. */
function isProbe(chunk) {
  return chunk.includes("3probe") || chunk[0] === COMPRESSED_TEXT;
}
