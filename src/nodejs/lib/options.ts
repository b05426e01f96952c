// The settings of a server, and what is wrong with them.

import { type Logger, warn } from "./log";
import { getNative } from "./native";
import type { SeedFunction } from "./seeds";

/** The settings of a server. What is not set comes from the environment variable beside it; what is set replaces the variable. */
export interface RoomcastOptions {
  /**
   * The name of the cluster; upper and lower case are the same. Servers of other clusters are refused. A name for each keeps the
   * Socket.IO servers of one process apart, and they can share a secret and a range of ports. `ROOMCAST_CLUSTER`
   * @default "roomcast"
   */
  cluster?: string | undefined;
  /**
   * The clusters that this process runs on one range of ports, including this one, so that they can start in any order and at any time.
   * It adds to `ROOMCAST_ALL_CLUSTERS`.
   * @default those that it has started
   */
  allClusters?: string[] | undefined;
  /**
   * The name of this server, unique in the cluster. Give a stable one, for example the pod name, so that a restart replaces
   * the earlier run at once. `ROOMCAST_ID`
   * @default a random one
   */
  id?: string | undefined;
  /**
   * The UDP address to listen on, as `ip:port`. Of several ports, as in `127.0.0.1:7946-7953`, the first free one is taken. `ROOMCAST_LISTEN`
   * @default "0.0.0.0:0"
   */
  listen?: string | undefined;
  /**
   * The address that other servers dial, as `ip:port` or `ip`. `ROOMCAST_ADVERTISE`
   * @default the address listened on; for `0.0.0.0` that of this machine, also when it changes
   */
  advertise?: string | undefined;
  /**
   * The name of the machine or zone with which this server can fail: 1 to 253 bytes, without control characters. With `keepMissed`, a message's
   * replica is in another domain, and a domain that stays cut off from two or more others is fenced: its flushes fail, and returning clients
   * are told `lost`. Servers with one IP address are always in one domain. `ROOMCAST_FAILURE_DOMAIN`
   * @default none: servers are compared by their IP addresses, and never fenced
   */
  failureDomain?: string | undefined;
  /**
   * Where to look for other servers, each as `host:port` or `host:first-last`. Names are looked up again and again. `ROOMCAST_SEEDS`
   * @default []
   */
  seeds?: string[] | undefined;
  /** The secret that all servers of the cluster share; `openssl rand -hex 32` makes one. `ROOMCAST_SECRET` */
  secret?: string | undefined;
  /**
   * Other secrets whose servers are let in, too: for changing the secret without a break. `ROOMCAST_ALSO_ACCEPT`
   * @default []
   */
  alsoAccept?: string[] | undefined;
  /**
   * The memory for messages to other servers, in bytes. When it is used up, the oldest are lost, and reported. An `Emitter` has 512 MiB
   * by default. `ROOMCAST_MEMORY_BYTES`
   * @default 67108864
   */
  memoryBytes?: number | undefined;
  /**
   * The size limit for a message with its room names, in bytes: from 16 MiB to 1 GiB. Use the same value on all servers and emitters.
   * `ROOMCAST_MAX_FRAME_BYTES`
   * @default 16777216
   */
  maxFrameBytes?: number | undefined;
  /**
   * Whether clients without replay are reconnected after they may have missed messages, so that they load their state again.
   * `ROOMCAST_RECONNECT_ON_LOSS`
   * @default true
   */
  reconnectOnLoss?: boolean | undefined;
  /**
   * The memory for messages that wait for slow clients, for all clients together, in bytes. At the limit, the client with the longest backlog
   * is disconnected, and reconnects by itself. Unless it is set, clients that keep reading may have an eighth of the container's
   * memory or of the heap's limit, up to 512 MiB.
   * `ROOMCAST_CLIENT_MEMORY_BYTES`
   * @default 67108864
   */
  clientMemoryBytes?: number | undefined;
  /**
   * The memory for messages from other servers that wait for the event loop, in bytes. What comes when it is used up is lost,
   * and reported.
   * @default 67108864
   */
  queueBytes?: number | undefined;
  /**
   * How long `fetchSockets()` and `serverSideEmit()` wait for other servers, in milliseconds. Unless it is below the default,
   * `fetchSockets()` also waits through an outage of up to 15 s of a server with selected clients. `io.timeout(ms).fetchSockets()` does not.
   * @default 5000
   */
  requestsTimeout?: number | undefined;
  /**
   * Whether `fetchSockets()` resolves with the sockets that came when a server has not answered in time. Else it rejects, and the
   * error has them as `sockets`, and the names of the servers as `missing`.
   * @default false
   */
  partialSockets?: boolean | undefined;
  /**
   * Whether broadcasts are kept for a minute and replayed to pages with `keepUp` that reconnect: see `rejoin`. Set it on all servers and emitters,
   * in any language. Clients without `keepUp` receive the same events as without it. Servers need a `secret`, which signs the tickets. Workers
   * without settings generate one.
   * @default false
   */
  keepMissed?: boolean | undefined;
  /**
   * The memory for the replay log of `keepMissed`, and as much for `connectionStateRecovery`, in bytes. At the limit, the oldest messages of the
   * busiest rooms are evicted. A replay that needs them is incomplete, and a session that needs them is not recovered.
   * `ROOMCAST_MISSED_MEMORY_BYTES` sets it for the replay log only.
   * @default 67108864
   */
  recoveryBytes?: number | undefined;
  /**
   * The most bytes that the data of a client may have as JSON, at most 16384, where somebody watches who is in a room. A client with more is
   * shown without its largest fields, and a warning says so. `fetchSockets()` has no such limit.
   * @default 16384
   */
  maxDataBytes?: number | undefined;
  /**
   * Returns the data of a client for servers that watch who is in a room, for example `({ data }) => ({ user: data.user })`. It is called
   * again about once a second. `fetchSockets()` has the whole `socket.data`.
   * @default ({ data }) => data
   */
  presenceData?: ((socket: any) => unknown) | undefined;
  /**
   * The most namespaces. Clients of one more are served, but other servers do not reach them. Clients choose the names of dynamic
   * namespaces, so they decide how many there are.
   * @default 16384
   */
  maxNamespaces?: number | undefined;
  /**
   * Whether a load balancer may send each request of a client to any server. Those for a session of another server are passed on to it.
   * The session ids of Engine.IO get 16 characters more, which name the server.
   * @default true
   */
  anyServer?: boolean | undefined;
  /**
   * Turns on rebalancing among the servers with this pool name, which must be behind one load balancer: 1 to 63 letters, digits, `-`, `_` or `.`.
   * A server with clearly more clients than its pool's mean then slowly closes its oldest ones, and they reconnect. See also
   * `exemptFromRebalancing`. `ROOMCAST_REBALANCE`
   * @default none: no client is moved
   */
  rebalance?: string | false | undefined;
  /**
   * Whether the broadcasts that a busy room gets in one turn of the event loop reach each WebSocket client with one write, from a shared buffer.
   * Clients receive the same messages in the same order. Quiet rooms and `socket.emit` are never delayed. In any room, it also lets
   * broadcasts bypass engine.io if a connection is idle.
   * @default true
   */
  batchWrites?: boolean | undefined;
  /**
   * Whether the workers of one application under PM2 or `node:cluster` find each other. Without `listen`, `seeds` and `secret`, they form a
   * cluster on loopback. With them, they can all have the same id and ports. An explicit `true` hides the warning about workers that listen on
   * different ports.
   *
   * With `"name"`, all processes, threads and emitters of this user on this machine join if they have the same `cluster` name, whatever has
   * started them. That name is then required.
   * @default true
   */
  findWorkers?: boolean | "name" | undefined;
  /**
   * Takes the warnings, errors and cluster changes, for example a logger of pino or winston. A process has one log, so the newest logger gets all.
   * @default warnings and errors go to standard error
   */
  logger?: Logger | undefined;
}

/** The settings that a server or emitter accepts: `RoomcastOptions`, in which the seeds can also be a function. */
export interface NodeOptions extends Omit<RoomcastOptions, "seeds"> {
  /** As in `RoomcastOptions`, or a function that is called repeatedly. With a function, wait for `node.ready()` before the server takes clients. */
  seeds?: string[] | SeedFunction | undefined;
}

/** @internal */
export type OwnOptions = Required<
  Pick<RoomcastOptions, "requestsTimeout" | "partialSockets" | "keepMissed" | "recoveryBytes" | "queueBytes" | "maxDataBytes" | "presenceData">
> &
  Pick<RoomcastOptions, "maxNamespaces">;

/** What an option can be: the text for its error, a test, and a function that reads it if it is given as text. */
type Kind = [expected: string, isValid: (value: any) => boolean, read?: (text: string) => unknown];

const TEXT: Kind = ["a string", (value) => typeof value === "string"];
/** The engine separates the parts of each text. */
const TEXTS: Kind = ["an array of strings", (value) => Array.isArray(value) && value.every(TEXT[1]), (text) => [text]];
const NUMBER: Kind = ["a number that is not negative", (value) => typeof value === "number" && value >= 0, readJson];
const WHOLE: Kind = ["a whole number that is not negative", (value) => NUMBER[1](value) && (value % 1 === 0 || value === Infinity), readJson];
const BYTES: Kind = [WHOLE[0], WHOLE[1], (text) => getNative().readBytes(text)];
const DATA: Kind = ["a whole number from 0 to 16384", (value) => WHOLE[1](value) && value <= 16384, BYTES[2]];
const FUNCTION: Kind = ["a function", (value) => typeof value === "function"];
const SEEDS: Kind = [`${TEXTS[0]}, or a function that returns one`, (value) => TEXTS[1](value) || FUNCTION[1](value), TEXTS[2]];
const LOGGER: Kind = ["an object with the methods warn and error", (value) => FUNCTION[1](value?.warn) && FUNCTION[1](value.error)];
const BOOLEAN: Kind = ["a boolean", (value) => typeof value === "boolean", readJson];

const OPTIONS: Record<keyof RoomcastOptions, Kind> = {
  cluster: TEXT,
  allClusters: TEXTS,
  id: TEXT,
  listen: TEXT,
  advertise: TEXT,
  failureDomain: TEXT,
  seeds: SEEDS,
  secret: TEXT,
  alsoAccept: TEXTS,
  memoryBytes: BYTES,
  maxFrameBytes: BYTES,
  clientMemoryBytes: BYTES,
  queueBytes: BYTES,
  requestsTimeout: NUMBER,
  partialSockets: BOOLEAN,
  keepMissed: BOOLEAN,
  recoveryBytes: [NUMBER[0], NUMBER[1], BYTES[2]],
  maxDataBytes: DATA,
  presenceData: FUNCTION,
  maxNamespaces: WHOLE,
  anyServer: BOOLEAN,
  rebalance: ['the name of a pool, like "web", or false', (value) => TEXT[1](value) || value === false],
  batchWrites: BOOLEAN,
  reconnectOnLoss: BOOLEAN,
  findWorkers: ['a boolean or "name"', (value) => BOOLEAN[1](value) || value === "name", readJson],
  logger: LOGGER,
};

/** The options with which the official adapters keep applications apart. */
const CHANNEL_OPTIONS = ["key", "channelPrefix", "streamName"];

/** Unknown options that a warning has named. */
const warned = new Set<string>();

/** Returns the options of roomcast among those given. Throws when one cannot be used, and says what was expected. */
export function readOptions(options: NodeOptions): NodeOptions {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new TypeError(`invalid options: expected an object like { seeds: ["chat:7946"] }, not ${show(options)}`);
  }
  refuseRedis(options);
  const [known, unknown] = [true, false].map((isKnown) => Object.entries(options).filter(([name]) => Object.hasOwn(OPTIONS, name) === isKnown));
  warnOfUnknown(unknown.map(([name]) => name), options.logger);
  const read = known.map(([name, given]) => {
    const [expected, isValid, read] = OPTIONS[name as keyof RoomcastOptions];
    const value = read && typeof given === "string" ? read(given) : given;
    if (value !== undefined && !isValid(value)) {
      const shown = name === "secret" || name === "alsoAccept" || name === "logger" ? `a value of type ${typeof given}` : show(given);
      throw new TypeError(`invalid option ${name}: expected ${expected}, not ${shown}`);
    }
    return [name, value];
  });
  return Object.fromEntries(read);
}

export function refuseRedis(options: object): void {
  if ("duplicate" in options && typeof options.duplicate === "function") {
    const text = 'roomcast needs no client of Redis: expected options like { seeds: ["chat:7946"], secret }';
    throw new TypeError(`${text}. For a server beside others that use Redis, write \`alongside(createAdapter(), redisAdapter(pubClient, subClient))\``);
  }
}

/** Warns once of each unknown option. They are no errors, because they can belong to a larger configuration. */
function warnOfUnknown(names: string[], logger?: Logger): void {
  const told = names.filter((name) => !warned.has(name)).map((name) => {
    warned.add(name);
    if (CHANNEL_OPTIONS.includes(name)) {
      return `${name} (to keep Socket.IO servers apart, give each its own name in the option cluster)`;
    }
    const meant = getNative().closestName(name, Object.keys(OPTIONS));
    return meant ? `${name} (did you mean ${meant}?)` : name;
  });
  if (told.length > 0) {
    warn(`roomcast ignores unknown options: ${told.join(", ")}`, logger);
  }
}

/** Reads a number or a boolean that comes from a variable, for example. */
function readJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}

function show(value: unknown): string {
  return typeof value === "number" ? String(value) : getNative().redact(JSON.stringify(value) ?? String(value));
}
