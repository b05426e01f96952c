// The README's example beside the libraries that only production loads: two servers, default clients, and no sticky sessions.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { io as connect } from "socket.io-client";
import { SECRET, listen, metrics, until } from "../../cluster.mjs";
import { webSocketTo } from "../../differential/default-client.mjs";
import { makeApplication, needsFrameworks } from "../application.mjs";
import { poll } from "../recipe.mjs";
import { stablePort } from "../../ports.mjs";
import { PACKAGE } from "../../support/project.mjs";

const CLIENTS = 12;
const MESSAGES = 400;
const PACKAGES = [
  "socket.io",
  "@socket.io/admin-ui",
  "@sentry/node",
  "@opentelemetry/sdk-trace",
  "@opentelemetry/context-async-hooks",
  "@opentelemetry/instrumentation-http",
  "@opentelemetry/instrumentation-socket.io",
];

/** Both libraries report to the standard output. */
const TRACING = `
const { context, propagation, trace } = require("@opentelemetry/api");
const { TracerProvider, SimpleSpanProcessor } = require("@opentelemetry/sdk-trace");
const exporter = { export: ([span], done) => (console.log(span.instrumentationScope.name), done({ code: 0 })), shutdown: async () => {} };
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] }));
context.setGlobalContextManager(new (require("@opentelemetry/context-async-hooks").AsyncLocalStorageContextManager)().enable());
propagation.setGlobalPropagator(new (require("@opentelemetry/core").W3CTraceContextPropagator)());
new (require("@opentelemetry/instrumentation-http").HttpInstrumentation)();
new (require("@opentelemetry/instrumentation-socket.io").SocketIoInstrumentation)();
const transport = () => ({ send: async () => (console.log("@sentry/node"), {}), flush: async () => true });
require("@sentry/node").init({ dsn: "http://key@127.0.0.1:" + process.env.PORT + "/1", tracesSampleRate: 1, transport });
require("socket.io");
`;

/** Prints the figures that the Admin UI sends to its page. An open page would add its own traffic to them. */
const adminUi = (mode) => `
import { instrument } from "@socket.io/admin-ui";
instrument(io, { auth: false, mode: "${mode}" });
const admin = io.of("/admin");
const emit = admin.emit.bind(admin);
admin.emit = (event, ...args) => {
  if (event === "server_stats") args[0].aggregatedEvents.forEach(({ type, count }) => console.log(type, count));
  return emit(event, ...args);
};
console.log("started");
`;

for (const [mode, perMessageDeflate] of [
  ["production", true],
  ["development", false],
]) {
  const name = `batches stay on with Sentry, OpenTelemetry, the Admin UI in ${mode} mode, and perMessageDeflate: ${perMessageDeflate}`;
  test(name, needsFrameworks, async (t) => {
    const [, example] = /^```js\n(.*?)^```/ms.exec(readFileSync(join(PACKAGE, "README.md"), "utf8"));
    const folder = makeApplication(PACKAGES, {
      "tracing.cjs": TRACING,
      "server.mjs":
        example.replace("3000, {", `Number(process.env.PORT), { perMessageDeflate: ${perMessageDeflate},`) +
        adminUi(mode),
    });
    const first = await startServer(t, folder);
    const servers = [first, await startServer(t, folder, first.address)];
    const output = () => servers.map((server) => server.output).join("\n");
    const received = { packetsOut: 0, bytesOut: 0 };
    const clients = Array.from({ length: CLIENTS }, (_, index) => {
      // Half of each server's clients open their WebSocket at the other server.
      const client = connect(servers[index % 2].url, {
        forceNew: true,
        reconnection: false,
        ...webSocketTo(servers[(index >> 1) % 2]),
      });
      client.io.engine.on("data", (data) => {
        received.packetsOut += 1;
        received.bytesOut += Buffer.byteLength(data);
      });
      t.after(() => client.disconnect());
      return client;
    });
    await until("all have upgraded", () =>
      clients.every(({ connected, io }) => connected && io.engine.transport.name === "websocket"),
    );

    const got = clients.map((client) => listen(client, "said"));
    const texts = Array.from({ length: MESSAGES }, (_, number) => {
      const text = `é ${number}`.padEnd(number % 50 === 25 ? 3000 : 0, "x");
      return number % 7 === 0 ? Buffer.from(text) : text;
    });
    for (const speaker of [clients[0], clients[1]]) {
      texts.forEach((text) => speaker.emit("say", text));
      await until("all have arrived", () => got.every(({ length }) => length >= MESSAGES));
      got.forEach((said) => assert.deepEqual(said.splice(0).flat(), texts));
    }

    for (const { status } of servers) {
      const count = async (path) =>
        sum(await metrics(status), `roomcast_client_deliveries_total\\{path="${path}"\\}`);
      await poll("all deliveries are counted", async () => (await count("\\w+")) === CLIENTS * MESSAGES);
      const share = (await count("batched")) / (CLIENTS * MESSAGES);
      t.diagnostic(`batched: ${share}`);
      // Each pause of an overloaded machine makes the room quiet for eight broadcasts.
      assert.ok(share > 0.7, `only ${share} of the deliveries are batched`);
    }
    for (const [type, total] of Object.entries(received)) {
      await poll(`the Admin UI has all ${type}`, () => sum(output(), type) >= total);
      assert.equal(sum(output(), type), total, type);
    }
    for (const library of PACKAGES.filter((library) => /sentry|instrumentation/.test(library))) {
      await poll(`${library} has reported`, () => output().includes(`\n${library}\n`));
    }
    assert.doesNotMatch(output(), /not batched|Error\b/);
  });
}

/** Adds up the lines that consist of this pattern and a number. */
function sum(text, pattern) {
  return [...text.matchAll(new RegExp(`^${pattern} (\\d+)$`, "gm"))].reduce(
    (total, [, count]) => total + Number(count),
    0,
  );
}

async function startServer(t, cwd, seed) {
  const port = await stablePort(2);
  const [address, status] = [port, port + 1].map((port) => `127.0.0.1:${port}`);
  const server = { url: `http://${address}`, address, status, output: "" };
  const env = {
    PORT: port,
    ROOMCAST_LISTEN: address,
    ROOMCAST_STATUS: status,
    ROOMCAST_SEEDS: seed,
    ROOMCAST_SECRET: SECRET,
  };
  const child = spawn(process.execPath, ["--require", "./tracing.cjs", "server.mjs"], { cwd, env });
  [child.stdout, child.stderr].forEach((stream) => stream.on("data", (text) => (server.output += text)));
  const closed = once(child, "close");
  t.after(() => child.kill("SIGKILL") && closed);
  await poll("the server is ready", async () => {
    assert.equal(child.exitCode, null, server.output);
    return server.output.includes("started\n") && (await fetch(`http://${status}/readyz`)).ok;
  });
  return server;
}
