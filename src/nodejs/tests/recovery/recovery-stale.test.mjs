// A client is recovered only with the rooms and the messages that it would have if it had stayed connected. Otherwise it starts a new session.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Emitter } from "../../dist/index.js";
import { Crashes } from "../../dist/recovery/crashes.js";
import {
  SECRET,
  listen,
  startClient,
  startCluster,
  startConnecting,
  startServer,
  until,
} from "../cluster.mjs";

/** @typedef {Awaited<ReturnType<typeof startCluster>>[number]} Server */
/** @typedef {Awaited<ReturnType<typeof connect>>} User */

const OPTIONS = { connectionStateRecovery: { skipMiddlewares: false } };
let lastNamespace = 0;

/**
 * Connects a client to the first server, by default in a namespace of its own, and in the room "staff". It has received one message.
 *
 * @param {import("node:test").TestContext} t
 * @param {Server[]} servers
 */
async function connect(t, servers, name = `/${++lastNamespace}`) {
  const namespaces = servers.map(({ io }) => io.of(name));
  for (const { adapter } of namespaces) {
    await until("the namespace", async () => (await adapter.serverCount()) === servers.length);
  }
  const { client, socket } = await startClient(servers[0], name);
  t.after(() => client.disconnect());
  const got = listen(client, "n");
  socket.join("staff");
  socket.emit("n", "first");
  await until("the first message", () => got.length === 1);
  return { client, socket, namespaces, got };
}

/** @param {User} user */
async function disconnect({ client, socket }) {
  client.io.engine.close();
  await until("the disconnect", () => !socket.connected && !client.connected);
}

/**
 * Returns whether the client is recovered.
 *
 * @param {User} user
 * @param {Server} server
 */
async function reconnect({ client }, { url }) {
  client.io.uri = url;
  await once(client.connect(), "connect");
  return client.recovered;
}

/** @type {Server[]} */
let servers;
before(async () => (servers = await startCluster(2, OPTIONS)));
after(() => Promise.all(servers.map(({ io }) => io.close())));

/** Each command, and whether a session in the room "staff" outlasts it. */
const COMMANDS = {
  "a leave of its room": [(nsp) => nsp.socketsLeave("staff"), false],
  "a leave by its id": [(nsp, id) => nsp.in(id).socketsLeave("staff"), false],
  "a disconnect of its room": [(nsp) => nsp.in("staff").disconnectSockets(), false],
  "a disconnect of everyone": [(nsp) => nsp.disconnectSockets(true), false],
  "a join of a new room": [(nsp) => nsp.in("staff").socketsJoin("muted"), false],
  "a join of its room": [(nsp) => nsp.socketsJoin("staff"), true],
  "a leave of another room": [(nsp) => nsp.in("staff").socketsLeave("other"), true],
  "a disconnect of another room": [(nsp) => nsp.in("other").disconnectSockets(), true],
  "a disconnect that excepts it": [(nsp) => nsp.except("staff").disconnectSockets(), true],
};

describe("while a client is offline", () => {
  for (const [name, [command, isRecovered]] of Object.entries(COMMANDS)) {
    test(`${name} ${isRecovered ? "keeps" : "ends"} its session, from and on any server`, async (t) => {
      for (const from of [0, 1]) {
        for (const server of servers) {
          const user = await connect(t, servers);
          await disconnect(user);
          command(user.namespaces[from], user.socket.id);
          assert.equal(await reconnect(user, server), isRecovered);
        }
      }
    });
  }

  test("the command of an emitter ends its session", async (t) => {
    const user = await connect(t, servers);
    await disconnect(user);
    const emitter = new Emitter({ seeds: [servers[0].node.address], secret: SECRET });
    emitter.of(user.client.nsp).socketsLeave("staff");
    await emitter.close();
    assert.equal(await reconnect(user, servers[1]), false);
  });

  test("a late `leave` of its socket ends its session", async (t) => {
    const user = await connect(t, servers);
    await disconnect(user);
    user.socket.leave("staff");
    assert.equal(await reconnect(user, servers[1]), false);
  });
});

for (const [event, isInRoom] of Object.entries({ disconnecting: false, disconnect: true })) {
  test(`a leave in a \`${event}\` handler ${isInRoom ? "is undone" : "holds"}, as in Socket.IO`, async (t) => {
    const user = await connect(t, servers);
    user.socket.on(event, () => user.socket.leave("staff"));
    await disconnect(user);
    assert.equal(await reconnect(user, servers[1]), true);
    assert.equal(user.namespaces[1].sockets.get(user.client.id).rooms.has("staff"), isInRoom);
  });
}

const DURING_MIDDLEWARE = {
  "a command": (nsp) => nsp.socketsLeave("staff"),
  "a loss": (nsp) => nsp.adapter.lose(),
  "an eviction": (nsp) => {
    nsp.adapter.recovery.log.limit(0);
    nsp.to("staff").emit("n", "evicted");
  },
};

for (const [name, act] of Object.entries(DURING_MIDDLEWARE)) {
  test(`${name} ends a restored session that waits in a middleware`, async (t) => {
    const user = await connect(t, servers);
    await disconnect(user);
    const [nsp] = user.namespaces;
    nsp.use((socket, next) => {
      if (socket.recovered) act(nsp);
      next();
    });
    const connections = [];
    nsp.on("connection", ({ recovered }) => connections.push(recovered));
    await once(user.client.connect().io, "close");
    await reconnect(user, servers[0]);
    assert.deepEqual(connections, [false]);
  });
}

test("a client that a middleware removes from a room gets only its earlier messages", async (t) => {
  const user = await connect(t, servers);
  await disconnect(user);
  const [nsp] = user.namespaces;
  nsp.use((socket, next) => {
    nsp.to("staff").emit("n", "before");
    socket.leave("staff");
    nsp.to("staff").emit("n", "after");
    nsp.emit("n", "last");
    next();
  });
  assert.equal(await reconnect(user, servers[0]), true);
  await until("the last message", () => user.got.at(-1)[0] === "last");
  assert.deepEqual(
    user.got.map(([text]) => text),
    ["first", "before", "last"],
  );
});

for (const way of ["the same server", "another server", "a successor"]) {
  test(`a client gets the messages of the rooms that it was in at the time, on ${way}`, async (t) => {
    const own = way === "a successor" ? await startCluster(2, OPTIONS) : servers;
    const user = await connect(t, own);
    const { socket, got } = user;
    // The server has not noticed yet that the connection is broken.
    const say = (text) => {
      socket.nsp.to("staff").emit("n", `staff ${text}`);
      socket.nsp.to("guests").emit("n", `guests ${text}`);
      socket.nsp.except("guests").emit("n", `others ${text}`);
    };
    user.client.io.engine.transport.ws.onmessage = () => {};
    say("before");
    socket.leave("staff");
    socket.join("guests");
    say("after");
    await disconnect(user);
    assert.equal(got.length, 1);
    if (own !== servers) {
      t.after(() => own[1].io.close());
      await own[0].io.close();
    }
    const index = way === "the same server" ? 0 : 1;
    assert.equal(await reconnect(user, own[index]), true);
    user.namespaces[index].emit("n", "last");
    await until("the last message", () => got.at(-1)[0] === "last");
    assert.deepEqual(
      got.map(([text]) => text),
      ["first", "staff before", "others before", "guests after", "last"],
    );
  });
}

test("after a crash, neither that server's clients nor those that were offline are recovered", async (t) => {
  const stays = await startServer([], OPTIONS);
  t.after(() => stays.io.close());
  const offline = await connect(t, [stays], "/");
  const program = new URL("../rolling-server.mjs", import.meta.url);
  const child = fork(program, ["crashes", "0", "127.0.0.1:0", stays.node.address]);
  t.after(() => child.kill("SIGKILL"));
  const [{ url }] = await once(child, "message");
  const client = startConnecting(url);
  t.after(() => client.disconnect());
  await once(client, "connect");
  await until("the link", async () => (await stays.io.sockets.adapter.serverCount()) === 2);
  child.send("emit");
  await Promise.all([once(client, "n"), disconnect(offline)]);
  const reported = new Promise((done) => stays.node.on("state", ({ state }) => state === "dead" && done()));
  child.kill("SIGKILL");
  await once(client, "disconnect");
  const users = [offline, { client }];
  assert.deepEqual(await Promise.all(users.map((user) => reconnect(user, stays))), [false, false]);

  // The crash does not affect the new session, once the server has read its event, and the member list 100 ms later.
  await reported.then(() => sleep(150));
  await Promise.all([once(offline.client, "n"), offline.namespaces[0].emit("n", "after the crash")]);
  await disconnect({ ...offline, socket: offline.namespaces[0].sockets.get(offline.client.id) });
  assert.equal(await reconnect(offline, stays), true);
});

test("a member that dies or is replaced without a goodbye counts as crashed", () => {
  /** Each name is an event or a state. "listed" stands for a member list in which the server is dead. */
  const countCrashes = (...names) => {
    const crashes = new Crashes();
    const isShownBy = (name) =>
      name === "listed"
        ? crashes.isShownIn([{ id: "a", state: "dead" }])
        : crashes.isShownBy(["join", "leave"].includes(name) ? name : "state", { id: "a", state: name });
    return names.filter(isShownBy).length;
  };
  assert.equal(countCrashes("join", "leaving", "dead", "leave", "join"), 0);
  assert.equal(countCrashes("join", "suspect", "live"), 0);
  assert.equal(countCrashes("join", "dead"), 1);
  assert.equal(countCrashes("join", "dead", "listed", "join"), 1);
  assert.equal(countCrashes("join", "leaving", "dead", "listed", "listed"), 1);
  assert.equal(countCrashes("join", "listed", "suspect", "dead"), 1);
  assert.equal(countCrashes("join", "listed", "dead", "live", "dead"), 2);
  assert.equal(countCrashes("join", "join"), 1);
});

test("a session ends if a server restarts while its client is offline", async (t) => {
  const user = await connect(t, servers);
  const event = { event: "join", id: "restarts", address: "127.0.0.1:1" };
  servers[0].node.happened(event);
  await disconnect(user);
  servers[0].node.happened(event);
  assert.equal(await reconnect(user, servers[0]), false);
});
