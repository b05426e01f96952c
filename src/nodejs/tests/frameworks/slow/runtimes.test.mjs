// The package in Bun and in Deno, started as its README says, in one cluster with a Node.js server.

import assert from "node:assert/strict";
import { once } from "node:events";
import { globSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { io as connect } from "socket.io-client";
import { SECRET, listen, startClient, startServer, until } from "../../cluster.mjs";
import { stablePort } from "../../ports.mjs";
import { startMain } from "../../support/program.mjs";
import { FRAMEWORKS, makeApplication, needsFrameworks } from "../application.mjs";

const RUNTIMES = {
  Bun: ["@oven/bun-*/bin/bun"],
  Deno: ["@deno/*/deno", "run", "--allow-net", "--allow-read", "--allow-env", "--allow-ffi"],
};
const SERVER = `
  import { createServer } from "node:http";
  import { closeOnSignal, createAdapter } from "roomcast";
  import { Server } from "socket.io";
  const http = createServer();
  const io = new Server(http, { adapter: createAdapter() });
  io.on("connection", (socket) => {
    socket.join("lobby");
    socket.on("say", (text) => socket.to("lobby").emit("said", text));
    socket.on("count", async (done) => done((await io.in("lobby").fetchSockets()).length));
  });
  closeOnSignal(io, { beforeClose: () => void io.emit("said", "goodbye") });
  http.listen(Number(process.env.PORT), "127.0.0.1", () => console.log("ready"));`;

for (const [name, [pattern, ...options]] of Object.entries(RUNTIMES)) {
  test(`a server in ${name} exchanges messages, and shuts down gracefully`, needsFrameworks, async (t) => {
    const other = await startServer();
    const { client: listener, socket } = await startClient(other);
    t.after(() => (listener.close(), other.io.close()));
    socket.join("lobby");
    const heard = listen(listener, "said");

    const [runtime] = globSync(join(FRAMEWORKS, "node_modules", pattern));
    const PORT = await stablePort();
    const env = {
      PORT,
      ROOMCAST_SECRET: SECRET,
      ROOMCAST_LISTEN: "127.0.0.1:0",
      ROOMCAST_SEEDS: other.node.address,
    };
    const folder = makeApplication(["socket.io"], { "package.json": "{}", "main.mjs": SERVER });
    const program = startMain(t, folder, env, [runtime, ...options]);
    await program.prints("ready");
    const client = connect(`http://127.0.0.1:${PORT}`, { reconnection: false });
    t.after(() => client.close());
    await once(client, "connect");
    await until("the client has upgraded", () => client.io.engine.transport.name === "websocket");

    assert.equal(await client.emitWithAck("count"), 2);
    const said = once(client, "said");
    other.io.to("lobby").emit("said", Buffer.from("from Node.js"));
    assert.equal(String((await said)[0]), "from Node.js");
    client.emit("say", `from ${name}`);
    await until("the message arrives", () => heard.length === 2);

    program.signal("SIGTERM");
    assert.equal(await program.ended, 0);
    await until("the last message arrives", () => heard.length === 3);
    assert.deepEqual(heard.map(String), ["from Node.js", `from ${name}`, "goodbye"]);
  });
}
