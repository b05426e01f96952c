// What the status routes and `roomcast status` say about starting, blocked, crashed and refused servers, with real processes.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { Node, createAdapter } from "../../dist/index.js";
import { CHAT, startChat } from "../support/chat.mjs";
import { SECRET, metrics, until } from "../cluster.mjs";

const OPTIONS = { timeout: 200_000 };
const path = (file) => fileURLToPath(new URL(file, import.meta.url));
const json = async (status, route) => (await fetch(`http://${status}/${route}`)).json();

function startNode(t, options) {
  const node = new Node({ listen: "127.0.0.1:0", secret: SECRET, ...options });
  t.after(() => node.drain());
  return { node, status: node.serveStatus("127.0.0.1:0") };
}

async function startChild(t, id, { node }) {
  const child = spawn(process.execPath, [path("../fixtures/health-server.mjs"), id, node.address, SECRET], {
    stdio: ["pipe", "pipe", "ignore", "ipc"],
  });
  t.after(() => child.kill("SIGKILL"));
  const [status] = await once(child, "message");
  await agree(status, true);
  return { child, status };
}

/** Waits until all four routes give one answer on readiness, and returns the server's state and the reason. */
async function agree(status, isReady) {
  let own;
  await until(`all routes say ${isReady}`, async () => {
    const [probe, report, text, cluster] = await Promise.all([
      fetch(`http://${status}/readyz`),
      json(status, "status"),
      metrics(status),
      json(status, "cluster"),
    ]);
    own = cluster.servers.find(({ id }) => id === cluster.node);
    const reasons = new Set([probe.ok ? null : await probe.text(), report.why_not_ready, own.why_not_ready]);
    return (
      reasons.size === 1 &&
      [probe.ok, /^roomcast_ready 1$/m.test(text), own.state === "ready"].every((it) => it === isReady)
    );
  });
  return `${own.state}: ${own.why_not_ready}`;
}

const cli = (...args) =>
  new Promise((resolve) =>
    execFile(process.execPath, [path("../../dist/cli.js"), "status", ...args], (error, out, err) =>
      resolve([error?.code ?? 0, out + err]),
    ),
  );

test(
  "a server is starting until it listens, which is healthy and does not count for --expect",
  OPTIONS,
  async (t) => {
    const { node, status } = startNode(t);
    const http = createServer();
    const io = new Server(http, { adapter: createAdapter(node) });
    t.after(() => io.close());
    await node.ready();
    assert.match(await agree(status, false), /^starting: its application does not listen/);
    assert.equal((await cli(status, "--check"))[0], 0);
    assert.match(
      (await cli(status, "--check", "--expect", "1")).join(),
      /^1,[^]*expected 1 ready servers, found 0/,
    );
    http.listen(0, "127.0.0.1");
    await agree(status, true);
    await until("the check passes", async () => (await cli(status, "--check", "--expect", "1"))[0] === 0);
  },
);

test("a server is leaving while all its listeners are closed, even if clients remain", OPTIONS, async (t) => {
  const { node, status } = startNode(t);
  const attach = (http) => {
    const io = new Server(http, { adapter: createAdapter(node) });
    t.after(() => io.close());
    return http;
  };
  const listen = (http) => once(http.listen(0, "127.0.0.1"), "listening");
  const first = createServer();
  await listen(first);
  attach(first);
  const second = attach(createServer());
  await agree(status, true);
  await listen(second);
  const client = connect(`http://127.0.0.1:${second.address().port}`, {
    transports: ["websocket"],
    reconnection: false,
  });
  t.after(() => client.close());
  await once(client, "connect");
  first.close();
  await agree(status, true);
  second.close();
  assert.match(await agree(status, false), /^leaving: its application has closed its listener/);
  assert.ok(client.connected);
  await until("the check passes", async () => (await cli(status, "--check"))[0] === 0);
  await listen(first);
  await agree(status, true);
  first.close();
  await agree(status, false);
});

test("a server that only emits is ready", OPTIONS, async (t) => {
  const bare = startNode(t);
  new Server({ adapter: createAdapter(bare.node) });
  process.env.ROOMCAST_APP_PROBE = "none";
  const declared = startNode(t);
  delete process.env.ROOMCAST_APP_PROBE;
  new Server(createServer(), { adapter: createAdapter(declared.node) });
  await Promise.all([agree(bare.status, true), agree(declared.status, true)]);
});

test(
  "a Rust server waits for the path in ROOMCAST_APP_PROBE",
  { ...OPTIONS, skip: !CHAT && "CHAT is not set" },
  async (t) => {
    let code = 503;
    const http = createServer((request, response) =>
      response.writeHead(request.url === "/healthz" ? code : 404).end(),
    );
    await once(http.listen(0, "127.0.0.1").unref(), "listening");
    const { status } = await startChat(t, { ROOMCAST_APP_PROBE: `${http.address().port}/healthz` });
    await until("it has probed", async () =>
      /^starting: .*healthz: HTTP\/1.1 503/.test(await agree(status, false)),
    );
    code = 204;
    await agree(status, true);
  },
);

test("all routes agree while the event loop is blocked", OPTIONS, async (t) => {
  const { child, status } = await startChild(t, "busy", startNode(t));
  child.send("block");
  assert.match(await agree(status, false), /the event loop does not answer/);
  child.stdin.write("go on");
  await agree(status, true);
});

test("crashes, stops, restarts and refusals are named, and a drain is not", OPTIONS, async (t) => {
  const seed = startNode(t);
  for (const end of ["drain", "exit", "throw", "kill"]) {
    const { child } = await startChild(t, end, seed);
    child.send(end);
    await once(child, "exit");
  }
  await startChild(t, "kill", seed);
  const stranger = spawn(
    process.execPath,
    [path("../fixtures/health-server.mjs"), "stranger", seed.node.address, "a7".repeat(32)],
    { stdio: "ignore" },
  );
  t.after(() => stranger.kill("SIGKILL"));
  let report;
  await until(
    "all are listed",
    async () => (report = await json(seed.status, "cluster")).incidents.length >= 5,
  );
  const incidents = report.incidents.map(({ kind, server }) => `${kind} ${server.replace(/:\d+$/, "")}`);
  assert.deepEqual(incidents.sort(), [
    "crashed kill",
    "crashed throw",
    "refused 127.0.0.1",
    "restarted kill",
    "stopped exit",
  ]);
  const [code, printed] = await cli(seed.status, "--check");
  assert.equal(code, 1);
  assert.match(
    printed,
    /s ago: 127.0.0.1:\d+ was refused: .*ROOMCAST_SECRET[^]*s ago: kill crashed[^]*not healthy:\n- kill .*crashed/,
  );
});

test("both tables of roomcast status give a crashed server the same state", OPTIONS, async (t) => {
  const seed = startNode(t);
  const { child } = await startChild(t, "victim", seed);
  await until("it is a member", () => seed.node.members().length === 2);
  child.kill("SIGKILL");
  await until(
    "both say ended",
    async () => (await cli(seed.status))[1].match(/^victim +ended /gm)?.length === 2,
  );
});

test("a server that is killed while it leaves has ended", OPTIONS, async (t) => {
  const seed = startNode(t);
  const { child } = await startChild(t, "victim", seed);
  const state = async () =>
    (await json(seed.status, "cluster")).servers.find(({ id }) => id === "victim")?.state;
  child.send("leave");
  await until("the seed knows that it leaves", () => seed.node.members()[1]?.state === "leaving");
  child.kill("SIGKILL");
  await until("it has crashed", async () =>
    (await json(seed.status, "cluster")).incidents.some(({ kind }) => kind === "crashed"),
  );
  assert.equal(await state(), "ended");
  await until(
    "both tables say ended",
    async () => (await cli(seed.status))[1].match(/^victim +ended /gm)?.length === 2,
  );
});

test("losses name the server that has crashed", OPTIONS, async (t) => {
  const seed = startNode(t, { id: "survivor" });
  const io = new Server({ adapter: createAdapter(seed.node) });
  const { child } = await startChild(t, "victim", seed);
  await until("it is a member", () => seed.node.members().length === 2);
  child.kill("SIGKILL");
  io.serverSideEmit("note");
  const losses = async () =>
    (await json(seed.status, "cluster")).problems.find(({ kind }) => kind === "losses")?.servers;
  await until("the loss is a problem", async () => (await losses())?.join() === "victim,survivor");
});

test("a message that both servers report as lost counts once", OPTIONS, async (t) => {
  const seed = startNode(t, { memoryBytes: "17MiB" });
  const io = new Server({ adapter: createAdapter(seed.node) });
  const { child, status } = await startChild(t, "receiver", seed);
  // A server without clients misses nothing.
  child.send("serve");
  await until("it has a client", async () => (await io.fetchSockets().catch(() => [])).length === 1);
  child.kill("SIGSTOP");
  for (let count = 0; count < 40; count++) io.serverSideEmit("note", "x".repeat(1 << 20));
  const lost = async (at) =>
    Number(/^roomcast_gap_frames_total\S* ([1-9]\d*)$/m.exec(await metrics(at))?.[1] ?? 0);
  await until("the sender has lost messages", async () => (await lost(seed.status)) > 0);
  child.kill("SIGCONT");
  await until("the total is that of each side", async () => {
    const [sent, received, { outcomes }] = await Promise.all([
      lost(seed.status),
      lost(status),
      json(status, "cluster"),
    ]);
    return sent === received && outcomes.lost === sent;
  });
});

test("short blocks of the event loop are the problem `blocked`", OPTIONS, async (t) => {
  const seed = startNode(t);
  const { child } = await startChild(t, "busy", seed);
  child.send("stutter");
  const blocked = async () =>
    (await json(seed.status, "cluster")).problems.find(({ kind }) => kind === "blocked")?.servers;
  await until("it is a problem", async () => (await blocked())?.join() === "busy");
});
