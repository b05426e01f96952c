// Plays scenes for `test_last_hop.py`: an emitter publishes to a room, whose only member is an official client behind a `Balancer`.
//
// The argument is JSON: the address of each server, and the scenes. A scene names its `owner`, and has a `seed` or a `plan`. Its `forwarder`
// overrides the plan's. Each result is a line of JSON, with a `problem` if the scene has failed.

import { createRequire } from "node:module";
import { monitorEventLoopDelay } from "node:perf_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { keepUp } from "../../../src/client/client.mjs";
import { Emitter } from "../../../src/nodejs/dist/index.js";
import { Balancer } from "../balancer.mjs";
import { BUFFER_MESSAGES, planOf } from "./plan.mjs";

const { io } = createRequire(new URL("../../js/", import.meta.url))("socket.io-client");

/** Most scenes only wait. Floods keep the processors busy and would delay the bursts of the others, so they come last. */
const SCENES_AT_A_TIME = 25;
const FLOODS_AT_A_TIME = 3;
/** How long a client may go without any event. If its upgrade fails at the last moment, it waits 45 s for its ping timeout. */
const DEADLINE_MS = 60_000;
/** How long a client that lacks a message may wait to be told. */
const GRACE_MS = 5000;
const BURST_SLICES = 20;
const MISSED_PER_TURN = 20;

const { addresses, forwarders, scenes } = JSON.parse(process.argv[2]);
const author = new Emitter({ keepMissed: true });

/** All clients and balancers stall with this process, which the servers' timeouts may notice. */
const stalls = monitorEventLoopDelay({ resolution: 100 });
stalls.enable();

/** A client, and all that it has noticed. */
class Reader {
  numbers = [];
  corrupted = [];
  /** The reasons of incomplete verdicts, and of disconnections. */
  incomplete = [];
  disconnects = [];
  /** Whether the present connection has joined the room, and has its verdict. */
  isReady = false;
  hasVerdict = false;
  #hasKeepUp;
  #lastEvent = performance.now();

  constructor(url, room, plan) {
    const { hasKeepUp, transports } = plan;
    const socket = io(url, {
      forceNew: true,
      autoConnect: false,
      reconnection: hasKeepUp,
      auth: { rooms: [room] },
      ...(transports && { transports }),
    });
    this.socket = hasKeepUp ? keepUp(socket) : socket;
    this.#hasKeepUp = hasKeepUp;
    const on = (event, listener) =>
      socket.on(event, (...args) => {
        this.#lastEvent = performance.now();
        listener(...args);
      });
    on("joined", () => (this.isReady = true));
    on("numbered", (number, body) => {
      this.numbers.push(number);
      const expected = bodyOf(number, plan);
      if (typeof expected === "string" ? body !== expected : !Buffer.isBuffer(body) || !expected.equals(body))
        this.corrupted.push(number);
    });
    on("rejoined", (name, _ticket, isComplete, reason) => {
      this.hasVerdict ||= name === room;
      if (name === room && !isComplete) this.incomplete.push(reason);
    });
    on("disconnect", (reason) => {
      this.isReady = this.hasVerdict = false;
      if (reason !== "io client disconnect") this.disconnects.push(reason);
    });
    on("connect_error", (error) => this.disconnects.push(error.message));
  }

  get isTold() {
    return (this.#hasKeepUp ? this.incomplete : this.disconnects).length > 0;
  }

  get isSettled() {
    return this.isReady && (this.hasVerdict || !this.#hasKeepUp);
  }

  get transport() {
    return this.socket.io.engine.transport.name;
  }

  /** Waits for a condition, or until the client is told that it lacks messages. */
  async until(what, condition) {
    this.#lastEvent = performance.now();
    while (!condition() && !this.isTold) {
      if (performance.now() - this.#lastEvent > DEADLINE_MS) throw new Error(`waited in vain for ${what}`);
      await sleep(10);
    }
  }
}

function bodyOf(number, { meanBytes, binaryEvery }) {
  const body = Buffer.alloc(Math.round(meanBytes * [1, 0.1, 1.9, 1.5, 0.5][number % 5]), `${number} `);
  return binaryEvery > 0 && number % binaryEvery === 0 ? body : body.toString();
}

async function publish(room, plan, first, end, durationMs = 0, slices = BURST_SLICES) {
  const slice = durationMs > 0 ? Math.ceil((end - first) / slices) : Infinity;
  for (let number = first; number < end; number += 1) {
    author.to(room).emit("numbered", number, bodyOf(number, plan));
    if ((number - first + 1) % slice === 0) await sleep(durationMs / slices);
  }
  await author.flush();
}

async function act(room, plan, balancer, reader) {
  const { count, missed, roundTripMs, bytesPerSecond, fault } = plan;
  const transport = plan.transports?.at(-1) ?? "websocket";
  if (missed > 0) {
    reader.socket.connect();
    await reader.until("the first visit", () => reader.isSettled && reader.transport === transport);
    reader.socket.disconnect();
    // The clients of the other scenes share this event loop, and one upgrade takes many of its turns.
    const slices = Math.ceil(missed / MISSED_PER_TURN);
    await publish(room, plan, 0, missed, slices, slices);
  }
  let isOver = false;
  const beforeUpgrade = async () => {
    while (!isOver && (reader.numbers.at(-1) ?? -1) + 1 < plan.upgradeAfter) await sleep(5);
    await sleep(plan.setupMs);
  };
  balancer.conditions = {
    ...balancer.conditions,
    forwarder: addresses[plan.forwarder],
    roundTripMs,
    bytesPerSecond,
    fault,
    beforeUpgrade,
  };
  try {
    reader.socket.connect();
    // The server says "joined" only after the replay, but live messages have to meet it.
    await reader.until("the join", () => reader.isReady || reader.numbers.length > 0);
    // A first join counts only from its verdict, which follows "joined" in Python. A broken upgrade can come between the two.
    if (fault && missed === 0) await reader.until("the first verdict", () => reader.isSettled);
    await publish(room, plan, missed, count, plan.burstMs);
    await reader.until("the last message", () => reader.numbers.at(-1) >= count - 1);
    await reader.until("the upgrade", () =>
      fault ? balancer.hasBrokenUpgrade : reader.transport === transport,
    );
    // One more message shows that the session still works, and follows any duplicates.
    if (fault) await sleep(3 * roundTripMs);
    await publish(room, plan, count, count + 1);
    await reader.until("a message after the upgrade", () => reader.numbers.at(-1) === count);
    await reader.until("the end of the connect handler", () => reader.isReady);
    await reader.until("the verdict", () => reader.isSettled);
    if (reader.numbers.length <= count && !reader.isTold) await sleep(GRACE_MS);
  } finally {
    isOver = true;
  }
}

function problemOf(plan, { numbers, corrupted, incomplete, disconnects, isTold }) {
  const late = numbers.findIndex((number, index) => number <= numbers[index - 1]);
  if (late >= 0) return `message ${numbers[late]} came after ${numbers[late - 1]}`;
  if (corrupted.length > 0) return `message ${corrupted[0]} is corrupted`;
  if (numbers.length <= plan.count && !isTold)
    return `message ${numbers.findIndex((number, index) => number !== index)} is missing, without a word`;
  if (plan.fault) return undefined;
  if (incomplete.length > 0) return "a needless incomplete verdict";
  return disconnects.length > 0 ? "a needless disconnect" : undefined;
}

async function play({ owner, seed, plan, room }) {
  const balancer = new Balancer({ owner: addresses[owner] });
  const reader = new Reader(await balancer.listen(), room, plan);
  const began = performance.now();
  const problem = await act(room, plan, balancer, reader).then(
    () => problemOf(plan, reader),
    (error) => error.message,
  );
  const { numbers, incomplete, disconnects, transport } = reader;
  const seconds = Math.round((performance.now() - began) / 100) / 10;
  const times = {
    seconds,
    upgradeSeconds: balancer.upgradeSeconds,
    stallSeconds: Math.round(stalls.max / 1e8) / 10,
  };
  console.log(
    JSON.stringify({
      owner,
      seed,
      problem,
      received: numbers.length,
      incomplete,
      disconnects,
      transport,
      ...times,
      plan,
    }),
  );
  reader.socket.disconnect();
  // The server should hear that the client has left.
  sleep(plan.roundTripMs + 500).then(() => balancer.close());
}

async function playAll(scenes, atATime) {
  const waiting = scenes.values();
  const playNext = async () => {
    for (const scene of waiting) await play(scene);
  };
  await Promise.all(Array.from({ length: atATime }, playNext));
}

const planned = scenes.map(({ owner, seed, plan, forwarder }, index) => {
  const others = forwarders.filter((name) => name !== owner);
  return {
    owner,
    seed,
    plan: { ...(plan ?? planOf(seed, others)), ...(forwarder && { forwarder }) },
    room: `scene ${index}`,
  };
});
await author.flush();
await playAll(
  planned.filter(({ plan }) => plan.count < BUFFER_MESSAGES),
  SCENES_AT_A_TIME,
);
await playAll(
  planned.filter(({ plan }) => plan.count >= BUFFER_MESSAGES),
  FLOODS_AT_A_TIME,
);
await author.close();
process.stdout.write("", () => process.exit(0));
