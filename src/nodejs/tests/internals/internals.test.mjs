// After a rename of a private member of Socket.IO, a server either refuses to start or works.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, before, describe, test } from "node:test";
import * as engineIo from "engine.io";
import { Namespace, Server, Socket } from "socket.io";
import { Adapter } from "socket.io-adapter";
import { Server as Oldest } from "socket.io-oldest";
import * as parser from "socket.io-parser";
import { keepUp, listPresence } from "../../dist/client.js";
import { Node, createAdapter } from "../../dist/index.js";
import { MEMBERS, TESTED } from "../../dist/internals/members.js";
import { wrap, wrapNextCall } from "../../dist/internals/wrap.js";
import { SECRET, listen, startClient, startConnecting, until } from "../cluster.mjs";
import { FILES, loadRenamed } from "./renamed.mjs";

const IS_SLOW = process.env.ROOMCAST_SLOW === "1";
/** The members of the quick run: a method and a field of each library. */
const QUICK = [
  "Server._nsps",
  "Client.writeToEngine",
  "Socket.acks",
  "Engine.onWebSocket",
  "Connection.flush",
  "PollingTransport.res",
];
const OPTIONAL = ["anyServer", "keepMissed", "connectionStateRecovery", "informPresence"];
const OPTIONS = { listen: "127.0.0.1:0", secret: SECRET };

function load(t, member, options) {
  const loaded = loadRenamed(member, options);
  t.after(loaded.unload);
  return loaded;
}

/** A server with only these features. */
function create(t, loaded, features, seeds = []) {
  const has = (feature) => features.includes(feature);
  const node = new loaded.Node({
    ...OPTIONS,
    seeds,
    anyServer: has("anyServer"),
    keepMissed: has("keepMissed"),
  });
  const servers = [];
  t.after(() => Promise.all(servers.map((io) => io.close())).then(() => node.drain()));
  const own = loaded.createAdapter(node);
  const adapter = has("alongside") ? loaded.alongside(own, (nsp) => new Adapter(nsp)) : own;
  const io = new loaded.Server(createServer(), {
    adapter,
    connectionStateRecovery: has("connectionStateRecovery") ? {} : undefined,
  });
  servers.push(io);
  if (has("informPresence")) loaded.informPresence(io, "people", { rooms: "lobby", value: () => 1 });
  return { io, node };
}

async function serve(server) {
  await once(server.io.httpServer.listen(0, "127.0.0.1"), "listening");
  return { ...server, url: `http://127.0.0.1:${server.io.httpServer.address().port}` };
}

/** Uses each of the features across two servers, with a room that is busy enough for batches. */
async function assertWorks(t, loaded, features) {
  const clients = [];
  t.after(() => clients.forEach((client) => client.disconnect()));
  const home = await serve(create(t, loaded, features));
  const other = await serve(create(t, loaded, features, [home.node.address]));
  let observed = 0;
  let held;
  home.io.use((socket, next) => (socket.handshake.auth.isHeld ? (held = socket) : next()));
  home.io.on("connection", (socket) => {
    socket.onAnyOutgoing((event) => (observed += Number(event === "said")));
    void (features.includes("keepMissed") ? loaded.rejoin(socket, "lobby") : socket.join("lobby"));
  });
  clients.push(
    ...["polling", "websocket", "websocket", "websocket"].map((name) =>
      keepUp(startConnecting(home.url, { transports: [name] })),
    ),
  );
  const heard = clients.map((client) =>
    listen(
      client.on("ask", (answer) => answer(1)),
      "said",
    ),
  );
  await until(
    "all have joined",
    async () =>
      (await loaded.countSockets(other.io.in("lobby"))) === 4 && clients.every(({ connected }) => connected),
  );
  assert.equal(await loaded.countSockets(other.io.except(clients[0].id)), 3);
  assert.equal(await loaded.countSockets(other.io.local), 0);

  const sent = Array.from({ length: 30 }, (_, number) => [number]);
  sent.forEach(([number]) => other.io.to("lobby").emit("said", number));
  assert.deepEqual(await other.io.timeout(60_000).emitWithAck("ask"), [1, 1, 1, 1]);
  await until("all messages arrive", () => heard.every(({ length }) => length >= sent.length));
  heard.forEach((got) =>
    assert.deepEqual(
      got.map(([number]) => [number]),
      sent,
    ),
  );
  assert.equal(observed, 4 * sent.length);

  if (features.includes("informPresence")) {
    await new Promise((resolve) =>
      listPresence(clients[1], "people", (people) => people.size === 4 && resolve()),
    );
  }
  if (features.includes("keepMissed") || features.includes("connectionStateRecovery")) {
    const gone = [clients[0], home.io.sockets.sockets.get(clients[0].id)].map((side) =>
      once(side, "disconnect"),
    );
    clients[0].io.engine.close();
    await Promise.all(gone);
    home.io.to("lobby").emit("said", 30);
    clients[0].connect();
    await until("the missed message arrives", () => heard[0].length === 31);
  }
  clients.push(startConnecting(home.url, { auth: { isHeld: true } }));
  await until("a client is in the middleware", () => held);
  clients.forEach((client) => client.disconnect());
  await until("all have left", () => home.io.engine.clientsCount === 0);
}

for (const [owner, members] of Object.entries(MEMBERS)) {
  for (const [name, features] of Object.entries(members)) {
    const member = `${owner}.${name}`;
    if (!IS_SLOW && !QUICK.includes(member)) continue;
    test(`without ${member}, only the features that need it are refused`, async (t) => {
      const loaded = load(t, member);
      const library = FILES[owner].split("/")[0];
      for (const feature of features.filter((feature) => feature !== "batchWrites")) {
        const reason = feature === "adapter" ? member : `${member} \\(for ${feature}\\)`;
        const message = new RegExp(
          `^roomcast does not support ${library} \\d.* ${reason}.* install ${library} ${TESTED[library].join(" to ")}`,
        );
        assert.throws(() => create(t, loaded, [feature]), { message });
      }
      if (!features.includes("adapter")) {
        await assertWorks(
          t,
          loaded,
          OPTIONAL.filter((feature) => !features.includes(feature)),
        );
      }
    });
  }
}

describe("a bundled Socket.IO", () => {
  for (const member of ["Namespace._ids", "Engine.onWebSocket"]) {
    test(`is refused without ${member}`, (t) => {
      assert.throws(
        () => create(t, load(t, member, { isBundled: true }), []),
        new RegExp(`this version of .* ${member}`),
      );
    });
  }
  for (const member of ["Socket.acks", "WebSocketTransport.doClose"]) {
    test(`warns once without ${member}`, async (t) => {
      const warnings = [];
      t.mock.method(
        process,
        "emitWarning",
        (text) => String(text).includes("does not support") && warnings.push(text),
      );
      const server = await serve(create(t, load(t, member, { isBundled: true }), []));
      for (let count = 0; count < 2; count++) (await startClient(server)).client.disconnect();
      assert.deepEqual(
        warnings.map((text) => text.includes(member)),
        [true],
      );
    });
  }
});

describe("the check accepts", () => {
  let node, adapter;
  before(() => {
    node = new Node({ ...OPTIONS, keepMissed: true, logger: { warn() {}, error() {} } });
    adapter = createAdapter(node);
  });
  after(() => node.drain());
  const app = { any: () => app, get: () => app, ws: () => app };
  class OtherEngine extends EventEmitter {
    opts = {};
    clients = new Map();
    close() {
      this.clients.clear();
    }
  }
  const setups = {
    "no engine": () => {},
    "an HTTP server": (io) => io.attach(createServer()),
    "uWebSockets.js": (io) => io.attachApp(app),
    "a subclass of engine.io": (io) => io.bind(new (class extends engineIo.Server {})()),
    "another engine": (io) => io.bind(new OtherEngine()),
  };
  for (const [version, Class] of Object.entries({ newest: Server, oldest: Oldest })) {
    for (const [name, setUp] of Object.entries(setups)) {
      test(`the ${version} Socket.IO with ${name}`, async () => {
        const io = new Class({ adapter, connectionStateRecovery: {} });
        assert.doesNotThrow(() => setUp(io));
        await io.close();
      });
    }
  }

  test("a mock", async () => {
    const server = { _parser: parser, encoder: new parser.Encoder(), bind() {} };
    const mocked = new adapter({ name: "/mock", server, sockets: new Map() });
    assert.equal(await mocked.serverCount(), 1);
    await mocked.close();
  });

  test("instrumentation, and calls none of it", async (t) => {
    const spies = [Socket, engineIo.Socket, engineIo.Transport].flatMap(({ prototype }) =>
      Object.entries(Object.getOwnPropertyDescriptors(prototype))
        .filter(([name, { value }]) => name !== "constructor" && typeof value === "function")
        .map(([name]) => t.mock.method(prototype, name)),
    );
    spies.push(
      t.mock.method(Namespace.prototype, "run"),
      t.mock.method(engineIo.Server.prototype, "onWebSocket"),
    );
    await new Server(createServer(), { adapter }).close();
    assert.deepEqual(
      spies.flatMap(({ mock }) => mock.calls),
      [],
    );
  });

  test("a transport without a member, if it is not enabled", async (t) => {
    const { Server } = load(t, "PollingTransport.write");
    await assert.doesNotReject(async () =>
      new Server(createServer(), { adapter, transports: ["websocket"] }).close(),
    );
  });
});

test("layers share one wrapper, and leave that of an application in place", () => {
  const target = { say: (text) => text };
  const { say: original } = target;
  const adding = (mark) => (next) => (text) => next(text + mark);
  wrapNextCall(target, "say", adding("1"));
  wrapNextCall(target, "say", adding("2"));
  assert.deepEqual([target.say(""), target.say], ["21", original]);

  wrap(target, "say", adding("a"));
  const { say: wrapper } = target;
  wrap(target, "say", adding("b"));
  wrapNextCall(target, "say", adding("1"));
  assert.equal(target.say, wrapper);
  target.say = Object.assign(adding("-")(wrapper), wrapper);
  wrap(target, "say", adding("c"));
  assert.deepEqual([target.say(""), target.say("")], ["c-1ba", "c-ba"]);
});

// The run with the newest versions has no lock file.
const LOCK = new URL("../../package-lock.json", import.meta.url);
if (existsSync(LOCK)) {
  test("the error names the versions of the lock file", () => {
    const { packages } = JSON.parse(readFileSync(LOCK, "utf8"));
    const versionOf = (path) => packages[`node_modules/${path}`].version;
    Object.entries(TESTED).forEach(([name, versions]) => assert.equal(versions.at(-1), versionOf(name)));
    assert.equal(TESTED["socket.io"][0], versionOf("socket.io-oldest"));
    assert.equal(TESTED["engine.io"][0], versionOf("socket.io-oldest/node_modules/engine.io"));
  });
}
