// How a closing worker gets along with the primary that passes it connections: that of `@socket.io/sticky`, and the round robin of `node:cluster`.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { startConnecting, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { COMPLAINT, startProgram } from "../support/program.mjs";

const OPTIONS = { skip: process.platform === "win32" && "a Unix system" };

describe("a worker behind @socket.io/sticky", { ...OPTIONS, concurrency: 2 }, () => {
  /** Two workers. At each cue, worker 1 runs the next action, and the primary prints "done" when it has all earlier messages of that worker. */
  async function startSticky(t, actions, { method = "least-connection", others = 0 } = {}) {
    const port = await stablePort();
    const program = startProgram(
      t,
      `
      if (cluster.isPrimary) {
        const http = createServer();
        sticky.setupPrimary(http, { loadBalancingMethod: "${method}" });
        cluster.setupPrimary({ serialization: "advanced" });
        const [first, second] = [cluster.fork(), cluster.fork()];
        second.clientsCount = ${others};
        await Promise.all([once(first, "message"), once(second, "message")]);
        first.on("message", ({ type }) => type === "done" && console.log("done"));
        cluster.on("message", (_, { type }) => type === "sticky:disconnection" && !first.clientsCount && console.log("no sessions"));
        process.stdin.on("data", () => first.send({ type: "act" }));
        http.listen(${port}, "127.0.0.1", () => console.log("up"));
      } else {
        const serve = () => {
          const io = new Server(createServer(), { adapter: createAdapter() });
          sticky.setupWorker(io);
          io.engine.on("connection", (socket) => socket.send('2["worker",' + cluster.worker.id + "]"));
          return io;
        };
        const actions = [${actions.map((action) => `async () => { ${action} }`)}];
        const onMessage = ({ type }) => type === "act" && actions.shift()().then(() => setImmediate(() => process.send({ type: "done" })));
        process.on("message", onMessage);
        const io = serve();
        process.send({ type: "up" });
      }`,
    );
    await program.prints("up");
    let acted = 0;
    const act = () => (program.cue(), program.prints("done", ++acted));
    /** Resolves with the worker of a new client, or with "refused". The worker speaks first, because a busy primary can discard a client's packet. */
    const attempt = () =>
      new Promise((resolve) => {
        const client = startConnecting(`http://127.0.0.1:${port}`, { timeout: 60_000 });
        t.after(() => client.close());
        client.io.on("packet", ({ data }) => data?.[0] === "worker" && resolve(data[1]));
        client.on("connect_error", () => resolve("refused"));
      });
    return { program, act, attempt };
  }

  for (const action of ["await closeInSlices(io);", "await io.close();"]) {
    test(`gets no new clients after \`${action}\``, async (t) => {
      const { act, attempt } = await startSticky(t, [action]);
      assert.equal(await attempt(), 1);
      await act();
      for (let count = 0; count < 6; count++) assert.equal(await attempt(), 2);
    });
  }

  test("stops getting new clients although the other worker has far more", async (t) => {
    const { act, attempt } = await startSticky(t, ["await closeInSlices(io);"], { others: 2500 });
    await act();
    assert.equal(await attempt(), "refused");
    await until("the other worker gets a client", async () => (await attempt()) === 2);
  });

  for (const [name, action] of [
    ["its HTTP server listens", 'await once(io.httpServer.listen(0, "127.0.0.1"), "listening");'],
    ["a new server takes over", 'await io.close(); process.removeAllListeners("message"); serve();'],
  ]) {
    test(`gets clients again when ${name}`, async (t) => {
      const { program, act, attempt } = await startSticky(t, ["await closeInSlices(io);", action]);
      await act();
      assert.equal(await attempt(), 2);
      await act();
      await until("all placeholders are withdrawn", () => program.lines().includes("no sessions"));
      assert.equal(await attempt(), 1);
    });
  }

  test("keeps getting clients when another of its servers closes", async (t) => {
    const { act, attempt } = await startSticky(t, [
      "await closeInSlices(new Server(createServer(), { adapter: createAdapter() }));",
    ]);
    await act();
    assert.equal(await attempt(), 1);
  });

  test("warns if the balancing method ignores the counts", async (t) => {
    const { program, act, attempt } = await startSticky(t, ["await closeInSlices(io);"], {
      method: "round-robin",
    });
    await act();
    await until(
      "the worker warns",
      async () => (await attempt()) && program.stderr.includes('use loadBalancingMethod "least-connection"'),
    );
  });
});

describe("a running request behind @socket.io/sticky", { ...OPTIONS, concurrency: 2 }, () => {
  /** The worker begins to shut down at the first request, and calls `respond` once `io.close()` is running. */
  async function startSticky(t, respond, drainTimeout) {
    const port = await stablePort();
    const source = `
      if (cluster.isPrimary) {
        const http = createServer();
        sticky.setupPrimary(http);
        cluster.setupPrimary({ serialization: "advanced" });
        cluster.fork().once("message", () => http.listen(${port}, "127.0.0.1", () => console.log("up")));
        cluster.on("exit", (_, code) => console.log("exit", code));
      } else {
        const io = new Server(createServer(() => process.kill(process.pid)), { adapter: createAdapter() });
        sticky.setupWorker(io);
        closeOnSignal(io, { beforeClose: () => void setTimeout(() => { ${respond} }, 500) });
        process.send({ type: "up" });
        const [, response] = await once(io.httpServer, "request");
      }`;
    const program = startProgram(t, source, { ROOMCAST_DRAIN_TIMEOUT: drainTimeout });
    await program.prints("up");
    return {
      program,
      request: (init) => fetch(`http://127.0.0.1:${port}`, init).then((response) => response.text(), String),
    };
  }

  for (const init of [{ method: "GET" }, { method: "POST", body: "text" }]) {
    test(`finishes, with the method ${init.method}`, async (t) => {
      const { program, request } = await startSticky(t, 'response.end("done");', "60s");
      assert.equal(await request(init), "done");
      await program.prints("exit 0");
      assert.doesNotMatch(program.stderr, COMPLAINT);
    });
  }

  test("is reported if it never ends", async (t) => {
    const { program, request } = await startSticky(t, "", "1s");
    void request();
    await program.prints("exit 0");
    await until("the worker warns", () =>
      program.stderr.includes("no longer waits for running HTTP requests"),
    );
  });
});

test(
  "a worker keeps its port until a client that is between two polls has fetched the end of its session",
  OPTIONS,
  async (t) => {
    const port = await stablePort();
    // After the emit, the client has no pending poll. The worker's clock stands still, so that a busy machine cannot use up the wait.
    const program = startProgram(
      t,
      `
    if (cluster.isPrimary) {
      cluster.fork().on("listening", () => console.log("up"));
    } else {
      const io = new Server(createServer().listen(${port}, "127.0.0.1"), { adapter: createAdapter() });
      const [socket] = await once(io, "connection");
      await once(socket, "close now");
      const now = performance.now();
      performance.now = () => now;
      socket.emit("last");
      await closeInSlices(io);
      console.log(io.engine.clientsCount, "sessions");
      await io.close();
      process.exit();
    }`,
    );
    await program.prints("up");
    const client = startConnecting(`http://127.0.0.1:${port}`, { transports: ["polling"], timeout: 60_000 });
    t.after(() => client.close());
    const events = [];
    client.on("connect", () => client.emit("close now"));
    client.on("last", () => events.push("last")).on("disconnect", (reason) => events.push(reason));
    assert.equal(await program.ended, 0);
    assert.deepEqual(program.lines(), ["up", "0 sessions"]);
    await until("the client is disconnected", () => events.length === 2);
    assert.deepEqual(events, ["last", "transport close"]);
  },
);
