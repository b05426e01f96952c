// The order of a release in each kind of shutdown: running handlers, `onRelease`, disconnect handlers. Also its time limits and the exit code.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../cluster.mjs";
import { startProgram } from "../support/program.mjs";
import { NEEDS_SIGNALS } from "./deploy.mjs";
import { join } from "./keyed-servers.mjs";

const OWN_CLOSE = `process.once("SIGTERM", () => io.close().then(() => process.exit()));`;

/** A lone server with a game for each key. Its event `move` adds a move after the given time. */
async function start(t, source, { node = "", env } = {}) {
  const program = startProgram(
    t,
    `
    import { setTimeout as sleep } from "node:timers/promises";
    import { serveByKey } from "roomcast";
    const http = createServer();
    const io = new Server(http, { adapter: createAdapter(${node}) });
    const games = new Map();
    const keys = serveByKey(io, {
      keyOf: (req) => new URL(req.url, "http://x").searchParams.get("room"),
      async onRelease(key) {
        await sleep(20);
        console.log(key, "saved", games.get(key).moves);
        games.delete(key);
        if (key === "unsaved") throw new Error("the disk is full");
      },
    });
    io.on("connection", (socket) => {
      const key = socket.handshake.query.room;
      games.set(key, { moves: 0 });
      socket.join("table");
      socket.on("move", (ms, ack) => (ack(), sleep(ms).then(() => games.get(key).moves++)));
      socket.on("disconnecting", () => console.log(key, "leaves", socket.rooms.has("table")));
      socket.on("disconnect", () => (games.get(key).moves = 0));
      socket.on("disconnect", async () => (games.get(key).moves = 0));
      socket.on("disconnect", async () => console.log(key, "left", await sleep(50, socket.rooms.size)));
    });
    ${source}
    http.listen(0, "127.0.0.1", () => console.log(http.address().port));`,
    env,
  );
  await until("the program listens", () => program.lines().length > 0);
  const server = { url: `http://127.0.0.1:${program.lines()[0]}` };
  const move = async (key, ms, kind) => (await join(t, server, key, kind)).emitWithAck("move", ms);
  const linesOf = (key) => program.lines().filter((line) => line.startsWith(`${key} `));
  return { program, move, linesOf, server };
}

describe("a release", { concurrency: 3, ...NEEDS_SIGNALS }, () => {
  const shutdowns = {
    "closeOnSignal, in batches": [`closeOnSignal(io, { clientsPerSlice: 1, intervalMs: 100 });`, 0],
    "a signal without a listener": ["", "SIGTERM"],
    "a plain io.close()": [OWN_CLOSE, 0],
    "io.close() with the application's own node": [OWN_CLOSE, 0, "new Node()"],
  };
  for (const [name, [source, code, node]] of Object.entries(shutdowns)) {
    test(`by ${name} saves after the running handlers, and before the disconnect handlers, which may fail`, async (t) => {
      const { program, move, linesOf } = await start(t, source, { node });
      const keys = ["default", "WebSocket-first", "polling-only"];
      await Promise.all(keys.map((key) => move(key, 500, key)));
      program.signal("SIGTERM");
      assert.equal(await program.ended, code);
      for (const key of keys) {
        assert.deepEqual(linesOf(key), [`${key} saved 1`, `${key} leaves true`, `${key} left 0`]);
      }
      assert.match(program.stderr, /a disconnect handler has failed after the release of its key: TypeError/);
    });
  }

  test("in a shutdown waits for a handler beyond the drain timeout", async (t) => {
    const env = { ROOMCAST_DRAIN_TIMEOUT: "2s" };
    const { program, move, linesOf } = await start(t, "closeOnSignal(io);", { env });
    await move("game", 2500);
    program.signal("SIGTERM");
    assert.deepEqual([await program.ended, linesOf("game")[0]], [0, "game saved 1"]);
  });

  test("that cuts a handler off still saves, and makes the exit code 1", async (t) => {
    const { program, move, linesOf } = await start(t, "", { env: { ROOMCAST_DRAIN_TIMEOUT: "400ms" } });
    await move("game", 600_000);
    program.signal("SIGTERM");
    assert.deepEqual([await program.ended, linesOf("game")[0]], [1, "game saved 0"]);
    assert.match(program.stderr, /the release of a key no longer waits for 1 socket handlers/);
  });

  const questions = {
    "an answer": [`await socket.emitWithAck("your turn")`, 0],
    "answers in a loop": [`while (true) await socket.timeout(300_000).emitWithAck("your turn")`, 0],
    "a callback": [`await new Promise((resolve) => socket.emit("your turn", resolve))`, 1],
    "a disconnect": [`await new Promise((resolve) => socket.once("disconnect", resolve))`, 1],
  };
  for (const [name, [wait, code]] of Object.entries(questions)) {
    test(`does not wait long for a handler that awaits ${name} of its closed client`, async (t) => {
      const source = `io.on("connection", async (socket) => { ${wait}; }); closeOnSignal(io);`;
      const { program, move, linesOf, server } = await start(t, source, {
        env: { ROOMCAST_DRAIN_TIMEOUT: "600s" },
      });
      (await join(t, server, "left")).disconnect();
      await until("the first client has left", () => linesOf("left").length > 1);
      await move("game", 200);
      program.signal("SIGTERM");
      assert.equal(await program.ended, code);
      assert.deepEqual([linesOf("game")[0], linesOf("left").at(-1)], ["game saved 1", "left saved 0"]);
    });
  }

  test("has dropped the key for the disconnect handlers", async (t) => {
    const source = `io.on("connection", (socket) => socket.on("disconnect", () => console.log("game held", keys.holds("game"))));`;
    const { program, move, linesOf } = await start(t, source);
    await move("game", 0);
    program.signal("SIGTERM");
    await program.ended;
    assert.ok(linesOf("game").includes("game held false"));
  });

  test("precedes the end of a process that has nothing left to do", async (t) => {
    const source = `io.on("connection", (socket) => socket.on("disconnect", () => http.close().closeAllConnections()));`;
    const { program, linesOf, server } = await start(t, source);
    (await join(t, server, "game", "WebSocket-first")).disconnect();
    assert.deepEqual([await program.ended, linesOf("game").at(-1)], [0, "game saved 0"]);
  });

  test("that fails in a plain io.close() makes the exit code 1", async (t) => {
    const { program, move } = await start(t, OWN_CLOSE);
    await move("unsaved", 0);
    program.signal("SIGTERM");
    assert.equal(await program.ended, 1);
    assert.match(program.stderr, /the disk is full/);
  });

  for (const [name, env, leastMs, mostMs] of [
    ["5 s from the signal", {}, 1, 4800],
    ["PM2's default kill timeout", { pm_id: "0" }, 0, 0],
    ["a longer kill timeout", { pm_id: "0", kill_timeout: "10000" }, 1, 4000],
  ]) {
    test(`is paced within ${name}`, async (t) => {
      const source = `
        const { native } = io.of("/").adapter.node.keys;
        const { beginReleasing } = native;
        native.beginReleasing = (...args) => (console.log("pacing", args[3]), beginReleasing.apply(native, args));
        closeOnSignal(io, { beforeDisconnect: () => sleep(250) });`;
      const { program, linesOf } = await start(t, source, { env });
      program.signal("SIGTERM");
      assert.equal(await program.ended, 0);
      const ms = Number(linesOf("pacing")[0].split(" ")[1]);
      assert.ok(ms >= leastMs && ms <= mostMs, `${ms} ms`);
    });
  }
});
