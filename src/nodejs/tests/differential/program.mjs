// Generates a program from a seed: steps, each with a few calls from one sender. Volatile messages depend on timing, and are left out.

import { createHash } from "node:crypto";
import { SMALL_THRESHOLDS, THRESHOLDS, UPLOAD_BYTES, payloadsAround } from "./sizes.mjs";

export const SERVERS = 3;
/** Client `n` connects to server `n % SERVERS`. */
export const CLIENTS = 5;
/** These have the default transports. With roomcast, their WebSockets reach the next server. */
export const DEFAULT_CLIENTS = [0, 4];
export const EMITTER = "emitter";
/** No request of a program times out. */
export const TIMEOUT_MS = 60_000;

const STEPS = 25;
/** A seed uses one pair of rooms that could be confused, and three other rooms. `{ idOf }` stands for the id of a client. */
const PAIRS = [
  [7, "7"],
  [0, "0"],
  [-1.5, "-1.5"],
  [2 ** 40, `${2 ** 40}`],
  [1e-7, "1e-7"],
  [7, "07"],
  ["é", "e\u0301"],
  ["x".repeat(700), "x".repeat(701)],
];
const ROOMS = [
  "lobby",
  "Lobby",
  "",
  " ",
  "a#b",
  "*",
  "部屋🎉",
  "__proto__",
  "null",
  "sixteen-letters-",
  "\x0212",
  42,
  "42",
  8,
  "9",
  { idOf: 0 },
];
const EVENTS = ["said", "message", "", "a b,c", "ü", 5];
const PLAIN = [
  ...[null, true, false, 0, -1, 1.5, 2 ** 53 - 1, NaN, Infinity],
  ...[
    "",
    "text",
    '"]\\\n\0\u2028',
    "🎉",
    "y".repeat(3000),
    new Date(1e12),
    new URL("http://localhost/"),
    new Map([[1, 2]]),
    { "~": "" },
  ],
];
const BINARY = [Buffer.alloc(0), Buffer.from([0, 255]), Buffer.alloc(2000, 1)];
const SIZED = SMALL_THRESHOLDS.flatMap(payloadsAround);

/** The kinds of calls, repeated by their weight. */
const ONE_WAY = [
  "emit",
  "emit",
  "emit",
  "emit",
  "socketsJoin",
  "socketsJoin",
  "socketsLeave",
  "serverSideEmit",
];
const REQUESTS = [
  "emitWithAck",
  "emitWithAck",
  "fetchSockets",
  "fetchSockets",
  "allRooms",
  "serverSideEmitWithAck",
  "fetched",
  "fetched",
];
/** These have their own step: a client that joins on its own server can also get the messages from just before. */
const SINGLE = ["join", "join", "leave", "setData", "handlerJoins", "handlerLeaves"];

/** Sends text and binary data on both sides of each size threshold. Acknowledgements carry them back, as far as a client may send them. */
export function* programOfSizes() {
  for (const threshold of THRESHOLDS) {
    const isSmall = SMALL_THRESHOLDS.includes(threshold);
    const payloads = payloadsAround(threshold);
    // A direct client and a default client, both of server 1.
    const to = isSmall ? [] : [{ idOf: 1 }, { idOf: 4 }];
    const calls = (kind, isSent = () => true) =>
      payloads
        .filter(isSent)
        .map((payload) => ({ kind, to, except: [], rooms: [], event: "sized", args: [payload] }));
    yield { sender: 0, calls: calls("emit") };
    yield { sender: 0, calls: calls("emitWithAck", ({ length }) => length < UPLOAD_BYTES) };
    if (threshold.bytes < UPLOAD_BYTES) {
      yield { sender: EMITTER, calls: calls("emit") };
      yield { sender: 0, calls: calls("serverSideEmitWithAck", (payload) => typeof payload === "string") };
    }
  }
}

/** The MessagePack parser can carry `undefined`, which the Redis adapter turns into `null`, so programs for it have none. */
export function programOf(seed, hasParser) {
  const plain = hasParser ? PLAIN : [...PLAIN, undefined];
  let draws = 0;
  const below = (limit) => createHash("sha256").update(`${seed} ${draws++}`).digest().readUInt32LE() % limit;
  const pick = (values) => values[below(values.length)];
  const some = (min, max, make) => Array.from({ length: min + below(max - min + 1) }, make);
  const rooms = [...pick(PAIRS), ...some(3, 3, () => pick(ROOMS))];
  const room = () => pick(rooms);
  const fixedRoom = () => ({ idOf: 1 + below(CLIENTS - 1) });
  const value = (leaves, depth = 2) => {
    const shape = depth > 0 ? pick(["leaf", "leaf", "list", "object"]) : "leaf";
    if (shape === "leaf") return pick(leaves);
    const items = some(0, 3, () => value(leaves, depth - 1));
    return shape === "list"
      ? items
      : Object.fromEntries(items.map((item) => [pick(["a", "type", "data", "1", ""]), item]));
  };
  const argument = (hasBinary) =>
    below(6) === 0
      ? pick(SIZED.filter((payload) => hasBinary || typeof payload === "string"))
      : value(hasBinary ? [...plain, ...BINARY] : plain);
  const call = (kind, isLast = true) => ({
    kind,
    to: some(kind === "disconnectSockets" ? 1 : 0, 2, () => pick([room, room, room, fixedRoom])()),
    // A broadcast to a room that has just opened is sent late, so a later command must not change its excepted rooms.
    except: some(0, pick([0, 2]), isLast ? pick([room, room, fixedRoom]) : fixedRoom),
    // With Redis, a local broadcast with acknowledgements waits for the other servers, and times out.
    modifier: pick([
      "none",
      "none",
      "none",
      kind === "emitWithAck" ? "none" : "local",
      "uncompressed",
      isLast ? "socket" : "none",
    ]),
    rooms: some(1, 3, room),
    client: below(CLIENTS),
    event: pick(EVENTS),
    args: some(0, 3, () => argument(!kind.startsWith("serverSide"))),
    close: below(2) === 0,
    method:
      kind === "fetched" ? pick(["emit", "emitWithAck", "join", "leaveListed", "disconnect"]) : undefined,
  });
  const step = () => {
    if (below(4) === 0) return { sender: below(SERVERS), calls: [call(pick(SINGLE))] };
    const sender = below(5) === 0 ? EMITTER : below(SERVERS);
    const kinds = sender === EMITTER ? ONE_WAY : [...ONE_WAY, ...REQUESTS];
    const first = some(0, 3, () => call(pick(kinds.filter((kind) => kind !== "fetched")), false));
    return { sender, calls: [...first, call(pick([...kinds, "disconnectSockets"]))] };
  };
  return [
    { sender: 0, calls: some(CLIENTS, CLIENTS, (_, client) => ({ ...call("join"), client })) },
    ...some(STEPS, STEPS, step),
  ];
}
