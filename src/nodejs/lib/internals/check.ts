// Refuses to start a server if its Socket.IO lacks a private member that an enabled feature needs. Mocks, and engines other than engine.io, are
// not checked. The sockets and transports of a bundled Socket.IO can only be reached through a client, so a missing member of theirs is a warning.

import { Adapter } from "socket.io-adapter";
import { Decoder } from "socket.io-parser";
import { warn } from "../log";
import { type Class, Library, hasMember, sourceOf } from "./classes";
import { EXPECTED_WITH } from "./inspections";
import { type Feature, MEMBERS, type Owner, TESTED } from "./members";
import { recognizes } from "./recognize";
import type { Connection, Engine, Namespace, Server, Socket } from "./types";
import { wrap } from "./wrap";

/** The parts of a node that decide on the features. */
interface Host {
  readonly options: { keepMissed: boolean };
  readonly anyServer: object | undefined;
  readonly writes: { stopBatching(): void };
}

type Package = keyof typeof TESTED;

interface Missing {
  member: string;
  features: Feature[];
  from: Package;
  version: string | undefined;
}

const checks = new WeakMap<Server, Check>();

/** Call it before each adapter is created. Throws now, or when an engine is bound. */
export function checkInternals(nsp: Namespace, host: Host): void {
  let check = checks.get(nsp.server);
  if (check?.host !== host) {
    check = new Check(host);
    check.start(nsp);
    checks.set(nsp.server, check);
  }
  check.watchClients(nsp);
}

/** Checks a feature that a function enables. */
export function checkFeature(io: Server, feature: Feature): void {
  checks.get(io)?.enable(feature);
}

class Check {
  private readonly features = new Set<Feature>(["adapter"]);
  private readonly inspected = new Set<Owner>();
  /** The missing members that no warning has named. */
  private missing: Missing[] = [];
  private isSocketIo = false;
  private hasBundledEngine = false;
  /** The connections whose upgrade would show the class of the WebSocket transport. */
  private readonly upgradable = new WeakSet<Connection>();

  constructor(readonly host: Host) {}

  start(nsp: Namespace): void {
    const io = nsp.server;
    const library = Library.of(classOf(io).prototype, "Server");
    this.isSocketIo = library !== undefined || recognizes("bundledServer", sourceOf(classOf(io)));
    if (!this.isSocketIo) {
      return;
    }
    if (this.host.options.keepMissed) this.features.add("keepMissed");
    if (io.serverSideEmitWithAck && io.opts?.connectionStateRecovery)
      this.features.add("connectionStateRecovery");
    this.inspect("socket.io", library, {
      Server: library?.find("Server") ?? classOf(io),
      Namespace:
        library?.find("Namespace") ??
        (recognizes("bundledNamespace", sourceOf(classOf(nsp))) ? classOf(nsp) : undefined),
      Socket: library?.find("Socket"),
      Client: library?.find("Client"),
    });
    this.inspect("socket.io-adapter", Library.of(Adapter.prototype, "Adapter"), { Adapter });
    this.inspect("socket.io-parser", Library.of(Decoder.prototype, "Decoder"), { Decoder });
    this.inspectEngine(io.engine);
    this.refuse(this.features);
    wrap(io, "bind", (bind) => (engine) => {
      this.inspectEngine(engine);
      this.refuse(this.features);
      return bind(engine);
    });
  }

  enable(feature: Feature): void {
    this.refuse(new Set([feature]));
    this.features.add(feature);
  }

  watchClients(nsp: Namespace): void {
    // The engine may be bundled although Socket.IO is not, and bound later.
    if (this.isSocketIo) {
      wrap(nsp, "run", (run) => (socket, done) => {
        this.inspectClient(socket);
        run(socket, done);
      });
    }
  }

  private inspectEngine(engine: Engine | undefined): void {
    if (!engine) {
      return;
    }
    const own = classOf(engine);
    const library = Library.of(own.prototype, "BaseServer");
    if (!library && !recognizes("bundledEngine", sourceOf(own))) {
      return;
    }
    this.hasBundledEngine = !library;
    // A subclass may override a method that its base no longer has.
    const server =
      [library?.find("Server"), library?.find("uServer")].find((base) => base && isInstance(engine, base)) ??
      own;
    const isUws = recognizes("uwsEngine", sourceOf(server));
    const uses = (transport: string): boolean => engine.opts?.transports?.includes(transport) ?? true;
    const isOwnKind = (path: string): boolean => path.includes("uws") === isUws;
    if (this.host.anyServer && !isUws) this.features.add("anyServer");
    this.inspect("engine.io", library, {
      Engine: server,
      Request: server,
      Connection: library?.find("Socket"),
      // Before engine.io 6.5, only the subclasses set `writable`.
      Transport: library?.find("Polling", isOwnKind),
      PollingTransport: uses("polling") ? library?.find("Polling", isOwnKind) : undefined,
      WebSocketTransport: uses("websocket") ? library?.find("WebSocket", isOwnKind) : undefined,
    });
  }

  private inspectClient(socket: Socket): void {
    if (!this.inspected.has("Socket")) {
      this.inspect("socket.io", undefined, { Socket: classOf(socket), Client: classOf(socket.client) });
      this.warn();
    }
    if (this.hasBundledEngine) {
      this.inspectConnection(socket.conn);
    }
  }

  private inspectConnection(conn: Connection): void {
    const { transport } = conn;
    if (
      transport?.name === "polling" &&
      !this.inspected.has("WebSocketTransport") &&
      !this.upgradable.has(conn)
    ) {
      this.upgradable.add(conn.once("upgrade", () => this.inspectConnection(conn)));
    }
    const owner =
      transport?.name === "polling"
        ? "PollingTransport"
        : transport?.name === "websocket" && "WebSocketTransport";
    if (owner && !this.inspected.has(owner)) {
      this.inspect("engine.io", undefined, {
        Connection: classOf(conn),
        Transport: classOf(transport),
        [owner]: classOf(transport),
      });
      this.warn();
    }
  }

  private inspect(from: Package, library: Library | undefined, classes: { [O in Owner]?: Class }): void {
    for (const [owner, subject] of Object.entries(classes) as [Owner, Class | undefined][]) {
      if (subject && !this.inspected.has(owner)) {
        this.inspected.add(owner);
        this.missing.push(
          ...findMissing(owner, subject).map((missing) => ({
            ...missing,
            from,
            version: library?.version(),
          })),
        );
      }
    }
    if (this.needed(new Set(["batchWrites"])).length > 0) {
      this.host.writes.stopBatching();
    }
  }

  private needed(enabled: Set<Feature>): Missing[] {
    return this.missing.filter(({ features }) => features.some((feature) => enabled.has(feature)));
  }

  private refuse(features: Set<Feature>): void {
    const needed = this.needed(features);
    if (needed.length > 0) {
      throw new Error(describe(needed, features));
    }
  }

  private warn(): void {
    const needed = this.needed(this.features);
    if (needed.length > 0) {
      this.missing = this.missing.filter((missing) => !needed.includes(missing));
      warn(describe(needed, this.features));
    }
  }
}

function findMissing(owner: Owner, subject: Class): Pick<Missing, "member" | "features">[] {
  // The engine adds the fields of a request.
  const holder = owner === "Request" ? "" : "this";
  return Object.entries<Feature[]>(MEMBERS[owner]).flatMap(([name, features]) => {
    const member = `${owner}.${name}`;
    const condition = EXPECTED_WITH[member];
    const isExpected = features.length > 0 && (!condition || recognizes(condition, sourceOf(subject)));
    return isExpected && !hasMember(subject, name, holder) ? [{ member, features }] : [];
  });
}

function describe(missing: Missing[], enabled: Set<Feature>): string {
  const list = (part: (missing: Missing) => string): string => [...new Set(missing.map(part))].join(" and ");
  const installed = list(({ from, version }) => (version ? `${from} ${version}` : `this version of ${from}`));
  const members = list(({ member, features }) => {
    const optional = features.filter((feature) => feature !== "adapter" && enabled.has(feature));
    return optional.length > 0 ? `${member} (for ${optional.join(", ")})` : member;
  });
  const tested = list(({ from }) => `${from} ${TESTED[from].join(" to ")}`);
  const hint = missing.some(({ from }) => from !== "socket.io") ? ', with "overrides" in package.json' : "";
  return `roomcast does not support ${installed}, because it needs the private ${members}: update roomcast, or install ${tested}${hint}`;
}

function isInstance(instance: object, { prototype }: Class): boolean {
  return Object.prototype.isPrototypeOf.call(prototype, instance);
}

function classOf(instance: object): Class {
  return { prototype: Object.getPrototypeOf(instance ?? {}) ?? Object.prototype };
}
