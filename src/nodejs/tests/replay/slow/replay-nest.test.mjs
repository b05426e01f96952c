// The namespace's replay waits for `handleConnection` of NestJS gateways, so a client that one of them rejects reads nothing.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";
import { keepUp } from "../../../dist/client.js";
import { startConnecting, until } from "../../cluster.mjs";
import { makeApplication, needsFrameworks } from "../../frameworks/application.mjs";

const PACKAGES = ["common", "core", "platform-express", "platform-socket.io", "websockets"];
/** Each one has its own way to reject a client. */
const NAMESPACES = ["/", "/at-once", "/second-gateway", "/filter", "/request-scope", "/dynamic-1"];
const SOURCE = `
  import { setTimeout as sleep } from "node:timers/promises";
  import { Catch, Injectable, Module, Scope, UseFilters } from "@nestjs/common";
  import { NestFactory } from "@nestjs/core";
  import { IoAdapter } from "@nestjs/platform-socket.io";
  import { WebSocketGateway } from "@nestjs/websockets";
  import { createAdapter } from "roomcast";
  const revoked = new Set();
  const isRevoked = (socket) => revoked.has(socket.handshake.query.user);
  const check = (socket) => void (isRevoked(socket) && socket.disconnect());
  const checkLater = (socket) => sleep(100, socket).then(check);
  async function throwLater(socket) {
    await sleep(50);
    if (isRevoked(socket)) throw new Error("revoked");
  }
  class Filter {
    catch(_, host) { return checkLater(host.switchToWs().getClient()); }
  }
  Catch()(Filter);
  function gateway(namespace, handle, ...decorators) {
    class Gateway {
      handleConnection(socket) { return handle(socket); }
    }
    [WebSocketGateway({ namespace }), ...decorators].forEach((decorate) => decorate(Gateway));
    return Gateway;
  }
  const providers = [
    gateway(undefined, checkLater),
    gateway("at-once", check),
    gateway("second-gateway", async () => {}),
    gateway("second-gateway", checkLater),
    gateway("filter", throwLater, UseFilters(new Filter())),
    gateway("request-scope", checkLater, Injectable({ scope: Scope.REQUEST })),
    gateway(/^\\/dynamic-/, checkLater),
  ];
  class App {}
  Module({ providers })(App);
  let io;
  class ReplayAdapter extends IoAdapter {
    createIOServer(port, options) {
      return (io = super.createIOServer(port, { ...options, adapter: createAdapter({ keepMissed: true }) }));
    }
  }
  const app = await NestFactory.create(App, { logger: ["error"] });
  app.useWebSocketAdapter(new ReplayAdapter(app));
  await app.listen(0, "127.0.0.1");
  process.on("message", ({ user, namespaces }) => {
    revoked.add(user);
    namespaces.forEach((name) => io.of(name).emit("news", name));
    process.send("sent");
  });
  process.send(await app.getUrl());`;

test("a client that a NestJS gateway rejects gets no replay", needsFrameworks, async (t) => {
  const packages = ["socket.io", ...PACKAGES.map((name) => `@nestjs/${name}`)];
  const cwd = makeApplication(packages, { "main.mjs": SOURCE });
  const child = fork("main.mjs", { cwd, env: { TMPDIR: cwd }, execArgv: [] });
  t.after(() => child.kill("SIGKILL"));
  const [url] = await once(child, "message");

  const read = { kept: [], revoked: [] };
  let verdicts = 0;
  const [kept, revoked] = Object.keys(read).map((user) =>
    NAMESPACES.map((name) => {
      const client = keepUp(startConnecting(url + name, { query: { user } }));
      t.after(() => client.close());
      return client.on("news", (text) => read[user].push(text)).on("rejoined", () => verdicts++);
    }),
  );
  const clients = [...kept, ...revoked];
  await until("all are admitted", () => verdicts === clients.length);
  clients.forEach((client) => client.io.engine.close());
  await until("all are away", () => clients.every((client) => client.disconnected));
  child.send({ user: "revoked", namespaces: NAMESPACES });
  await once(child, "message");

  const rejections = revoked.map((client) => once(client, "disconnect"));
  clients.forEach((client) => client.connect());
  for (const [reason] of await Promise.all(rejections)) assert.equal(reason, "io server disconnect");
  await until("the others have their replays", () => read.kept.length === NAMESPACES.length);
  assert.deepEqual(read.revoked, []);
});
