// Reads a recipe from `docs/frameworks.md`, and checks it on two servers behind a round-robin load balancer.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { balance } from "../support/balancer.mjs";
import { SECRET, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { REPOSITORY } from "../support/project.mjs";
import { WORKLOADS } from "./workloads.mjs";

/** The origin that the Sails recipe allows. */
const ORIGIN = { origin: "https://chat.example" };
/** Sails responds only to clients that name a version of its SDK. */
const QUERY = { __sails_io_sdk_version: "1.2.1" };
/** Enough for four batches, so that some clients stay for 600 ms of the shutdown. */
const CROWD = 200;
const PROBE = new URL("probe.mjs", import.meta.url);

/** The files of a section, by the path in their first line, its start command, and its workload. */
export function readRecipe(heading) {
  const sections = readFileSync(join(REPOSITORY, "docs/frameworks.md"), "utf8").split(/^## /m);
  const recipe = { files: {}, workload: WORKLOADS[heading] };
  for (const [, language, code] of sections
    .find((text) => text.startsWith(`${heading}\n`))
    .matchAll(/^```(\w+)\n(.*?)^```/gms)) {
    if (language === "sh") recipe.command = code.trim();
    else recipe.files[/^\/\/ (\S+)\n/.exec(code)[1]] = code;
  }
  return recipe;
}

/**
 * Checks delivery, upgrades and shutdown. `check` gets both servers, each with a `client`.
 * With a `workload`, which the application must contain, the shutdown happens under load. Returns the output of the server that got several signals.
 */
export async function checkRecipe(t, folder, command, { event = "message", check, workload } = {}) {
  const one = await startServer(t, folder, command);
  const two = await startServer(t, folder, command, one.address);
  const servers = [one, two];
  const upstreams = [one.url, two.url];
  const balancer = await balance(upstreams);
  const balanced = Array.from({ length: 5 }, () => connect(t, balancer, event));
  servers.forEach((server) => (server.client = connect(t, server.url, event)));
  const clients = [...balanced, one.client, two.client];
  await until("all clients have upgraded", () => clients.every(isUpgraded));

  const haveText = (clients, text) => clients.every(({ texts }) => texts.includes(text));
  for (const { url } of servers) {
    await poll("the servers have linked", async () => {
      await post(url, { text: url });
      return haveText(clients, url);
    });
  }
  for (const text of ["first", "second"]) {
    await post(text === "first" ? one.url : two.url, { text });
    await until(`all clients have the ${text} message`, () => haveText(clients, text));
  }
  await check?.(one, two);
  assert.deepEqual(
    clients.flatMap(({ failures }) => failures),
    [],
  );

  const checkLoad = workload && (await startLoad(t, one, workload));
  // The request runs until it gets its body, and emits only then.
  const running = startPost(`${one.url}/messages`, { expect: "100-continue" });
  await once(running.request, "continue");
  upstreams.shift();
  one.child.kill("SIGTERM");
  await until("the first batch is disconnected", () => !one.client.connected);
  // npm passes on a signal that the server has also got itself. Neither kind may end the request, or start a second shutdown.
  one.child.kill("SIGTERM");
  one.child.kill("SIGINT");
  await poll("the port is free", async () => (await probe(one.url)) === "ECONNREFUSED");
  await sleep(300);
  assert.equal(one.child.exitCode ?? one.child.signalCode, null, "a second signal has ended the server");
  await running.finish({ text: "late" });
  await checkLoad?.();
  assert.equal(await one.exited, 0);
  await until("the emit of the running request has arrived", () => haveText([two.client], "late"));
  assert.deepEqual(
    two.client.texts.filter((text) => ["first", "second", "late"].includes(text)),
    ["first", "second", "late"],
  );

  await poll("all clients have moved to the remaining server", async () => {
    await post(balancer, { text: "moved" });
    return haveText(balanced, "moved");
  });
  two.child.kill("SIGTERM");
  assert.equal(await two.exited, 0);
  assert.doesNotMatch(one.output + two.output, /needs? sticky|Error\b|each gets the other's/);
  return one.output;
}

/**
 * Gives a server clients that keep emitting, a stream of requests, a running request and a foreign WebSocket. Returns a function to call after the
 * signal, which finishes the running request and checks the shutdown.
 */
export async function startLoad(
  t,
  server,
  { emit = ["work", {}], emitSlow = ["slow", {}], hasNoHook, isAlone },
  socketUrl = server.url,
) {
  const clients = [];
  while (clients.length < CROWD) {
    clients.push(...Array.from({ length: 20 }, () => connect(t, socketUrl, "unused")));
    await until("the crowd has upgraded", () => clients.every(isUpgraded));
  }
  const running = startPost(`${server.url}/work`, { expect: "100-continue" });
  await once(running.request, "continue");
  const upgrade = { agent: false, headers: { connection: "Upgrade", upgrade: "websocket" } };
  const [, foreign] = await once(request(`${server.url}/other`, upgrade).end(), "upgrade");
  foreign.on("error", () => {}).resume();
  t.after(() => foreign.destroy());

  const answers = { before: 0, during: 0 };
  const requests = [];
  const traffic = setInterval(() => {
    const phase = clients.every(({ connected }) => connected) ? "before" : "during";
    for (const client of clients.filter(({ connected }, index) => connected && index % 20 === 19)) {
      client.emit(...emit, (...answer) => (answers[phase] += JSON.stringify(answer).includes("isDone")));
    }
    clients.findLast(({ connected }) => connected)?.emit(...emitSlow);
    const sent = startPost(`${server.url}/work`, { "x-work": requests.length });
    requests.push(sent.finish({}).catch((error) => error));
  }, 25);
  t.after(() => clearInterval(traffic));
  await until("the load is running", () => answers.before > 0 && server.output.includes("accepted"));
  assert.ok(!foreign.destroyed, "the foreign WebSocket is open");

  return async () => {
    await running.finish({});
    // At the deadline, the code is 1.
    assert.equal(await server.exited, 0);
    clearInterval(traffic);
    clients.forEach((client) => client.disconnect());
    assert.ok(answers.during > 0, "the last clients get responses while the first are disconnected");
    for (const [, index] of server.output.matchAll(/^accepted (\d+)$/gm)) {
      assert.ifError(await requests[index]);
    }
    assert.deepEqual(server.output.match(/^.* resource$/gm), hasNoHook ? null : ["closed the resource"]);
    const count = (line) => server.output.split("\n").filter((it) => it === line).length;
    for (const handler of ["event", "disconnect"]) {
      assert.ok(count(`began ${handler}`) > 0, `no ${handler} handler has run`);
      assert.equal(count(`ended ${handler}`), count(`began ${handler}`), `${handler} handlers were cut off`);
    }
    assert.equal(count(`the late job found ${isAlone ? "nobody" : "clients"}`), hasNoHook ? 0 : 1);
  };
}

/** Posts JSON, and asserts that the request succeeds. */
export function post(url, body, path = "/messages") {
  return startPost(url + path).finish(body);
}

/** Like `until`, for conditions that send a request. */
export function poll(what, condition) {
  return until(what, async () => (await condition()) || sleep(100, false));
}

/** With `isApart`, Socket.IO is not on the port of the routes. */
export async function startServer(t, cwd, command, seed, isApart) {
  const port = await stablePort();
  const server = { url: `http://127.0.0.1:${port}`, address: `127.0.0.1:${port}`, output: "" };
  const cluster = { ROOMCAST_LISTEN: server.address, ROOMCAST_SEEDS: seed, ROOMCAST_SECRET: SECRET };
  server.child = spawn("env", command.split(" "), {
    cwd,
    env: { PATH: process.env.PATH, PORT: port, NODE_OPTIONS: `--import=${PROBE}`, ...cluster },
  });
  const { child } = server;
  [child.stdout, child.stderr].forEach((stream) => stream.on("data", (text) => (server.output += text)));
  server.exited = once(child, "close").then(([code, signal]) => code ?? signal);
  t.after(async () => {
    child.kill("SIGKILL");
    await server.exited;
    if (!t.passed) t.diagnostic(server.output);
  });
  await poll("Socket.IO responds", async () => {
    assert.equal(child.exitCode, null, server.output);
    return (await probe(server.url)) === (isApart ? 404 : 400);
  });
  return server;
}

/** Requests no transport, which Socket.IO rejects with status 400. Returns the status or the error code. */
export function probe(url) {
  return once(request(`${url}/socket.io/`, { agent: false, headers: ORIGIN }).end(), "response").then(
    ([response]) => response.resume().statusCode,
    ({ code }) => code,
  );
}

/** A client with the default transports and reconnection. */
function connect(t, url, event) {
  const client = Object.assign(io(url, { forceNew: true, extraHeaders: ORIGIN, query: QUERY }), {
    texts: [],
    failures: [],
  });
  client.on(event, (message) => client.texts.push(message?.text));
  ["connect_error", "disconnect"].forEach((name) =>
    client.on(name, (reason) => client.failures.push(String(reason))),
  );
  t.after(() => client.disconnect());
  return client;
}

function isUpgraded(client) {
  return client.connected && client.io.engine.transport.name === "websocket";
}

function startPost(url, headers) {
  const sent = request(url, {
    method: "POST",
    agent: false,
    headers: { "content-type": "application/json", ...headers },
  });
  const responded = once(sent, "response");
  const finish = async (body) => {
    sent.end(JSON.stringify(body));
    const [response] = await responded;
    assert.ok(response.resume().statusCode < 300, `${url} responded with status ${response.statusCode}`);
  };
  return { request: sent, finish };
}
