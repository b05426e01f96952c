// What `just bench features` measures. The servers of all languages have the same interface:
//
//   GET /?key=K&bytes=N            responds with the server's number and N more bytes. Python routes by its cookie, the others by the key.
//   echo(text)                     acknowledges with the server's number and the text
//   join(room)                     joins a room, with replay if the server has that
//   enter(user)                    joins the room `lobby`, whose clients get its presence list as the event `people`
//   post(room, text, flushes)      emits `said`, flushes if asked to, and acknowledges
//   run(name, first, count, lanes) runs an operation for `count` numbers from `first` on, `lanes` at a time. It acknowledges with the median
//                                  latency in µs, and the sum of the results: held keys for `claim`, and clients for `list`.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Agent, get } from "node:http";
import { text as readText } from "node:stream/consumers";
import { DEADLINE_MS } from "./cluster.mjs";
import { batch } from "./meter.mjs";

/**
 * @typedef {import("./cluster.mjs").Cluster} Cluster
 * @typedef {import("./cluster.mjs").Client} Client
 * @typedef {import("./meter.mjs").Meter} Meter
 * @typedef {object} Case
 * @property {string} language
 * @property {string} feature
 * @property {(cluster: Cluster, meter: Meter, system: string) => Promise<void>} measure
 * @property {string[]} systems
 * @property {number} servers
 * @property {number} slowness Multiplies the measuring time.
 */

/** Each case runs at its usual size, and then at ten times that. */
const SCALES = [1, 10];
const BYTES = 1000;
const KEYS = 1000;
const MEMBERS = 100;
/** The operations in flight during a burst. */
const LANES = 50;
const JOINS = 5;
const USERS_PER_SERVER = 20;

const DEFAULTS = { systems: ["roomcast"], servers: 3, slowness: 1 };
const WITH_REDIS = ["roomcast", "redis-sharded"];

/** @type {Case[]} */
export const CASES = [
  ...["Node.js", "Python", "Rust"].flatMap((language) => [
    { language, feature: "routing", measure: routing },
    { language, feature: "claim", measure: claim },
    {
      language,
      feature: "presence",
      measure: presence,
      ...(language === "Node.js" && { systems: WITH_REDIS }),
    },
    { language, feature: "flush", measure: flush, systems: ["roomcast-missed"] },
  ]),
  { language: "Node.js", feature: "calls", measure: calls, systems: WITH_REDIS, servers: 12, slowness: 2 },
].map((it) => ({ ...DEFAULTS, ...it }));

/** Keys, or `sticky` in Python. @param {Cluster} cluster @param {Meter} meter */
async function routing(cluster, meter) {
  const agent = new Agent({ keepAlive: true });
  const headers = { accept: "text/html", cookie: "" };
  /** @param {number} server @param {number} bytes */
  const request = async (server, bytes) => {
    const [response] = await once(
      get(`${cluster.urls[server]}/?key=game&bytes=${bytes}`, { agent, headers }),
      "response",
    );
    headers.cookie ||= response.headers["set-cookie"]?.[0].split(";")[0] ?? "";
    return readText(response);
  };
  const holder = Number(await request(0, 0));
  const routes = { direct: holder, forwarded: (holder + 1) % cluster.urls.length };
  for (const scale of SCALES) {
    await run(await cluster.connect(holder), "claim", { count: scale * KEYS, lanes: LANES });
    const text = "x".repeat(scale * BYTES);
    /** @param {string} name @param {() => Promise<string>} send */
    const measure = (name, send) =>
      meter.repeat(`${name}, ${scale}x`, () =>
        batch(100, 1, async () => assert.equal(await send(), holder + text)),
      );
    for (const [route, server] of Object.entries(routes)) {
      await measure(`${route} request`, () => request(server, text.length));
      const options = { query: { key: "game" }, extraHeaders: { cookie: headers.cookie } };
      const client = await cluster.connect(server, options);
      await measure(`${route} message`, () => client.emitWithAck("echo", text));
    }
  }
  agent.destroy();
}

/** @param {Cluster} cluster @param {Meter} meter */
async function claim(cluster, meter) {
  const [holder, other] = await Promise.all([cluster.connect(0), cluster.connect(1)]);
  let held = 0;
  /** @param {number} count @param {number} lanes */
  const claimFree = (count, lanes) => run(holder, "claim", { first: (held += count) - count, count, lanes });
  // The first claim waits until the servers have met.
  await claimFree(KEYS, LANES);
  for (const scale of SCALES) {
    const count = scale * KEYS;
    await meter.once(`free keys at once, ${scale}x`, () => claimFree(count, count));
    await meter.once(`free key, ${scale}x`, () => claimFree(KEYS / 2, 1));
    await meter.repeat(`own key, ${scale}x`, () => run(holder, "claim", { count }));
    await meter.repeat(`another's key, ${scale}x`, () => run(other, "claim", { count, result: 0 }));
  }
}

/** Redis has only the list. @param {Cluster} cluster @param {Meter} meter @param {string} system */
async function presence(cluster, meter, system) {
  const hasPresence = system === "roomcast";
  /** @type {{ client: Client, people: Set<string> }[]} */
  const members = [];
  let onEvent = () => {};
  /** @param {() => boolean} isDone */
  const until = (isDone) =>
    new Promise((resolve, reject) => {
      const timer = setTimeout(() => reject(new Error("a client lacks an event")), DEADLINE_MS);
      onEvent = () => isDone() && resolve(clearTimeout(timer));
      onEvent();
    });
  /** @param {number} count */
  const connect = async (count) => {
    const clients = [];
    await batch(count, LANES, async (index) => (clients[index] = await cluster.connect(index)));
    return clients;
  };
  /** @param {Client} client */
  const enter = (client) => {
    const people = new Set();
    client.on("people", (entries) => {
      entries.forEach(([user]) => people.add(user));
      onEvent();
    });
    return client.emitWithAck("enter", `user-${members.push({ client, people })}`);
  };
  const informed = () =>
    until(() => !hasPresence || members.every(({ people }) => people.size === members.length));
  const asker = await cluster.connect(0);
  let heard = 0;
  for (const scale of SCALES) {
    const crowd = await connect(scale * MEMBERS - members.length);
    const latecomers = await connect(JOINS);
    for (const client of [...crowd, ...latecomers]) client.on("said", () => (heard++, onEvent()));
    await meter.once(`joins at once, ${scale}x`, async () => {
      const { latency } = await batch(1, 1, () => Promise.all(crowd.map(enter)).then(informed));
      return { count: crowd.length, latency };
    });
    await meter.repeat(`list, ${scale}x`, () => run(asker, "list", { count: 10, result: members.length }));
    if (!hasPresence) continue;
    await meter.repeat(`broadcast, ${scale}x`, () =>
      batch(1, 1, async () => {
        heard = 0;
        await asker.emitWithAck("post", "lobby", "user-1", false);
        await until(() => heard === members.length);
      }),
    );
    await meter.once(`join, ${scale}x`, () =>
      batch(JOINS, 1, (index) => enter(latecomers[index]).then(informed)),
    );
  }
}

/** The recipe "Acknowledge without loss", for a room with a member on each other server. @param {Cluster} cluster @param {Meter} meter */
async function flush(cluster, meter) {
  const [author, ...readers] = await Promise.all(cluster.urls.map((_, server) => cluster.connect(server)));
  let unheard = 0;
  let onHeard = () => {};
  for (const reader of readers) {
    await reader.on("said", () => --unheard === 0 && onHeard()).emitWithAck("join", "posts");
  }
  /** @param {string} text @param {boolean} flushes @param {number} lanes */
  const post = async (text, flushes, lanes) => {
    const count = Math.max(100, 10 * lanes);
    unheard = count * readers.length;
    const heard = new Promise((resolve) => (onHeard = resolve));
    const posted = await batch(count, lanes, () => author.emitWithAck("post", "posts", text, flushes));
    await heard;
    return posted;
  };
  for (const scale of SCALES) {
    const text = "x".repeat(scale * BYTES);
    for (const [name, flushes] of Object.entries({ emit: false, "emit and flush": true })) {
      await meter.repeat(`${name}, ${scale}x`, () => post(text, flushes, 1));
      await meter.repeat(`${name} in a burst, ${scale}x`, () => post(text, flushes, LANES));
    }
  }
}

/** The first server calls for each user in turn. @param {Cluster} cluster @param {Meter} meter */
async function calls(cluster, meter) {
  const count = USERS_PER_SERVER * cluster.urls.length;
  await batch(count, LANES, async (user) => {
    const client = await cluster.connect(user);
    await client.on("question", (respond) => respond(1)).emitWithAck("join", `user-${user}`);
  });
  const caller = await cluster.connect(0);
  const results = { fetchSockets: 1, "acknowledged emit": 1, "server event": cluster.urls.length - 1 };
  for (const [name, result] of Object.entries(results)) {
    await meter.repeat(`${name} in a burst`, () => run(caller, name, { count, lanes: LANES, result }));
  }
}

/**
 * Runs a batch in the client's server, and checks that each operation has this result.
 * @param {Client} client @param {string} name @param {{ first?: number, count: number, lanes?: number, result?: number }} options
 */
async function run(client, name, { first = 0, count, lanes = 1, result = 1 }) {
  const [latency, sum] = await client.emitWithAck("run", name, first, count, lanes);
  assert.equal(sum, count * result, `the results of ${name}`);
  return { count, latency };
}
