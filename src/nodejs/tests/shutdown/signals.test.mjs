// `closeOnSignal` in a single process, and in a primary of `node:cluster` with its workers.

import assert from "node:assert/strict";
import { createConnection } from "node:net";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";
import { closeOnSignal } from "../../dist/index.js";
import { SECRET, listen, startClient, startConnecting, startServer, until } from "../cluster.mjs";
import { stablePort } from "../ports.mjs";
import { COMPLAINT, startProgram } from "../support/program.mjs";

const OPTIONS = { skip: process.platform === "win32" && "a Unix system", concurrency: 3 };
/** A server that does not listen. */
const IO = "const io = new Server(createServer(), { adapter: createAdapter() });";
/** Longer than the time in which a second signal counts as a copy of the first. */
const LATER_MS = 1200;

describe("closeOnSignal in one process", OPTIONS, () => {
  for (const signal of ["SIGTERM", "SIGINT"]) {
    test(`${signal} runs the steps in order, and the last emits arrive`, async (t) => {
      const { bob, env } = await startRemaining(t);
      const port = await stablePort();
      const source = `
        const io = new Server(createServer().listen(${port}, "127.0.0.1"), { adapter: createAdapter() });
        io.on("connection", (socket) => socket.on("disconnect", () => console.log("disconnect")).on("say", () => io.emit("said")));
        io.httpServer.on("close", () => console.log("close"));
        closeOnSignal(io, {
          beforeClose: async () => { console.log("before"); await cue(); io.emit("last"); },
          afterClose: async () => { await new Promise(setImmediate); console.log("after"); },
        });`;
      const program = startProgram(t, source, env);
      const ann = await connect(t, port);
      const [said, last] = [listen(bob, "said"), listen(bob, "last")];
      await until("the servers are linked", () => ann.emit("say") && said.length > 0);
      program.signal(signal);
      await program.prints("before");
      program.cue();
      assert.equal(await program.ended, 0);
      assert.deepEqual(program.lines(), ["disconnect", "before", "close", "after"]);
      assert.doesNotMatch(program.stderr, COMPLAINT);
      await until("the last emit has arrived", () => last.length === 1);
      await until("the client is disconnected", () => !ann.connected);
      assert.ok(ann.active, "the client tries to reconnect");
    });
  }

  test("beforeDisconnect reaches every client, and no new one connects meanwhile", async (t) => {
    const port = await stablePort();
    const source = `
      const io = new Server(createServer().listen(${port}, "127.0.0.1"), { adapter: createAdapter() });
      closeOnSignal(io);
      // As in NestJS, the hook is that of another call.
      closeOnSignal(io.httpServer, {
        async beforeDisconnect() { console.log(io.of("/").sockets.size + " connected"); await cue(); io.emit("notice"); },
      });`;
    const program = startProgram(t, source);
    const notices = listen(await connect(t, port), "notice");
    program.signal("SIGTERM");
    await program.prints("1 connected");
    const handshake = await fetch(`http://127.0.0.1:${port}/socket.io/?EIO=4&transport=polling`);
    assert.equal(handshake.status, 503);
    program.cue();
    assert.equal(await program.ended, 0);
    await until("the notice has arrived", () => notices.length === 1);
  });

  for (const moment of ["before", "after"]) {
    test(`a foreign WebSocket from ${moment} the attachment gets its last data, and does not block the exit`, async (t) => {
      const port = await stablePort();
      const source = `
        const http = createServer().listen(${port}, "127.0.0.1", () => console.log("up"));
        const io = new Server({ adapter: createAdapter() });
        if (${moment === "after"}) io.attach(http);
        http.on("upgrade", (_, socket) => {
          socket.write("upgraded ");
          socket.on("finish", () => socket.write("too late"));
          if (!io.engine) io.attach(http);
          closeOnSignal(io, { beforeClose: () => socket.write("last"), afterClose: () => console.log("after") });
          console.log("upgraded");
        });`;
      const program = startProgram(t, source);
      await program.prints("up");
      // It never closes its side.
      const client = createConnection({ port, host: "127.0.0.1", allowHalfOpen: true }).on("error", () => {});
      t.after(() => client.destroy());
      let received = "";
      client.on("data", (data) => (received += data));
      client.write(
        "GET /hot-reload HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
      );
      await program.prints("upgraded");
      program.signal("SIGTERM");
      assert.equal(await program.ended, 0);
      assert.deepEqual([program.lines().at(-1), received], ["after", "upgraded last"]);
    });
  }

  test("an HTTP server without Socket.IO finishes its requests before afterClose, and their emits arrive", async (t) => {
    const { bob, env } = await startRemaining(t);
    const port = await stablePort();
    const source = `
      ${IO}
      const http = createServer(async (request, response) => {
        if (request.url === "/slow") { console.log("running"); await cue(); console.log("done"); }
        io.emit(request.url);
        response.end();
      }).listen(${port}, "127.0.0.1", () => console.log("up"));
      closeOnSignal(io);
      // Frameworks close it again.
      closeOnSignal(http, { afterClose: () => new Promise((resolve) => http.close(resolve)).then(() => console.log("after")) });`;
    const program = startProgram(t, source, env);
    const get = (path) =>
      fetch(`http://127.0.0.1:${port}${path}`).then(
        ({ status }) => status,
        () => "refused",
      );
    const [quick, slow] = [listen(bob, "/quick"), listen(bob, "/slow")];
    await program.prints("up");
    await until("the servers are linked", async () => (await get("/quick")) && quick.length > 0);
    const running = get("/slow");
    await program.prints("running");
    program.signal("SIGTERM");
    await until("the port is free", async () => (await get("/quick")) === "refused");
    await sleep(500);
    program.cue();
    assert.deepEqual([await running, await program.ended], [200, 0]);
    assert.deepEqual(program.lines(), ["up", "running", "done", "after"]);
    assert.doesNotMatch(program.stderr, COMPLAINT);
    await until("the last emit has arrived", () => slow.length === 1);
  });

  test("a server that the shutdown cannot close is named", async (t) => {
    for (const [call, remedy] of [
      ["closeOnSignal(http)", /call `closeOnSignal\(io\)` too/],
      ["closeOnSignal(io.attach(createServer()))", /give each HTTP server its own `new Server/],
    ]) {
      const source = `
        const http = createServer().listen(0, "127.0.0.1", () => console.log("up"));
        const io = new Server(http, { adapter: createAdapter() });
        ${call};`;
      const program = startProgram(t, source);
      await stop(program);
      assert.match(program.stderr, remedy);
    }
  });

  test("a closed server leaves no timer behind, although a client is between two polls", async (t) => {
    const port = await stablePort();
    const source = `
      const options = { adapter: createAdapter({ keepMissed: true }), connectionStateRecovery: {} };
      const io = new Server(createServer().listen(${port}, "127.0.0.1"), options);
      await fetch("http://127.0.0.1:${port}/socket.io/?EIO=4&transport=polling").then((response) => response.text());
      await closeInSlices(io);
      await io.close();
      console.log(process.getActiveResourcesInfo().filter((kind) => kind === "Timeout").length + " timers");`;
    const program = startProgram(t, source);
    assert.equal(await program.ended, 0);
    assert.deepEqual(program.lines(), ["0 timers"]);
  });

  test("the process exits when all its servers have closed, also one that is added late", async (t) => {
    const program = startProgram(
      t,
      `
      const serve = (name, options, adapter = { adapter: createAdapter() }) => {
        const io = new Server(createServer().listen(0, "127.0.0.1"), adapter);
        io.httpServer.on("close", () => console.log(name));
        closeOnSignal(io, options);
      };
      serve("first", { afterClose: () => console.log("after") });
      serve("second", { beforeClose: () => new Promise((resolve) => setTimeout(resolve, 300)).then(() => serve("late")) }, {});
      console.log("up");`,
    );
    assert.equal(await stop(program), 0);
    assert.deepEqual(program.lines().slice(1, 3).sort(), ["first", "second"]);
    assert.deepEqual(program.lines().slice(3), ["after", "late"]);
  });

  for (const [state, source] of [
    ["does not listen yet", IO],
    ["is not attached yet", "const io = new Server({ adapter: createAdapter() });"],
    ["is closed already", `${IO} await io.close();`],
  ]) {
    test(`a server that ${state} shuts down`, async (t) => {
      const program = startProgram(
        t,
        `${source} closeOnSignal(io); setInterval(() => {}, 1000); console.log("up");`,
      );
      assert.equal(await stop(program), 0);
      assert.doesNotMatch(program.stderr, COMPLAINT);
    });
  }

  test("the application's own node is drained, and its exit code is kept", async (t) => {
    const program = startProgram(
      t,
      `
      const node = new Node();
      const io = new Server(createServer().listen(0, "127.0.0.1"), { adapter: createAdapter(node) });
      closeOnSignal(io, { afterClose: () => { console.log(node.members().length); process.exitCode = 7; } });
      console.log("up");`,
    );
    assert.equal(await stop(program), 7);
    assert.deepEqual(program.lines(), ["up", "0"]);
  });

  test("an endless request does not prevent the drain of the application's own node", async (t) => {
    const port = await stablePort();
    const source = `
      const node = new Node();
      const http = createServer((request, response) => {
        console.log("up");
        setInterval(() => node.members().length === 0 && response.end("drained"), 10);
      });
      closeOnSignal(new Server(http.listen(${port}, "127.0.0.1", () => console.log("listening")), { adapter: createAdapter(node) }));`;
    const program = startProgram(t, source, { ROOMCAST_DRAIN_TIMEOUT: "1s" });
    await program.prints("listening");
    const body = fetch(`http://127.0.0.1:${port}`).then((response) => response.text());
    assert.equal(await stop(program), 0);
    assert.equal(await body, "drained");
  });

  test("a step that throws is reported, the later steps run, and the exit code is 1", async (t) => {
    const program = startProgram(
      t,
      `${IO}
      closeOnSignal(io, { beforeClose: () => { throw new Error("on purpose"); }, afterClose: () => console.log("after") });
      cue();
      console.log("up");`,
    );
    assert.equal(await stop(program), 1);
    assert.deepEqual(program.lines(), ["up", "after"]);
    assert.match(program.stderr, /beforeClose failed during the graceful shutdown: Error: on purpose/);
  });

  test("the last output arrives, although it does not fit into its pipe", async (t) => {
    const program = startProgram(
      t,
      `${IO}
      closeOnSignal(io, { afterClose: () => console.log("x".repeat(1e6) + "\\nlast") });
      cue();
      console.log("up");`,
    );
    assert.equal(await stop(program), 0);
    assert.equal(program.lines().at(-1), "last");
  });

  test("a step that hangs is named at the deadline, although nothing else keeps the process running", async (t) => {
    const program = startProgram(
      t,
      `
      const timer = setInterval(() => {}, 1000);
      closeOnSignal(cluster, { deadlineMs: 200, afterClose: () => (clearInterval(timer), never()) });
      console.log("up");`,
    );
    assert.equal(await stop(program), 1);
    assert.match(program.stderr, /still waiting for afterClose after 200 ms: .* raise deadlineMs/);
  });

  test("a second signal ends the process", async (t) => {
    const program = startProgram(
      t,
      `${IO} closeOnSignal(io, { beforeClose: () => (console.log("before"), never()) }); cue(); console.log("up");`,
    );
    void stop(program);
    await program.prints("before");
    await sleep(LATER_MS);
    program.signal("SIGINT");
    assert.equal(await program.ended, 130);
    assert.match(program.stderr, /a second signal \(SIGINT\) ended the graceful shutdown/);
  });

  test("a copy of the first signal is ignored", async (t) => {
    // Both are emitted in one tick, because a busy machine could delay a real copy for any time.
    const program = startProgram(
      t,
      `${IO} closeOnSignal(io); process.emit("SIGINT"); process.emit("SIGINT");`,
    );
    assert.equal(await program.ended, 0);
    assert.doesNotMatch(program.stderr, COMPLAINT);
  });

  test("another handler that exits early is reported", async (t) => {
    const program = startProgram(
      t,
      `${IO} closeOnSignal(io); process.on("SIGTERM", () => process.exit()); cue(); console.log("up");`,
    );
    assert.equal(await stop(program), 0);
    assert.match(
      program.stderr,
      /exited while the graceful shutdown was waiting for closeInSlices: .* afterClose/,
    );
  });

  test("wrong arguments are refused at once", async (t) => {
    const io = new Server();
    assert.throws(() => closeOnSignal(), /write `closeOnSignal\(io\)`, or `closeOnSignal\(cluster\)`/);
    assert.throws(() => closeOnSignal(io.of("/")), /expected a Socket.IO server/);
    assert.throws(() => closeOnSignal(io, () => {}), /write `closeOnSignal\(io, { afterClose }\)`/);
    assert.throws(
      () => closeOnSignal(io, { afterClose: Promise.resolve() }),
      /invalid afterClose: expected a function/,
    );
    assert.throws(() => closeOnSignal(io, { deadlineMs: "5s" }), /invalid deadlineMs: expected a number/);
    assert.throws(() => closeOnSignal(io, { timeout: 1 }), /unknown option timeout/);
    const program = startProgram(
      t,
      `
      import { Worker, isMainThread } from "node:worker_threads";
      if (isMainThread) new Worker("./main.mjs"); else closeOnSignal(cluster);`,
    );
    assert.equal(await program.ended, 1);
    assert.match(program.stderr, /a worker thread receives no signals/);
  });
});

describe("closeOnSignal with node:cluster", OPTIONS, () => {
  /** Two workers. By default, they take a moment to shut down, and one longer than the other. */
  const clustered = ({ primary = "", options = "", worker = "closeOnSignal(io, { afterClose });" }) => `
    if (cluster.isPrimary) {
      ${primary}
      cluster.fork();
      closeOnSignal(cluster, { afterClose: () => console.log("primary"), ${options} });
      cluster.fork();
    } else {
      ${IO}
      const afterClose = () => new Promise((resolve) => setTimeout(resolve, cluster.worker.id * 300)).then(() => console.log("worker"));
      ${worker}
      console.log("up");
    }`;
  const IN_ORDER = ["up", "up", "worker", "worker", "primary"];

  for (const [name, send] of [
    ["SIGTERM to the primary", (program) => program.signal("SIGTERM")],
    ["SIGINT to the process group", (program) => program.signalGroup("SIGINT")],
  ]) {
    test(`the primary waits for its workers after ${name}`, async (t) => {
      const program = startProgram(t, clustered({}));
      await program.prints("up", 2);
      send(program);
      assert.equal(await program.ended, 0);
      assert.deepEqual(program.lines(), IN_ORDER);
      assert.doesNotMatch(program.stderr, COMPLAINT);
    });
  }

  test("a worker ignores a second signal", async (t) => {
    const again = `new Promise((resolve) => setTimeout(resolve, ${LATER_MS})).then(() => process.kill(process.pid))`;
    const program = startProgram(
      t,
      clustered({ worker: `closeOnSignal(io, { beforeClose: () => ${again}, afterClose });` }),
    );
    assert.equal(await stop(program, 2), 0);
    assert.deepEqual(program.lines(), IN_ORDER);
  });

  for (const [name, handler, forks] of [
    ["after every exit", 'cluster.on("exit", () => cluster.fork());', 4],
    ["after every disconnect", 'cluster.on("disconnect", () => cluster.fork().send("hello"));', 4],
    ["after a crash", 'cluster.on("exit", (worker) => worker.exitedAfterDisconnect || cluster.fork());', 2],
  ]) {
    test(`a primary that forks ${name} starts no new worker`, async (t) => {
      const primary = `${handler} let forks = 0; cluster.on("fork", () => forks++); process.on("exit", () => console.log(forks));`;
      const program = startProgram(t, clustered({ primary }));
      assert.equal(await stop(program, 2), 0);
      assert.deepEqual(program.lines().slice(0, -1), IN_ORDER);
      assert.ok(Number(program.lines().at(-1)) <= forks, program.stdout);
      assert.doesNotMatch(program.stderr, COMPLAINT);
    });
  }

  test("a primary with a server of its own also stops its workers", async (t) => {
    const program = startProgram(
      t,
      `${IO}
      closeOnSignal(io, { afterClose: () => console.log(cluster.isPrimary ? "primary" : "worker") });
      if (cluster.isPrimary) cluster.fork(); else console.log("up");`,
    );
    assert.equal(await stop(program), 0);
    assert.deepEqual(program.lines(), ["up", "worker", "primary"]);
  });

  test("workers with a handler of their own are stopped", async (t) => {
    const worker =
      'process.on("SIGTERM", () => closeInSlices(io).then(() => io.close()).then(afterClose).then(() => process.exit(143)));';
    const program = startProgram(t, clustered({ worker }));
    assert.equal(await stop(program, 2), 0);
    assert.deepEqual(program.lines(), IN_ORDER);
  });

  test("on Windows, workers are stopped by a message", async (t) => {
    const pretend = 'Object.defineProperty(process, "platform", { value: "win32" });';
    const worker = `${pretend} closeOnSignal(io, { afterClose }); process.removeAllListeners("SIGTERM");`;
    const program = startProgram(
      t,
      clustered({ primary: `process.once("SIGTERM", () => { ${pretend} });`, worker }),
    );
    assert.equal(await stop(program, 2), 0);
    assert.deepEqual(program.lines(), IN_ORDER);
  });

  test("workers without a handler are reported once", async (t) => {
    const program = startProgram(t, clustered({ worker: "" }));
    assert.equal(await stop(program, 2), 0);
    assert.equal(program.stderr.match(/was killed by SIGTERM: .* `closeOnSignal\(io\)`/g).length, 1);
  });

  test("a primary without a handler is reported", async (t) => {
    const program = startProgram(
      t,
      `if (cluster.isPrimary) cluster.fork(); else { ${IO} closeOnSignal(io); console.log("up"); }`,
    );
    assert.equal(await stop(program), "SIGTERM");
    assert.match(program.stderr, /its primary has ended: call `closeOnSignal\(cluster\)` there/);
  });

  test("a worker's failure makes the primary's exit code 1", async (t) => {
    const program = startProgram(
      t,
      clustered({ worker: "closeOnSignal(io, { afterClose: () => process.exit(3) });" }),
    );
    assert.equal(await stop(program, 2), 1);
    assert.equal(program.stderr.match(/ended with code 3 during the graceful shutdown/g).length, 1);
    assert.doesNotMatch(program.stderr, /another signal handler/);
  });

  test("the primary kills blocked workers at its deadline", async (t) => {
    const worker =
      'process.on("SIGTERM", () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0));';
    const program = startProgram(t, clustered({ options: "deadlineMs: 100", worker }));
    assert.equal(await stop(program, 2), 1);
    assert.match(program.stderr, /still waiting for the workers after 100 ms/);
  });
});

/** Sends SIGTERM once so many processes are up, and resolves with the exit code. */
async function stop(program, processes = 1) {
  await program.prints("up", processes);
  program.signal("SIGTERM");
  return program.ended;
}

/** A server that stays, its client, and the variables with which a program joins it. */
async function startRemaining(t) {
  const remaining = await startServer();
  const { client: bob } = await startClient(remaining, "/", { timeout: 60_000 });
  t.after(() => {
    bob.close();
    return remaining.io.close();
  });
  const env = {
    ROOMCAST_SECRET: SECRET,
    ROOMCAST_LISTEN: "127.0.0.1:0",
    ROOMCAST_SEEDS: remaining.node.address,
    ROOMCAST_DRAIN_TIMEOUT: "60s",
  };
  return { bob, env };
}

/** Retries until the server listens. */
async function connect(t, port) {
  const client = startConnecting(`http://127.0.0.1:${port}`, {
    reconnection: true,
    reconnectionDelay: 50,
    timeout: 60_000,
  });
  t.after(() => client.close());
  await until("the client is connected", () => client.connected);
  return client;
}
