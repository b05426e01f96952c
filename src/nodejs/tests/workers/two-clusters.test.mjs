// Two Socket.IO servers of one process, with and without a cluster name for each.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { createServer } from "node:http";
import { beforeEach, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Server } from "socket.io";
import { Emitter, Node, createAdapter } from "../../dist/index.js";
import { SECRET, listen, startClient, startServer, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";

const warnings = [];
const logger = { warn: (text) => warnings.push(text), error: (text) => warnings.push(text) };
const warningsOf = (pattern) => warnings.filter((text) => pattern.test(text));

beforeEach(() => void warnings.splice(0));

async function settings(ports) {
  const first = await stablePort(ports);
  const range = ports === 1 ? `127.0.0.1:${first}` : `127.0.0.1:${first}-${first + ports - 1}`;
  return { listen: range, seeds: [range], secret: SECRET, logger };
}

async function serve(t, path, roomcast) {
  const server = await startServer([], { path, roomcast });
  t.after(() => server.io.close());
  return server;
}

function start(t, options) {
  const node = new Node(options);
  t.after(() => node.drain());
  return node;
}

function setVariables(t, variables) {
  Object.assign(process.env, variables);
  t.after(() => Object.keys(variables).forEach((name) => delete process.env[name]));
}

test("named servers and their emitters share a range without a warning", async (t) => {
  const shared = await settings(3);
  const open = await serve(t, "/public", { ...shared, cluster: "public" });
  const staff = await serve(t, "/staff", { ...shared, cluster: "staff" });
  const second = await serve(t, "/staff", { ...shared, cluster: "staff" });
  await Promise.all([staff.node.ready(), second.node.ready()]);
  const clients = await Promise.all(
    [open, staff].map((server) => startClient(server, "/", { path: server.io.path() })),
  );
  const [ofPublic, ofStaff] = clients.map(({ client }) => listen(client, "said"));
  const emitter = new Emitter({ ...shared, listen: "127.0.0.1:0", cluster: "staff" });
  emitter.emit("said", "job");
  second.io.emit("said", "server");
  await emitter.close();
  await until("the staff has both messages", () => ofStaff.length === 2);
  open.io.emit("said", "last");
  await until("the public has its message", () => ofPublic.length > 0);
  assert.deepEqual(ofPublic, [["last"]]);
  assert.deepEqual(
    [open, staff].map(({ node }) => node.members().length),
    [1, 2],
  );
  for (const status of [open, staff].map(({ node }) => node.serveStatus("127.0.0.1:0"))) {
    await until(
      "the status has no problem",
      async () => (await (await fetch(`http://${status}/cluster`)).json()).problems.length === 0,
    );
  }
  assert.deepEqual(warningsOf(/cluster/), []);
});

test("with a single port, the error asks for a range", async (t) => {
  const single = await settings(1);
  setVariables(t, { ROOMCAST_STATUS: single.listen });
  start(t, { ...single, cluster: "public" });
  assert.throws(
    () => new Node({ ...single, cluster: "staff" }),
    /a range of ports.*ROOMCAST_LISTEN and ROOMCAST_SEEDS/,
  );
  assert.throws(
    () => new Node({ listen: "127.0.0.1:0", cluster: "staff" }),
    /ROOMCAST_STATUS.*a range of ports/,
  );
});

test("a range of ports for emits warns that it does not select a cluster", async (t) => {
  const shared = await settings(2);
  setVariables(t, { ROOMCAST_STATUS: shared.listen, ROOMCAST_EMIT_TOKEN: "token" });
  ["public", "staff"].forEach((cluster) => start(t, { ...shared, cluster }));
  await until("it warns", () => warningsOf(/whichever cluster has taken it/).length > 0);
});

test("servers with different paths and their own namespaces do not warn", async (t) => {
  const adapter = createAdapter({ listen: "127.0.0.1:0" });
  const http = createServer();
  for (const name of ["/chat", "/staff"]) {
    const io = new Server(http, { adapter, path: name });
    io.of(name).on("connection", () => {});
    t.after(() => io.close());
  }
  await setImmediate();
  await setImmediate();
  assert.deepEqual(warningsOf(/paths/), []);
});

test("servers with different paths in one cluster warn once, and so does a key", async (t) => {
  const shared = await settings(3);
  const servers = [];
  for (const key of ["public", "staff", "admin"]) servers.push(await serve(t, `/${key}`, { ...shared, key }));
  await until(
    "they are one cluster",
    () => servers.every(({ node }) => node.members().length === 3) && warningsOf(/paths/).length > 0,
  );
  assert.equal(warningsOf(/on the paths "\/\w+" and "\/\w+" are in one cluster.*cluster:/).length, 1);
  assert.equal(warningsOf(/ignores unknown options: key .*the option cluster/).length, 1);
});

test("the listeners of several servers on one HTTP server cause no warning of a leak", async (t) => {
  const http = createServer();
  const leaks = [];
  const onWarning = ({ name }) => name === "MaxListenersExceededWarning" && leaks.push(name);
  process.on("warning", onWarning);
  t.after(() => process.off("warning", onWarning));
  const shared = await settings(3);
  for (const cluster of ["public", "staff", "admin"]) {
    const io = new Server(http, { path: `/${cluster}`, adapter: createAdapter({ ...shared, cluster }) });
    t.after(() => io.close().catch(() => {}));
  }
  await setImmediate();
  assert.ok(http.listenerCount("connection") > EventEmitter.defaultMaxListeners);
  assert.deepEqual(leaks, []);
});
