// Servers with the Redis adapter are replaced one by one, under load, by servers that also run roomcast, and then rolled back.
// `COMPARE=1` repeats this with the Redis adapter alone. `RECONNECT_MS=1000` gives clients the usual reconnection delay, and `SEED`
// selects another order.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";
import { startConnecting, until } from "../../cluster.mjs";
import { startRedis } from "../../support/redis.mjs";

const SERVERS = 4;
const { RECONNECT_MS = 20, SEED = 1, COMPARE } = process.env;
const program = fileURLToPath(new URL("../replaced-server.mjs", import.meta.url));
let redis = await startRedis();
const ending = new Set([() => redis?.kill()]);
after(() => ending.forEach((end) => end()));

let state = Number(SEED);
/** A pseudorandom integer below `end`. */
function random(end) {
  state = (Math.imul(state, 1_103_515_245) + 12_345) >>> 0;
  return (state >>> 8) % end;
}

class Cluster {
  servers = [];
  clients = [];
  /** The last sequence number of each stopped server. */
  last = new Map();

  async start(isNew) {
    const seeds = this.servers.flatMap(({ address }) => address ?? []);
    const options = JSON.stringify({ isNew, redis: redis.port, seeds, others: this.servers.length });
    const child = fork(program, [options], { stdio: ["ignore", "inherit", "pipe", "ipc"] });
    const log = [];
    child.stderr.on("data", (text) => log.push(String(text)));
    ending.add(() => child.kill("SIGKILL"));
    const [{ url, address }] = await once(child, "message");
    this.servers.push({ child, url, address, log });
  }

  /** Makes a server start emitting. Clients that are connected now must receive all its messages. */
  emit({ child }) {
    this.clients.forEach(({ client, starts, returns }) => client.connected && starts.set(child.pid, returns));
    child.send("emit");
  }

  /** Waits until every client has a message from each of these servers. Otherwise `missed` could count all their messages as `away`. */
  async heard(servers) {
    await until("every client hears them", () =>
      this.clients.every(({ got }) => servers.every(({ child }) => got.has(child.pid))),
    );
  }

  async end(server) {
    const { child } = server;
    this.servers.splice(this.servers.indexOf(server), 1);
    child.send("stop");
    const [last] = await once(child, "message");
    this.last.set(child.pid, last);
    const exit = once(child, "exit");
    child.send("end");
    assert.deepEqual(await exit, [0, null]);
    await until("its clients are back", () => this.clients.every(({ client }) => client.connected));
  }

  /** Connects a client that reconnects to a random server when its own has stopped. */
  async connect({ url }) {
    const client = startConnecting(url, { reconnection: true, reconnectionDelay: Number(RECONNECT_MS) });
    ending.add(() => client.disconnect());
    // `returns` counts the connections without recovery, and `got` stores its value at the arrival of each message.
    const one = { client, returns: 0, starts: new Map(), got: new Map(), twice: 0 };
    client.io.on("reconnect_attempt", () => (client.io.uri = this.servers[random(this.servers.length)].url));
    client.on("connect", () => (one.returns += !client.recovered));
    client.on("n", (server, number) => {
      const numbers = one.got.get(server) ?? new Map();
      one.got.set(server, numbers);
      one.twice += numbers.has(number);
      numbers.set(number, one.returns);
    });
    client.on("asked", (ack) => ack("here"));
    await once(client, "connect");
    this.clients.push(one);
  }

  async close() {
    this.clients.forEach(({ client }) => client.disconnect());
    this.clients = [];
    await Promise.all([...this.servers].map((server) => this.end(server)));
  }

  /** Counts the messages from stopped servers that clients have missed so far. */
  missed() {
    const sum = { messages: 0, away: 0, connected: 0, twice: 0 };
    for (const { returns, starts, got, twice } of this.clients) {
      sum.twice += twice;
      for (const [server, last] of this.last) {
        const numbers = got.get(server) ?? new Map();
        sum.messages += last;
        let before = starts.get(server);
        let missing = 0;
        for (let number = 1; number <= last + 1; number++) {
          const now = number > last ? returns : numbers.get(number);
          if (now === undefined) {
            missing += 1;
          } else {
            sum[now === before ? "connected" : "away"] += missing;
            [before, missing] = [now, 0];
          }
        }
      }
    }
    return sum;
  }
}

const skip = !redis && "redis-server";
const OLD = { "old servers": [false, false] };
for (const [title, kinds] of Object.entries({
  ...(COMPARE && OLD),
  "new servers, and back": [true, false],
})) {
  test(`old servers are replaced by ${title}`, { skip, timeout: 250_000 }, async (t) => {
    const cluster = new Cluster();
    while (cluster.servers.length < SERVERS) {
      await cluster.start(false);
    }
    await Promise.all(cluster.servers.concat(cluster.servers).map((server) => cluster.connect(server)));
    cluster.servers.forEach((server) => cluster.emit(server));
    for (const isNew of kinds) {
      for (let old = SERVERS; old > 0; old--) {
        await cluster.start(isNew);
        cluster.emit(cluster.servers.at(-1));
        const server = cluster.servers[random(old)];
        await cluster.heard([server]);
        await cluster.end(server);
      }
      await cluster.heard(cluster.servers);
      t.diagnostic(JSON.stringify(cluster.missed()));
    }
    const { messages, connected, twice } = cluster.missed();
    // Each of the clients has heard each stopped server.
    assert.ok(messages >= 2 * SERVERS * kinds.length * SERVERS, `only ${messages} deliveries were expected`);
    assert.deepEqual({ connected, twice }, { connected: 0, twice: 0 });
    await cluster.close();
  });
}

test(
  "the cluster survives a Redis outage, followed by the shutdown of the last old server",
  { skip, timeout: 250_000 },
  async () => {
    const cluster = new Cluster();
    for (const isNew of [false, true, true]) {
      await cluster.start(isNew);
    }
    for (const server of cluster.servers) {
      await cluster.connect(server);
    }
    cluster.servers.forEach((server) => cluster.emit(server));
    const [old, ...others] = cluster.servers;
    /** Waits until clients have received 50 more messages from each of these servers. */
    const hear = async (what, clients, servers) => {
      const counts = () =>
        clients.flatMap(({ got }) => servers.map(({ child }) => got.get(child.pid)?.size ?? 0));
      const before = counts();
      await until(what, () => counts().every((count, index) => count >= before[index] + 50));
    };
    await hear("all hear all", cluster.clients, cluster.servers);
    redis.kill("SIGKILL");
    await once(redis, "exit");
    await hear("new servers hear each other without Redis", cluster.clients.slice(1), others);
    const [{ child }] = others;
    child.send("sockets");
    const [{ message, answers }] = await once(child, "message");
    assert.match(message, /old cluster did not answer/);
    assert.deepEqual(
      answers,
      others.map(() => "here"),
    );
    redis = await startRedis(redis.port);
    await hear("all hear all again", cluster.clients, cluster.servers);

    // The old server's client has missed messages during the outage.
    cluster.clients.shift().client.disconnect();
    await cluster.end(old);
    for (const { log } of others) {
      await until("the log says that no old server is left", () =>
        log.join("").includes("`alongside` can be removed"),
      );
    }
    await cluster.end(others[0]);
    cluster.last.delete(old.child.pid);
    const { away, connected, twice } = cluster.missed();
    assert.deepEqual({ away, connected, twice }, { away: 0, connected: 0, twice: 0 });
    await cluster.close();
  },
);
