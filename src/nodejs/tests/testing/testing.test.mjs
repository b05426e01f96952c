// `roomcast/testing` and its documentation page.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Server } from "socket.io";
import { keepUp } from "../../dist/client.js";
import { createAdapter, rejoin } from "../../dist/index.js";
import { Cluster } from "../../dist/testing/index.js";
import { until } from "../cluster.mjs";
import { PACKAGE, REPOSITORY } from "../support/project.mjs";

const LIMIT = { timeout: 250_000 };
const PATIENT = { timeoutMs: 60_000 };

function serve(options) {
  const io = new Server(createServer().listen(0, "127.0.0.1"), {
    adapter: createAdapter({ ...options, keepMissed: true }),
  });
  io.on("connection", (socket) => {
    socket.on("say", (text, ack) => ack(socket.to("lobby").emit("said", text)));
    void rejoin(socket, "lobby");
  });
  return { io };
}

function stateOf(cluster, server, other) {
  return cluster
    .server(server)
    .io.of("/")
    .adapter.node.members()
    .find(({ id }) => id === other)?.state;
}

test("a partition cuts only its paths, and a delay slows them", LIMIT, () =>
  Cluster.run(
    3,
    serve,
    async (cluster) => {
      const [ann, bob, cy] = [await cluster.client(0), await cluster.client(1), await cluster.client(2)];
      await cluster.partition([0], [2]);
      await ann.emitWithAck("say", "split");
      assert.equal(await bob.next("said"), "split");
      await cluster.eventually(() => stateOf(cluster, 2, "s0") !== "live");
      assert.equal(cy.count("said"), 0);
      await cluster.heal();
      assert.equal(await cy.next("said"), "split");
      await cluster.converged();
      await cluster.delay([0], [1], 300);
      const began = performance.now();
      await ann.emitWithAck("say", "slow");
      assert.equal(await bob.next("said"), "slow");
      assert.ok(performance.now() - began >= 290);
    },
    PATIENT,
  ),
);

test("messages with acknowledgements reach a server that seemed dead, in order", LIMIT, () =>
  Cluster.run(
    2,
    serve,
    async (cluster) => {
      const [client, { io }] = [await cluster.client(1), cluster.server(0)];
      const events = [];
      cluster.server(1).io.on("asked", (text, ack) => ack(events.push(text)));
      // A call awaits an absent server only for the rooms that it has reported. A later namespace is reported after the lobby.
      await cluster.eventually(() => cluster.server(1).io.of("/").adapter.rooms.has("lobby"));
      cluster.server(1).io.of("/later");
      await cluster.eventually(async () => (await io.of("/later").adapter.serverCount()) === 2);
      await cluster.partition([0], [1]);
      await cluster.eventually(() => stateOf(cluster, 0, "s1") === "dead");
      const answers = io.to("lobby").timeout(60_000).emitWithAck("said", "first");
      const responses = io.serverSideEmitWithAck("asked", "question");
      io.to("lobby").emit("said", "second");
      await cluster.heal();
      assert.deepEqual(await responses, [1]);
      const [[first, ack], second] = [await client.next("said"), await client.next("said")];
      assert.deepEqual([first, typeof ack, second], ["first", "function", "second"]);
      assert.deepEqual(events, ["question"]);
      ack("late");
      assert.deepEqual(await answers, ["late"]);
    },
    PATIENT,
  ),
);

test("a delay preserves a partition, and invalid arguments are errors", LIMIT, () =>
  Cluster.run(
    2,
    serve,
    async (cluster) => {
      await cluster.partition([0], [1]);
      await cluster.delay([0], [1], 1);
      await cluster.eventually(() => stateOf(cluster, 0, "s1") === "dead");
      await assert.rejects(cluster.disturb(0, 1, { delay: 500 }), /invalid rule/);
      await assert.rejects(cluster.delay([0], [1], { delayMs: 500 }), /invalid rule/);
      assert.throws(() => cluster.eventually(() => true, { timeoutMs: 1 }), /option of `Cluster.run`/);
    },
    PATIENT,
  ),
);

test("a condition that never settles and a server that does not close end with an error", LIMIT, () =>
  Cluster.run(
    1,
    serve,
    async (cluster) => {
      cluster.timeoutMs = 100;
      await assert.rejects(
        cluster.eventually(() => new Promise(() => {}), "never"),
        /did not become true: never/,
      );
      const { httpServer } = cluster.server(0).io;
      httpServer.on("request", (_, response) => response.writeHead(200).write("open"));
      const response = await fetch(`${cluster.url(0)}/events`);
      await assert.rejects(cluster.shutDown(0), /s0 did not close/);
      await assert.rejects(response.text());
    },
    PATIENT,
  ),
);

test("a killed server stops sending, and its clients reconnect elsewhere with replay", LIMIT, () =>
  Cluster.run(
    3,
    serve,
    async (cluster) => {
      const verdicts = [];
      const prepare = (socket) =>
        keepUp(socket).on("rejoined", (room, _ticket, isComplete) => room && verdicts.push(isComplete));
      const [ann, bob] = [await cluster.client(0, { prepare }), await cluster.client(2)];
      await cluster.eventually(() => verdicts.length === 1);
      cluster
        .server(0)
        .io.sockets.sockets.forEach((socket) =>
          socket.on("disconnect", () => socket.nsp.emit("said", "last words")),
        );
      await cluster.kill(0);
      await bob.emitWithAck("say", "meanwhile");
      await cluster.eventually(() => verdicts.length === 2);
      assert.deepEqual([await ann.next("said"), bob.count("said"), verdicts], ["meanwhile", 0, [true, true]]);
      assert.throws(() => cluster.url(0), /s0 does not run/);

      await cluster.restart(0);
      await cluster.shutDown(1);
      await cluster.converged();
      await cluster.eventually(() => verdicts.length === 3);
      await (await cluster.client(0)).emitWithAck("say", "back");
      assert.deepEqual([await ann.next("said"), await bob.next("said")], ["back", "back"]);
      assert.match(cluster.trace(), /s0 +is killed[^]*s1 +s0 is dead[^]*s1 +shuts down/);
    },
    PATIENT,
  ),
);

test("a failure describes what happened, and a usage error describes the fix", LIMIT, async () => {
  const failing = async (cluster) => {
    await assert.rejects(cluster.isolate(2), /there is no server 2: expected a number from 0 to 1/);
    await cluster.isolate(1);
    assert.equal(1, 2);
  };
  // On a busy machine, `createAdapter` can return before the seed has answered.
  const serveLinked = async (options) => {
    const { io } = serve(options);
    await until(
      "the seeds are known",
      () => io.of("/").adapter.node.members().length === options.seeds.length,
    );
    return { io };
  };
  await assert.rejects(
    Cluster.run(2, serveLinked, failing, PATIENT),
    /1 !== 2[^]*s1 +started, and has met s0[^]*between \[1\] and \[0\]: all packets are lost/,
  );
  await assert.rejects(
    Cluster.start(1, () => undefined),
    /s0: the function has to return its Socket.IO server/,
  );
  await assert.rejects(
    Cluster.start(2, () => serve({}), { timeoutMs: 300 }),
    /have not converged.*pass its options to createAdapter/,
  );
});

test("the documented test fails, then passes, and leaves no handle open", LIMIT, async (t) => {
  const project = mkdtempSync(join(tmpdir(), "roomcast-split-"));
  t.after(() => rmSync(project, { recursive: true }));
  mkdirSync(join(project, "node_modules"));
  symlinkSync(PACKAGE, join(project, "node_modules/roomcast"), "junction");
  symlinkSync(join(PACKAGE, "node_modules/socket.io"), join(project, "node_modules/socket.io"), "junction");
  const [, red, change] = /```js\n(.*?)```.*?```diff\n(.*?)```/s.exec(
    readFileSync(join(REPOSITORY, "docs/test-a-split.md"), "utf8"),
  );
  const side = (other) => change.replace(new RegExp(`^[${other}].*\\n`, "gm"), "").replace(/^[-+ ]/gm, "");
  assert.ok(red.includes(side("+")));
  // A process that leaks a handle never exits.
  const play = (name, code) =>
    new Promise((resolve) => {
      writeFileSync(join(project, name), code);
      execFile(
        process.execPath,
        [name],
        { cwd: project, env: { ...process.env, NODE_TEST_CONTEXT: undefined } },
        (error, stdout, stderr) => resolve([!error, stdout + stderr]),
      );
    });
  const [[isRedOk, printed], [isGreenOk, reason]] = await Promise.all([
    play("red.mjs", red),
    play("green.mjs", red.replace(side("+"), side("-"))),
  ]);
  assert.deepEqual([isRedOk, isGreenOk], [false, true], reason);
  assert.doesNotMatch(reason, /were lost/);
  assert.match(
    printed,
    /s2: no event "said" came to client 1[^]*s0 +started without the adapter of roomcast/,
  );
});
