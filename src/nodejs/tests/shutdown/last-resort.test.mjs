// Without `closeOnSignal`, a signal loses no message, and ends the process as it does with any other adapter.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { describe, test } from "node:test";
import { Pipes } from "../../dist/forwarding/pipes.js";
import { SECRET, listen, startClient, startConnecting, startServer, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { COMPLAINT, startProgram } from "../support/program.mjs";

const OPTIONS = { skip: process.platform === "win32" && "a Unix system", concurrency: 3 };
/** More than a link can send in the moment in which a process ends. */
const BURST = 40;
/** `start` returns a server that knows the other one, and `burst` emits. */
const HELPERS = `
  const start = async (create = createAdapter) => {
    const io = new Server(createServer().listen(0, "127.0.0.1"), { adapter: create() });
    const { node } = io.of("/").adapter;
    await once(io.httpServer, "listening");
    while (node.members().length < 2) await once(node, "join");
    return io;
  };
  const burst = (io) => { for (let n = 0; n < ${BURST}; n++) io.emit("said", "x".repeat(50_000)); };
  const count = () => console.log(process.listenerCount("SIGTERM") + " listeners");
  const turn = () => new Promise((resolve) => setTimeout(resolve, 20));
  const { execFileSync } = await import("node:child_process");
  const stop = (signal = "TERM", pid = process.pid) => execFileSync("/bin/sh", ["-c", "kill -" + signal + " " + pid]);`;
const KEYS = `
  const { serveByKey } = await import("roomcast");
  const io = new Server(createServer().listen(0, "127.0.0.1"), { adapter: createAdapter() });
  const onRelease = async (key) => { await turn(); console.log("saved " + key); };
  await Promise.all([serveByKey(io, { onRelease }).claim("game"), once(io.httpServer, "listening")]);`;

/** Starts a server that stays, and returns the variables with which a program finds it. */
async function startRemaining(t) {
  const remaining = await startServer();
  const { client } = await startClient(remaining);
  t.after(() => (client.close(), remaining.io.close()));
  const env = {
    ROOMCAST_SECRET: SECRET,
    ROOMCAST_LISTEN: "127.0.0.1:0",
    ROOMCAST_SEEDS: remaining.node.address,
  };
  return { remaining, said: listen(client, "said"), env };
}

describe("a signal without closeOnSignal", OPTIONS, () => {
  for (const { name, source, end = "SIGTERM", lines = [], bursts = 1 } of [
    { name: "no listener", source: "burst(await start()); stop();" },
    { name: "a blocked event loop", source: "await start(); await turn(); stop(); for (;;);", bursts: 0 },
    {
      name: "a new listener that waits for a blocked event loop",
      source: `const io = await start();
        await turn(); process.on("SIGTERM", () => (burst(io), process.exit(7)));
        stop(); Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3500);`,
      end: 7,
    },
    {
      name: "a listener that was removed",
      source: `const io = await start();
        process.on("SIGTERM", count); await turn(); count();
        process.off("SIGTERM", count); await turn(); burst(io); stop();`,
      lines: ["1 listeners"],
    },
    {
      name: "a listener that raises it again if it is the only one, as in signal-exit",
      source: `const io = await start();
        process.on("SIGTERM", function last() {
          if (process.listenerCount("SIGTERM") > 1) return;
          process.off("SIGTERM", last); burst(io); process.kill(process.pid, "SIGTERM"); console.log("survived");
        });
        stop();`,
    },
    {
      name: "a listener of `once` that later looks for others",
      source: `const io = await start();
        process.prependOnceListener("SIGTERM", async () => { await turn(); count(); burst(io); process.exit(7); });
        await turn(); stop();`,
      end: 7,
      lines: ["0 listeners"],
    },
    {
      name: "two copies of the package",
      source: `const require = (await import("node:module")).createRequire(import.meta.url);
        for (const file in require.cache) if (file.includes("/dist/")) delete require.cache[file];
        const copy = require("roomcast").createAdapter;
        const servers = [await start(), await start(copy)];
        console.log(copy === createAdapter); count(); servers.forEach(burst); stop();`,
      lines: ["false", "1 listeners"],
      bursts: 2,
    },
    {
      name: "PM2's SIGINT",
      source: `burst(await start()); stop("INT");`,
      end: "SIGINT",
    },
    {
      name: "a primary that it ends",
      source: `if (cluster.isPrimary) cluster.fork();
        else { burst(await start()); stop("TERM", process.ppid); }`,
    },
  ]) {
    test(`loses nothing with ${name}`, async (t) => {
      const { said, env } = await startRemaining(t);
      const pm2 = { pm_id: "0", NODE_OPTIONS: "--import=data:text/javascript,process.send=()=>{}" };
      const program = startProgram(t, HELPERS + source, { ...env, ...(end === "SIGINT" && pm2) });
      assert.equal(await program.ended, end);
      assert.deepEqual(program.lines(), lines);
      assert.doesNotMatch(program.stderr, COMPLAINT);
      await until("all messages have arrived", () => said.length === bursts * BURST);
    });
  }

  test("has a listener only from the first other server until the close", async (t) => {
    const source = `${HELPERS}
      const hooks = () => process.listenerCount("newListener") + process.listenerCount("removeListener");
      const [before, kill] = [hooks(), process.kill];
      const io = new Server(createServer(), { adapter: createAdapter() });
      const { node } = io.of("/").adapter;
      count();
      const joined = once(node, "join");
      const other = new Node({ seeds: [node.address] });
      await Promise.all([joined, other.drain()]);
      count();
      await io.close();
      count();
      console.log(hooks() === before && process.kill === kill);`;
    const program = startProgram(t, source, { ROOMCAST_SECRET: SECRET, ROOMCAST_LISTEN: "127.0.0.1:0" });
    assert.equal(await program.ended, 0);
    assert.deepEqual(program.lines(), ["0 listeners", "1 listeners", "0 listeners", "true"]);
  });

  for (const [name, source] of [
    ["a lone server", `${KEYS} stop();`],
    [
      "a worker whose primary it ends",
      `if (cluster.isPrimary) cluster.fork(); else { ${KEYS} stop("TERM", process.ppid); }`,
    ],
    [
      "a worker that gets it before its primary",
      `if (cluster.isPrimary) cluster.fork();
      else { ${KEYS} process.kill(process.pid); stop("TERM", process.ppid); }`,
    ],
    [
      "a worker whose primary ends just before its port closes",
      `if (cluster.isPrimary) cluster.fork();
      else {
        ${KEYS}
        const [http, primary] = [io.httpServer, process.ppid], { close } = http;
        http.close = (...args) => {
          http.close = close;
          stop("TERM", primary);
          Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300);
          return close.apply(http, args);
        };
        stop();
      }`,
    ],
  ]) {
    test(`releases the keys of ${name}`, async (t) => {
      const program = startProgram(t, HELPERS + source);
      assert.equal(await program.ended, "SIGTERM");
      assert.deepEqual(program.lines(), ["saved game"]);
      assert.doesNotMatch(program.stderr, COMPLAINT);
    });
  }

  const skip = spawnSync("unshare", ["-rpf", "true"]).status !== 0 && "a PID namespace";
  test("warns in process 1, which ignores it and goes on serving", { skip }, async (t) => {
    const { said, env } = await startRemaining(t);
    const source = `${HELPERS}
      if (!process.argv[2]) execFileSync("unshare", ["-rpf", process.execPath, "main.mjs", "inner"], { stdio: "inherit" });
      else { const io = await start(); stop(); await cue(); burst(io); process.exit(); }`;
    const program = startProgram(t, source, { ...env, PATH: process.env.PATH });
    await until("it warns", () => program.stderr.includes("process 1 ignores SIGTERM"));
    program.cue();
    assert.equal(await program.ended, 0);
    await until("all messages have arrived", () => said.length === BURST);
  });

  test("sends a long last message to a forwarded client", async (t) => {
    const { remaining, env } = await startRemaining(t);
    const port = await stablePort();
    const source = `${HELPERS}
      const io = await start();
      io.on("connection", (socket) => socket.on("end", () => { io.emit("state", "x".repeat(2_000_000)); stop(); }));
      io.httpServer.close().listen(${port}, "127.0.0.1", () => console.log("up"));`;
    const program = startProgram(t, source, env);
    await program.prints("up");
    const client = startConnecting(`http://127.0.0.1:${port}`, {
      transports: ["polling", "websocket"],
      transportOptions: { websocket: { port: new URL(remaining.url).port } },
    });
    t.after(() => client.close());
    const states = listen(client, "state");
    await until("it has upgraded", () => client.connected && client.io.engine.transport.name === "websocket");
    client.emit("end");
    assert.equal(await program.ended, "SIGTERM");
    await until("the message has arrived", () => states.length === 1);
  });
});

for (const [name, bytesPerWrite, limitMs] of [
  ["does not read", 0, Infinity],
  ["reads too slowly", 1, 50],
]) {
  test(`the exit gives up on a forwarded client that ${name}`, () => {
    const pipes = new Pipes(() => {});
    const socket = pipes.open(() => ({ write: () => bytesPerWrite })).unref();
    socket.write(Buffer.alloc(10_000_000));
    pipes.finishWrites(limitMs);
    assert.ok(socket.isWriting);
  });
}
