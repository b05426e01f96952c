// `roomcast/testing`: runs several application servers in the test process, and injects network faults between them. All packets between the servers
// pass through the relay.

import { randomBytes } from "node:crypto";
import { closeInSlices } from "../clients";
import type { RoomcastOptions } from "../options";
import { type ClientSocket, TestClient } from "./client";
import { type Host, Hosts } from "./hosts";
import { Incarnation, type Served } from "./incarnation";
import { Relay, type Rule } from "./relay";
import { Trace } from "./trace";
import { clearTimeout, performance, setTimeout, sleep } from "../timers";

// See `../index.ts`.
Object.defineProperty(exports, "default", { value: exports });

export type { ClientSocket, TestClient } from "./client";
export type { Served, SocketIoServer } from "./incarnation";
export type { Rule } from "./relay";

/**
 * Starts one server: it passes `options` to `createAdapter`, and listens on a free port. It returns the Socket.IO server, or an object with that
 * server as `io`. The cluster cannot close a server that the function does not return.
 */
export type Serve<T extends Served> = (options: RoomcastOptions) => T | Promise<T>;

export interface ClusterOptions {
  /**
   * How long the cluster and its clients wait for anything, in milliseconds. Keep it below the timeout of your test runner, whose failure has no trace.
   * @default 10000
   */
  timeoutMs?: number | undefined;
  /**
   * The host of each server, in order, such as `["a", "a", "b", "c"]`. A host's name is the `failureDomain` of its servers. Each host needs its own
   * loopback address, from 127.0.0.2 on. Without this option, all servers share one address, and the cluster names no failure domain.
   */
  hosts?: readonly string[] | undefined;
}

/** The options of `socket.io-client`, such as `auth`, and these. */
export interface ClientOptions extends Record<string, unknown> {
  /** @default "/" */
  namespace?: string | undefined;
  /** Gets the socket before it connects, as `keepUp` needs it. `prepare: keepUp` enables replay, if the server joins with `rejoin`. */
  prepare?: ((socket: any) => unknown) | undefined;
}

const POLL_MS = 5;
const TRACE_TITLE = "What happened, in seconds:";

/** The servers of a test, numbered from 0, with the ids `s0`, `s1` and so on. */
export class Cluster<T extends Served = Served> {
  private readonly servers: (Incarnation<T> | undefined)[];
  /** The UDP address at which the others reach each running server. */
  private readonly addresses = new Map<number, string>();
  /** The incarnations that are shutting down, with their numbers. */
  private readonly leaving = new Map<Incarnation<T>, number>();
  private readonly hosts = new Hosts();
  /** The host of each server. Empty without the option `hosts`. */
  private readonly placement: Host[] = [];
  private readonly clients: TestClient[] = [];
  private readonly events = new Trace();
  private readonly relay = new Relay();
  private readonly secret = randomBytes(32).toString("hex");
  private hasLostPower = false;
  private closing: Promise<void> | undefined;

  private constructor(
    count: number,
    private readonly serve: Serve<T>,
    private readonly timeoutMs: number,
  ) {
    this.servers = Array.from({ length: count }, () => undefined);
  }

  /** Starts the servers, and waits until they are linked. Call `close()` at the end, or use `run`. */
  static async start<T extends Served>(
    count: number,
    serve: Serve<T>,
    options: ClusterOptions = {},
  ): Promise<Cluster<T>> {
    const { timeoutMs = 10_000, hosts } = options;
    if (!Number.isInteger(count) || count < 1 || typeof serve !== "function") {
      throw new TypeError(
        "expected a number of servers, and a function that starts one: Cluster.start(3, serve)",
      );
    }
    if (hosts !== undefined && !(Array.isArray(hosts) && hosts.length === count)) {
      throw new TypeError(
        `invalid option hosts: expected an array with a name for each of the ${count} servers, not ${JSON.stringify(hosts)}`,
      );
    }
    const cluster = new Cluster(count, serve, timeoutMs);
    try {
      for (const name of hosts ?? []) {
        cluster.placement.push(await cluster.hosts.open(name));
      }
      for (let server = 0; server < count; server++) {
        await cluster.launch(server);
      }
      await cluster.converged();
    } catch (error) {
      await cluster.close();
      throw error;
    }
    return cluster;
  }

  /** Starts a cluster for a test, and closes it afterwards. Any error of the test gets the trace of the cluster. */
  static async run<T extends Served>(
    count: number,
    serve: Serve<T>,
    test: (cluster: Cluster<T>) => unknown,
    options?: ClusterOptions,
  ): Promise<void> {
    const cluster = await Cluster.start(count, serve, options);
    try {
      await test(cluster);
    } catch (error) {
      throw cluster.withTrace(error);
    } finally {
      await cluster.close();
    }
  }

  /** The value that the start function returned for a running server. */
  server(server: number): T {
    return this.running(server).served;
  }

  /** The URL of a running server for clients. It changes with a restart. */
  url(server: number): string {
    return this.running(server).url!;
  }

  /** Connects an official client to a server. If that server has ended, the client reconnects to the next running one. */
  async client(server: number, options: ClientOptions = {}): Promise<TestClient> {
    const { namespace = "/", prepare, ...socketOptions } = options;
    const name = `client ${this.clients.length}`;
    const defaults = { transports: ["websocket"], reconnectionDelay: 50, reconnectionDelayMax: 200 };
    const socket = loadClient()(this.url(server) + namespace, {
      ...defaults,
      ...socketOptions,
      forceNew: true,
      autoConnect: false,
    });
    prepare?.(socket);
    const client = new TestClient(
      socket,
      name,
      () => `s${server}`,
      (condition, describe) => this.wait(condition, describe),
    );
    this.clients.push(client);
    let refusal = "";
    socket.on("connect", () => this.events.add(`s${server}`, `${name} has connected`));
    socket.on("disconnect", (reason: string) =>
      this.events.add(`s${server}`, `${name} has disconnected: ${reason}`),
    );
    socket.on("connect_error", (error: Error) => (refusal = `: ${error.message}`));
    socket.io.on("reconnect_attempt", () => {
      server =
        this.servers
          .map((_, step) => (server + step) % this.servers.length)
          .find((next) => this.servers[next]) ?? server;
      socket.io.uri = this.servers[server]?.url ?? socket.io.uri;
    });
    socket.connect();
    await this.wait(
      () => socket.connected,
      () => `${name} did not connect to s${server}${refusal}`,
    );
    return client;
  }

  /** Drops all packets between the servers in `one` and those in `other`, until `heal()`. It adds to earlier faults. */
  partition(one: number[], other: number[]): Promise<void> {
    return this.between(one, other, { cut: true }, "all packets are lost");
  }

  /** Drops all packets from and to a server, until `heal()`. Its clients still reach it. */
  isolate(server: number): Promise<void> {
    return this.partition(
      [server],
      [...this.servers.keys()].filter((other) => other !== server),
    );
  }

  /** Delays all packets between the servers in `one` and those in `other`, in each direction, until `heal()`. Other faults remain. */
  delay(one: number[], other: number[], delayMs: number): Promise<void> {
    return this.between(one, other, { delayMs }, `packets take ${delayMs} ms longer`);
  }

  /** Sets the fault rule for the packets in one direction, until `heal()`. It replaces the earlier rule. */
  async disturb(from: number, to: number, rule: Rule): Promise<void> {
    this.check(from, to);
    checkRule(rule);
    this.events.add("*", `from s${from} to s${to}: ${JSON.stringify(rule)}`);
    await this.relay.execute({ type: "rule", paths: [[from, to]], rule, adds: false });
  }

  /** Removes all network faults. */
  async heal(): Promise<void> {
    this.events.add("*", "the network is healed");
    await this.relay.execute({ type: "heal" });
  }

  /** Ends a server as a crash does: its connections break, and nothing more reaches the others. Its disconnect handlers still run. */
  async kill(server: number): Promise<void> {
    const incarnation = this.take(server, "is killed");
    await this.relay.execute({ type: "close", server });
    await incarnation.kill();
  }

  /**
   * Ends all servers of a host at once, as a power failure does: the other servers get no goodbye, and find no closed port. Its clients are
   * disconnected, as by `kill`. A `restart` or an `add` on that host powers it on again. It needs the option `hosts`.
   */
  async powerOff(host: string): Promise<void> {
    this.checkHosts();
    const { ip } = this.hosts.find(host);
    const isThere = (server: number): boolean => this.placement[server].ip === ip;
    this.events.add("*", `the host ${host} is powered off`);
    this.hasLostPower = true;
    const running = [...this.addresses.keys()]
      .filter(isThere)
      .map((server) => this.take(server, "loses power"));
    const leaving = [...this.leaving]
      .filter(([, server]) => isThere(server))
      .map(([incarnation]) => incarnation);
    // The end of their shutdown must not close the port of a successor.
    leaving.forEach((incarnation) => this.leaving.delete(incarnation));
    await this.relay.execute({ type: "powerOff", ip });
    await Promise.all([...running, ...leaving].map((incarnation) => incarnation.kill()));
  }

  /** Shuts a server down gracefully, as in a rolling update. */
  async shutDown(server: number): Promise<void> {
    const incarnation = this.take(server, "shuts down");
    this.leaving.set(incarnation, server);
    await closeInSlices(incarnation.io as unknown as Parameters<typeof closeInSlices>[0]);
    try {
      const closed = Promise.resolve(incarnation.io.close()).then(() => true);
      await this.wait(
        () => closed,
        () => `${incarnation.id} did not close: is an HTTP response still open?`,
      );
      await incarnation.node?.drain();
    } catch (error) {
      await incarnation.kill();
      throw error;
    } finally {
      if (this.leaving.delete(incarnation)) {
        await this.relay.execute({ type: "close", server });
      }
    }
  }

  /**
   * Starts a server again under its id, at another address. One that still runs is killed first. Its host is powered on, but the host's other
   * servers stay down.
   */
  async restart(server: number): Promise<void> {
    this.check(server);
    if (this.servers[server]) {
      await this.kill(server);
    }
    await this.launch(server);
  }

  /**
   * Starts a further server on a host, which may be new or powered off, and resolves with its number. Earlier network faults do not apply to it.
   * It needs the option `hosts`.
   */
  async add(host: string): Promise<number> {
    this.checkHosts();
    this.placement.push(await this.hosts.open(host));
    const server = this.servers.push(undefined) - 1;
    await this.launch(server);
    return server;
  }

  /** Waits until all running servers are ready, and list exactly each other as live. */
  converged(): Promise<void> {
    const live = ({ node }: Incarnation<T>): string =>
      String(
        node
          ?.members()
          .filter(({ state }) => state === "live")
          .map(({ id }) => id)
          .sort(),
      );
    const lagging = (): Incarnation<T> | undefined => {
      const servers = this.servers.filter((server): server is Incarnation<T> => server?.node !== undefined);
      return servers.find(
        (server) => live(server) !== String(servers.map(({ id }) => id).sort()) || server.node?.whyNotReady(),
      );
    };
    const describe = (server = lagging()): string =>
      `the servers have not converged${server ? `: ${server.id} lists ${live(server)} as live` : ""}. Does the function pass its options to createAdapter?`;
    return this.wait(() => !lagging(), describe);
  }

  /** Waits until a condition holds. */
  eventually(condition: () => unknown, what = String(condition)): Promise<void> {
    if (typeof condition !== "function" || typeof what !== "string") {
      throw new TypeError(
        "expected a function, and perhaps a text: `timeoutMs` is an option of `Cluster.run` and `Cluster.start`",
      );
    }
    return this.wait(condition, () => `this did not become true: ${what}`);
  }

  /** Waits for this many milliseconds, while the servers keep running. */
  sleep(ms: number): Promise<void> {
    return sleep(ms);
  }

  /** The events of the network, the servers and the clients so far. */
  trace(): string {
    return String(this.events);
  }

  /** Disconnects the clients, and ends the servers and the relay. No handle stays open. */
  close(): Promise<void> {
    return (this.closing ??= this.end());
  }

  private async end(): Promise<void> {
    this.clients.forEach(({ socket }) => socket.disconnect());
    try {
      // Servers that cannot drain would warn about messages that only wait for their acknowledgement.
      await this.relay.execute({ type: "heal" });
    } finally {
      // After a power-off, a drain would wait for the silent servers until its timeout.
      const ends = this.servers
        .splice(0)
        .map((incarnation) => (this.hasLostPower ? incarnation?.kill() : incarnation?.close()));
      await Promise.all(ends).finally(() => this.relay.close());
    }
  }

  private async launch(server: number): Promise<void> {
    const host = this.placement.at(server);
    const ip = host?.ip ?? "127.0.0.1";
    const { inside, outside } = await this.relay.execute({ type: "open", server, ip });
    const [id, advertise] = [`s${server}`, `${ip}:${outside}`];
    const options = {
      id,
      cluster: "test",
      secret: this.secret,
      listen: `127.0.0.1:${inside}`,
      advertise,
      seeds: [advertise, ...this.addresses.values()],
    };
    if (host) {
      this.events.add(id, `starts on the host ${host.name}`);
    }
    const incarnation = new Incarnation(
      id,
      await this.serve(host ? { ...options, failureDomain: host.name } : options),
      this.events,
    );
    this.servers[server] = incarnation;
    this.addresses.set(server, advertise);
    await this.wait(
      () => incarnation.url,
      () => `${id} does not listen: the function has to call listen(0)`,
    );
  }

  private take(server: number, what: string): Incarnation<T> {
    const incarnation = this.running(server);
    this.servers[server] = undefined;
    this.addresses.delete(server);
    this.events.add(incarnation.id, what);
    return incarnation;
  }

  private async between(one: number[], other: number[], rule: Rule, what: string): Promise<void> {
    this.check(...one, ...other);
    checkRule(rule);
    this.events.add("*", `between [${one}] and [${other}]: ${what}`);
    const paths = one.flatMap((a) =>
      other.flatMap((b): [number, number][] =>
        a === b
          ? []
          : [
              [a, b],
              [b, a],
            ],
      ),
    );
    await this.relay.execute({ type: "rule", paths, rule, adds: true });
  }

  private running(server: number): Incarnation<T> {
    this.check(server);
    const incarnation = this.servers[server];
    if (!incarnation) {
      throw new Error(`s${server} does not run: restart it first`);
    }
    return incarnation;
  }

  private check(...servers: number[]): void {
    if (this.closing) {
      throw new Error("the cluster is closed");
    }
    for (const server of servers.filter((server) => !(Number.isInteger(server) && server in this.servers))) {
      throw new RangeError(
        `there is no server ${server}: expected a number from 0 to ${this.servers.length - 1}`,
      );
    }
  }

  private checkHosts(): void {
    this.check();
    if (this.placement.length === 0) {
      throw new Error('the cluster has no hosts: start it with an option like { hosts: ["a", "a", "b"] }');
    }
  }

  private async wait(condition: () => unknown, describe: () => string): Promise<void> {
    const end = performance.now() + this.timeoutMs;
    // The condition may return a promise that never settles.
    const { promise: late, resolve } = Promise.withResolvers<false>();
    const timer = setTimeout(resolve, this.timeoutMs + POLL_MS, false);
    try {
      for (; !(await Promise.race([condition(), late])); await sleep(POLL_MS)) {
        if (performance.now() > end || this.closing) {
          throw this.withTrace(
            new Error(
              `${describe()} (${this.closing ? "the cluster is closed" : `waited ${this.timeoutMs} ms`})`,
            ),
          );
        }
      }
    } finally {
      clearTimeout(timer);
    }
  }

  private withTrace(error: any): unknown {
    // Jest creates Node.js errors in another realm, where `instanceof` fails.
    if (typeof error?.message !== "string" || error.message.includes(TRACE_TITLE)) {
      return error;
    }
    const trace = `\n\n${TRACE_TITLE}\n${this.events}\n`;
    // Test runners print either the message or the stack.
    const { message, stack } = error;
    Reflect.set(error, "message", message + trace);
    Reflect.set(
      error,
      "stack",
      stack?.includes(message) ? stack.replace(message, () => message + trace) : stack + trace,
    );
    // Jest prints this instead.
    Reflect.set(error.matcherResult ?? {}, "message", message + trace);
    return error;
  }
}

function checkRule(rule: Rule): void {
  const types: Record<string, string> = { cut: "boolean", loss: "number", delayMs: "number" };
  for (const [name, value] of Object.entries(rule)) {
    if (!(name in types) || (value !== undefined && typeof value !== types[name])) {
      throw new TypeError(
        `invalid rule ${JSON.stringify(rule)}: expected { cut: boolean, loss: number, delayMs: number }, or some of these`,
      );
    }
  }
}

type Connect = (
  url: string,
  options: object,
) => ClientSocket & { io: { uri: string; on(event: string, listener: () => void): unknown } };

/** The client is the user's dependency, and only needed for `Cluster.client`. */
function loadClient(): Connect {
  try {
    // eslint-disable-next-line @typescript-eslint/no-require-imports -- a static import would make the package necessary for all tests
    return require(require.resolve("socket.io-client", { paths: [process.cwd(), __dirname] })).io;
  } catch (cause) {
    throw new Error(
      "`cluster.client` needs the official client: run `npm install --save-dev socket.io-client`",
      { cause },
    );
  }
}
