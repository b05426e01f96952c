// Workers of `node:cluster` pass a WebSocket to the owner of its session. The owner gets the handshake while it alone listens.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import cluster from "node:cluster";
import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { connect } from "node:net";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { WebSocket } from "ws";
import { startConnecting, until } from "../cluster.mjs";
import { poll } from "../support/polling.mjs";

const slowTest = process.env.ROOMCAST_SLOW === "1" ? test : () => {};

async function startWorkers(t, env = {}) {
  const exec = fileURLToPath(new URL("../fixtures/passing-worker.mjs", import.meta.url));
  cluster.setupPrimary({ exec, execArgv: [], args: [t.name], silent: true });
  const start = async () => {
    const worker = Object.assign(cluster.fork(env), { log: "" });
    const exited = once(worker, "exit");
    t.after(() => (worker.process.kill("SIGKILL"), exited));
    worker.process.stderr.on("data", (text) => (worker.log += text));
    worker.run = async (action) => (worker.send(String(action)), (await once(worker, "message"))[0][0]);
    await once(worker, "message");
    return worker;
  };
  const [owner, sender] = await Promise.all([start(), start()]);
  const port = await owner.run(listen);
  const url = `http://127.0.0.1:${port}`;
  const id = JSON.parse(
    (await (await poll(url, undefined, undefined, { connection: "close" })).text()).slice(1),
  ).sid;
  await sender.run(listen);
  return { owner, sender, port, url, id };
}

function listen({ http }) {
  return new Promise((done) => http.listen(0, "127.0.0.1", () => done(http.address().port)));
}

const countConnections = ({ http }) => new Promise((done) => http.getConnections((_, count) => done(count)));
const countFiles = (worker) => readdirSync(`/proc/${worker.process.pid}/fd`).length;

/** The inodes of the files that the event loops of a worker poll. The engine's own pollers are edge-triggered, and libuv's are not. */
function polledInodes({ process: { pid } }) {
  const EDGE_TRIGGERED = 0x8000_0000;
  return readdirSync(`/proc/${pid}/fdinfo`)
    .flatMap((fd) => [
      ...readIfOpen(`/proc/${pid}/fdinfo/${fd}`).matchAll(/^tfd:.*events:\s+(\w+).*ino:(\w+)/gm),
    ])
    .filter(([, events]) => parseInt(events, 16) < EDGE_TRIGGERED)
    .map(([, , inode]) => parseInt(inode, 16));
}

function readIfOpen(path) {
  try {
    return readFileSync(path, "utf8");
  } catch {
    return "";
  }
}

/** Opens a connection to the sender, and returns the function that begins the upgrade on it. */
async function reachSender({ owner, sender, port, id }) {
  const counts = () => Promise.all([owner, sender].map((worker) => worker.run(countConnections)));
  for (;;) {
    await until("no connection is open", async () => String(await counts()) === "0,0");
    const socket = connect(port, "127.0.0.1");
    await until("a worker has it", async () => (await counts()).includes(1));
    if (await sender.run(countConnections)) {
      return () =>
        new WebSocket(`ws://chat/socket.io/?EIO=4&transport=websocket&sid=${id}`, {
          createConnection: () => socket,
        });
    }
    socket.destroy();
  }
}

async function probe(webSocket) {
  await once(webSocket, "open");
  webSocket.send("2probe");
  assert.equal(String((await once(webSocket, "message"))[0]), "3probe");
}

const released = (worker) =>
  until("it has no connection", async () => (await worker.run(countConnections)) === 0);

describe("workers that share a port", { skip: process.platform !== "linux" && "needs Linux" }, () => {
  for (const isOn of [true, false]) {
    test(`default clients ${isOn ? "become direct ones" : "are forwarded with ROOMCAST_PASS_WEBSOCKETS=false"}`, async (t) => {
      const site = await startWorkers(t, isOn ? {} : { ROOMCAST_PASS_WEBSOCKETS: "false" });
      const { owner, sender, url } = site;
      // The primary could give each of the others to its owner.
      const first = (await reachSender(site))();
      await probe(first);
      ["5", "40"].forEach((packet) => first.send(packet));
      await once(first, "message");
      const clients = Array.from({ length: 11 }, () =>
        startConnecting(url, { transports: ["polling", "websocket"] }),
      );
      await until("all have upgraded", () =>
        clients.every((it) => it.connected && it.io.engine.transport.name === "websocket"),
      );
      const long = "x".repeat(300_000);
      assert.ok(
        (await Promise.all(clients.map((it) => it.emitWithAck("echo", long)))).every((it) => it === long),
      );
      const countDirect = ({ io, tracked }) =>
        [...io.sockets.sockets.values()].filter(({ conn }) => tracked.has(conn.transport.socket._socket))
          .length;
      assert.equal((await owner.run(countDirect)) + (await sender.run(countDirect)) === 12, isOn);
    });
  }

  for (const way of ["passed", "forwarded"]) {
    // With a second descriptor, closing the first one does not remove it from epoll.
    test(`the event loop of a sender stops polling a ${way} connection`, async (t) => {
      const env = { UV_USE_IO_URING: "1", ROOMCAST_PASS_WEBSOCKETS: String(way === "passed") };
      const site = await startWorkers(t, env);
      const { sender } = site;
      const upgrade = await reachSender(site);
      const inode = await sender.run(({ fs, tracked }) => fs.fstatSync([...tracked][0]._handle.fd).ino);
      await until("the sender polls it", () => polledInodes(sender).includes(inode));
      const webSocket = upgrade();
      await probe(webSocket);
      ["5", "40"].forEach((packet) => webSocket.send(packet));
      assert.match(String((await once(webSocket, "message"))[0]), /^40/);
      await sender.run(() => new Promise((done) => setImmediate(done)));
      assert.equal(polledInodes(sender).includes(inode), false);
    });
  }

  test("a passed client outlasts its sender, and its owner's HTTP server waits for it", async (t) => {
    const site = await startWorkers(t);
    const { owner, sender } = site;
    const webSocket = (await reachSender(site))();
    await probe(webSocket);
    assert.equal(webSocket.extensions, "permessage-deflate");
    await sender.run(({ io }) => io.close());
    await owner.run(({ http }) => void http.close(() => (http.hasClosed = true)));
    ["5", "40"].forEach((packet) => webSocket.send(packet));
    assert.match(String((await once(webSocket, "message"))[0]), /^40/);
    assert.equal(await owner.run(countConnections), 1);
    await owner.run(({ tracked }) => tracked.forEach((socket) => socket.destroy()));
    await until("it has closed", () => owner.run(({ http }) => http.hasClosed));
  });

  const ownListeners = {
    tracks: ({ http }) => void http.on("upgrade", () => {}),
    routes: ({ http, io }) =>
      void http.removeAllListeners("upgrade").on("upgrade", (...args) => io.engine.handleUpgrade(...args)),
  };
  for (const [does, addListener] of Object.entries(ownListeners)) {
    test(`an HTTP server whose application ${does} upgrades does not wait for a passed client`, async (t) => {
      const site = await startWorkers(t);
      await site.owner.run(addListener);
      await probe((await reachSender(site))());
      await site.owner.run(({ http }) => void http.close(() => (http.hasClosed = true)));
      await until("it has closed", () => site.owner.run(({ http }) => http.hasClosed));
      assert.doesNotMatch(site.owner.log, /does not recognize/);
    });
  }

  test("an HTTP server with a changed upgrade listener of engine.io warns, and does not count a passed client", async (t) => {
    const preload = new URL("../fixtures/changed-library.mjs", import.meta.url);
    const site = await startWorkers(t, {
      NODE_OPTIONS: `${process.env.NODE_OPTIONS ?? ""} --import=${preload}`,
      CHANGE: JSON.stringify(["engine.io", "destroyUpgrade", "endUpgrade"]),
    });
    await probe((await reachSender(site))());
    assert.equal(await site.owner.run(countConnections), 0);
    await until("it warns", () => site.owner.log.includes('does not recognize the "upgrade" listener'));
  });

  test("an HTTP server with two Socket.IO servers counts a passed client", async (t) => {
    const site = await startWorkers(t);
    await site.owner.run(({ http, io }) => void new io.constructor(http, { path: "/admin" }));
    await probe((await reachSender(site))());
    assert.equal(await site.owner.run(countConnections), 1);
  });

  // In a stopped owner, the descriptor waits in the kernel. With a blocked event loop, it waits in the engine.
  for (const stall of ["stopped", "blocked"]) {
    for (const victim of ["owner", "sender", "client"]) {
      slowTest(`the ${victim} ends during a pass to a ${stall} owner`, async (t) => {
        const site = await startWorkers(t);
        const { owner, sender } = site;
        const upgrade = await reachSender(site);
        const files = countFiles(owner);
        if (stall === "stopped") {
          owner.process.kill("SIGSTOP");
        } else {
          await owner.run(({ fs }) => void setImmediate(() => fs.readSync(0, Buffer.alloc(1))));
        }
        const webSocket = upgrade().on("error", () => {});
        const closed = new Promise((done) => webSocket.once("close", done));
        await released(sender);
        if (victim === "client") {
          webSocket.terminate();
        } else {
          site[victim].process.kill("SIGKILL");
          await once(site[victim], "exit");
        }
        if (victim === "owner") {
          return closed;
        }
        owner.process.kill("SIGCONT");
        owner.process.stdin.write("!");
        if (victim === "sender") {
          await probe(webSocket);
          webSocket.terminate();
        }
        await released(owner);
        // The connection from a running sender stays open.
        await until(
          "no descriptor is left",
          () => countFiles(owner) === files + (victim === "client" ? 1 : 0),
        );
      });
    }
  }

  slowTest("an owner at its file limit warns, and its client continues with long-polling", async (t) => {
    const site = await startWorkers(t);
    const first = (await reachSender(site))();
    await probe(first);
    first.terminate();
    const upgrade = await reachSender(site);
    const limit = (files) =>
      execFileSync("prlimit", [`--pid=${site.owner.process.pid}`, `--nofile=${files}:`]);
    limit(3);
    await once(upgrade(), "error");
    await until("it warns", () => /too many open files.*ulimit/.test(site.owner.log));
    limit(1000);
    assert.equal((await poll(site.url, site.id, "40")).status, 200);
  });
});
