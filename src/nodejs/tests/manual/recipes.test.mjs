// Runs the Node.js code of `docs/recipes.md` as it is printed.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { compileFunction } from "node:vm";
import { transformSync } from "esbuild";
import { io as connect } from "socket.io-client";
import { listen, startCluster, until } from "../cluster.mjs";
import { Page, startReplayCluster } from "../support/page.mjs";

const require = createRequire(import.meta.url);
const PAGE = readFileSync(new URL("../../../../docs/recipes.md", import.meta.url), "utf8");
const OPTIONS = { timeout: 120_000 };
const CLIENT = { forceNew: true, reconnection: false, timeout: 60_000 };

/** Runs the block that exports this function, and returns the function. */
function recipe(name, io) {
  const blocks = [...PAGE.matchAll(/^```ts\n(.*?)^```/gms)].map(([, code]) => code);
  const printed = blocks.find((code) => code.includes(`function ${name}(`));
  const { code } = transformSync(printed, { loader: "ts", format: "cjs" });
  const module = {};
  compileFunction(code, ["module", "require", "io"])(module, require, io);
  return module.exports[name];
}

function authenticate(socket, next) {
  socket.data.user = socket.handshake.auth.user;
  next();
}

async function startServers(t, count) {
  const servers = await startCluster(count, { roomcast: { requestsTimeout: 60_000 } });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  for (const { io } of servers) io.use(authenticate);
  return servers;
}

/** Connects a user to a room, and returns the list of its `said` events. */
async function enter(t, { io, url }, user, room) {
  const client = connect(url, { ...CLIENT, auth: { user } });
  t.after(() => client.disconnect());
  await until(`${user} is connected`, () => client.connected);
  await io.of("/").sockets.get(client.id).join(room);
  return listen(client, "said");
}

/** What each client has received up to a final broadcast, which follows the server's earlier ones. */
async function receivedFrom({ io }, inboxes) {
  io.emit("said", "end");
  await until("the final broadcast arrives", () => inboxes.every((inbox) => inbox.flat().includes("end")));
  return inboxes.map((inbox) => inbox.splice(0).flat().slice(0, -1));
}

async function startStreaming(t) {
  const servers = await startReplayCluster(t, 2);
  for (const { io } of servers) io.use(authenticate);
  const [streamAnswer] = servers.map(({ io }) => recipe("streamAnswer", io));
  return { servers, streamAnswer };
}

async function openReader(t, server) {
  const shown = [];
  const reload = t.mock.fn();
  const prepare = (socket) => {
    recipe("followAnswers")(socket, (answerId, text) => shown.push(`${answerId}: ${text}`), reload);
    return socket;
  };
  const options = { ...CLIENT, create: connect, prepare, auth: { user: "ann" } };
  return { page: await Page.open(t, server, ["user:ann"], options), shown, reload };
}

test("each member of a room gets only its own payload", OPTIONS, async (t) => {
  const [first, second] = await startServers(t, 2);
  const inboxes = [
    await enter(t, first, "ann", "table"),
    await enter(t, second, "bob", "table"),
    await enter(t, second, "cat", "table"),
    await enter(t, second, "dan", "lobby"),
  ];
  await recipe("emitToEach", first.io)("table", "said", ({ user }) => `for ${user}`);
  assert.deepEqual(await receivedFrom(first, inboxes), [["for ann"], ["for bob"], ["for cat"], []]);
});

test("a confirmed join or leave applies to the next broadcast of another server", OPTIONS, async (t) => {
  const servers = await startServers(t, 3);
  const [caller, owner] = servers;
  const inboxes = await Promise.all(servers.map((server) => enter(t, server, "ann", "user:ann")));
  const setMembership = recipe("setMembership", caller.io);
  for (const isMember of [true, false]) {
    const confirmed = await setMembership("user:ann", "team", isMember);
    // The servers share an event loop, so without the wait this broadcast always precedes the command.
    owner.io.to("team").emit("said", "news");
    assert.deepEqual(await receivedFrom(owner, inboxes), Array(3).fill(isMember ? ["news"] : []));
    assert.equal(confirmed, 3);
  }
  assert.equal(await setMembership("user:offline", "team", true), 0);
});

test("a join that the client's server undoes is not confirmed", OPTIONS, async (t) => {
  const [caller, owner] = await startServers(t, 2);
  await enter(t, owner, "ann", "user:ann");
  const { adapter, sockets } = owner.io.of("/");
  adapter.on("join-room", (room, id) => sockets.get(id).leave(room));
  await assert.rejects(recipe("setMembership", caller.io)("user:ann", "team", true), /not confirmed/);
});

test("a token stream continues after a reconnect to another server", OPTIONS, async (t) => {
  const { servers, streamAnswer } = await startStreaming(t);
  const { page, shown, reload } = await openReader(t, servers[0]);
  const done = listen(page.client, "done");
  async function* tokens() {
    yield "a";
    await until("the first token is shown", () => shown.length > 0);
    await page.drop(servers[0]);
    yield* ["b", "c"];
    await page.connect(servers[1], ["user:ann"]);
    yield "d";
  }
  await streamAnswer("ann", "first", tokens());
  await until("the stream is done", () => done.length > 0);
  assert.deepEqual(shown, ["first: a", "first: ab", "first: abc", "first: abcd"]);
  assert.equal(reload.mock.callCount(), 0);
});

test("the client reloads if the servers with the missed tokens are gone", OPTIONS, async (t) => {
  const { servers, streamAnswer } = await startStreaming(t);
  const { page, shown, reload } = await openReader(t, servers[0]);
  await page.drop(servers[0]);
  await streamAnswer("ann", "first", ["a"]);
  await Promise.all(servers.map(({ io }) => io.close()));
  const restarted = await startStreaming(t);
  await page.connect(restarted.servers[0], ["user:ann"]);
  assert.deepEqual(shown, []);
  assert.ok(reload.mock.callCount() > 0);
});
