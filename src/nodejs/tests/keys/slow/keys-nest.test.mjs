// A release waits for the handlers and hooks of a NestJS gateway, without `handlerMs`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";
import { until } from "../../cluster.mjs";
import { makeApplication, needsFrameworks } from "../../frameworks/application.mjs";
import { stablePort } from "../../ports.mjs";
import { join } from "../keyed-servers.mjs";

const PACKAGES = ["common", "core", "platform-express", "platform-socket.io", "websockets"];
/** Each key is named after the handler that is slow for it. */
const SOURCE = `
  import { setTimeout as sleep } from "node:timers/promises";
  import { Module, UseInterceptors } from "@nestjs/common";
  import { NestFactory } from "@nestjs/core";
  import { IoAdapter } from "@nestjs/platform-socket.io";
  import { SubscribeMessage, WebSocketGateway } from "@nestjs/websockets";
  import { closeOnSignal, createAdapter, serveByKey } from "roomcast";
  async function work(name, socket) {
    if (socket.handshake.query.room !== name) return;
    console.log(name, "began");
    await sleep(1500);
    console.log(name, "ended");
  }
  class Gateway {
    handleConnection(socket) { return work("connection", socket); }
    async message(socket) { await work("message", socket); }
    async intercepted(socket) { await work("intercepted", socket); }
    handleDisconnect(socket) {
      if (socket.handshake.query.room === "message") throw new Error("the game is gone");
      return work("disconnect", socket);
    }
  }
  const decorate = (name, decorator) => decorator(Gateway.prototype, name, Object.getOwnPropertyDescriptor(Gateway.prototype, name));
  ["message", "intercepted"].forEach((name) => decorate(name, SubscribeMessage(name)));
  decorate("intercepted", UseInterceptors({ intercept: (_, next) => next.handle() }));
  WebSocketGateway()(Gateway);
  class App {}
  Module({ providers: [Gateway] })(App);
  class KeyedAdapter extends IoAdapter {
    createIOServer(port, options) {
      const io = super.createIOServer(port, { ...options, adapter: createAdapter() });
      serveByKey(io, {
        keyOf: ({ url }) => new URL(url, "http://x").searchParams.get("room"),
        onRelease: (key) => console.log(key, "saved"),
      });
      closeOnSignal(io);
      return io;
    }
  }
  const app = await NestFactory.create(App, { logger: false });
  app.useWebSocketAdapter(new KeyedAdapter(app));
  await app.listen(process.env.PORT, "127.0.0.1");
  console.log("listening");`;

test("a release waits for the handlers and hooks of a NestJS gateway", needsFrameworks, async (t) => {
  const packages = ["socket.io", ...PACKAGES.map((name) => `@nestjs/${name}`)];
  const [cwd, PORT] = [makeApplication(packages, { "main.mjs": SOURCE }), await stablePort()];
  const child = spawn(process.execPath, ["main.mjs"], { cwd, env: { PORT, TMPDIR: cwd } });
  t.after(() => child.kill("SIGKILL"));
  let output = "";
  [child.stdout, child.stderr].forEach((stream) => stream.on("data", (text) => (output += text)));
  await until("it listens", () => output.includes("listening\n"));
  const running = ["message", "intercepted", "connection"];
  for (const key of ["disconnect", ...running]) {
    (await join(t, { url: `http://127.0.0.1:${PORT}` }, key)).emit(key === "intercepted" ? key : "message");
  }
  await until("the handlers run", () => running.every((key) => output.includes(`${key} began\n`)));
  child.kill();
  assert.deepEqual(await once(child, "close"), [0, null], output);
  const stepsOf = (key) =>
    Array.from(output.matchAll(new RegExp(`^${key} (\\w+)$`, "gm")), ([, step]) => step);
  running.forEach((key) => assert.deepEqual(stepsOf(key), ["began", "ended", "saved"], key));
  assert.deepEqual(stepsOf("disconnect"), ["saved", "began", "ended"]);
});
