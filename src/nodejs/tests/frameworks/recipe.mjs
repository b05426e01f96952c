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

/** The origin that the Sails recipe allows. */
const ORIGIN = { origin: "https://chat.example" };

/** The files of a section, by the path in their first line, and its start command. */
export function readRecipe(heading) {
  const sections = readFileSync(join(REPOSITORY, "docs/frameworks.md"), "utf8").split(/^## /m);
  const recipe = { files: {} };
  for (const [, language, code] of sections
    .find((text) => text.startsWith(`${heading}\n`))
    .matchAll(/^```(\w+)\n(.*?)^```/gms)) {
    if (language === "sh") recipe.command = code.trim();
    else recipe.files[/^\/\/ (\S+)\n/.exec(code)[1]] = code;
  }
  return recipe;
}

/**
 * Checks delivery, upgrades and shutdown. `exit` is the expected code or signal, and `check` gets both servers, each with a `client`.
 * Returns the output of the server that got several signals.
 */
export async function checkRecipe(t, folder, command, { event = "message", exit = 0, check } = {}) {
  const one = await startServer(t, folder, command);
  const two = await startServer(t, folder, command, one.address);
  const servers = [one, two];
  const upstreams = [one.url, two.url];
  const balancer = await balance(upstreams);
  const balanced = Array.from({ length: 5 }, () => connect(t, balancer, event));
  servers.forEach((server) => (server.client = connect(t, server.url, event)));
  const clients = [...balanced, one.client, two.client];
  await until("all clients have upgraded", () =>
    clients.every((client) => client.connected && client.io.engine.transport.name === "websocket"),
  );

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

  // The request runs until it gets its body, and emits only then.
  const running = startPost(`${one.url}/messages`, { expect: "100-continue" });
  await once(running.request, "continue");
  upstreams.shift();
  one.child.kill("SIGTERM");
  await poll("the port is free", async () => (await probe(one.url)) === "ECONNREFUSED");
  // npm passes on a signal that the server has also got itself. Neither kind may end the request, or start a second shutdown.
  one.child.kill("SIGTERM");
  one.child.kill("SIGINT");
  await sleep(300);
  assert.equal(one.child.exitCode ?? one.child.signalCode, null, "a second signal has ended the server");
  await running.finish({ text: "late" });
  assert.equal(await one.exited, exit);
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
  assert.equal(await two.exited, exit);
  assert.doesNotMatch(one.output + two.output, /needs? sticky|Error\b/);
  return one.output;
}

/** Posts JSON, and asserts that the request succeeds. */
export function post(url, body, path = "/messages") {
  return startPost(url + path).finish(body);
}

/** Like `until`, for conditions that send a request. */
export function poll(what, condition) {
  return until(what, async () => (await condition()) || sleep(100, false));
}

async function startServer(t, cwd, command, seed) {
  const port = await stablePort();
  const server = { url: `http://127.0.0.1:${port}`, address: `127.0.0.1:${port}`, output: "" };
  const cluster = { ROOMCAST_LISTEN: server.address, ROOMCAST_SEEDS: seed, ROOMCAST_SECRET: SECRET };
  server.child = spawn("env", command.split(" "), {
    cwd,
    env: { PATH: process.env.PATH, PORT: port, ...cluster },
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
    return (await probe(server.url)) === 400;
  });
  return server;
}

/** Requests no transport, which Socket.IO rejects with status 400. Returns the status or the error code. */
function probe(url) {
  return once(request(`${url}/socket.io/`, { agent: false, headers: ORIGIN }).end(), "response").then(
    ([response]) => response.resume().statusCode,
    ({ code }) => code,
  );
}

/** A client with the default transports and reconnection. */
function connect(t, url, event) {
  const client = Object.assign(io(url, { forceNew: true, extraHeaders: ORIGIN }), {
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
