// `flush` waits until a server's messages no longer depend on it, and names the servers that have not confirmed them.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, get } from "node:http";
import { describe, test } from "node:test";
import { Server } from "socket.io";
import { createAdapter, flush } from "../../dist/index.js";
import { Cluster } from "../../dist/testing/index.js";
import { SECRET, listen, metrics, startClient, startCluster, startServer, until } from "../cluster.mjs";
import { withVariables } from "../fixtures/variables.mjs";
import { Page, rejoinRooms, startReplayCluster } from "../support/page.mjs";
import { stablePort } from "../ports.mjs";

const PATIENT = { timeout: 60_000 };

/** Runs a test on a cluster with network faults. */
function withCluster(count, keepMissed, body) {
  const serve = async (options) => {
    const http = createServer();
    const io = new Server(http, { adapter: createAdapter({ ...options, keepMissed }) });
    await once(http.listen(0, "127.0.0.1"), "listening");
    if (keepMissed) io.on("connection", rejoinRooms);
    return io;
  };
  return Cluster.run(count, serve, body, { timeoutMs: 60_000 });
}

describe("flush", { timeout: 200_000, concurrency: true }, () => {
  test("a flushed broadcast survives a crash in the same turn of the event loop", () =>
    withCluster(2, true, async (cluster) => {
      const { socket } = await cluster.client(1);
      const got = listen(socket, "said");
      cluster.server(0).emit("said", 1);
      await flush(cluster.server(0), PATIENT);
      await cluster.kill(0);
      await until("it has arrived", () => got.length === 1);
    }));

  test("with replay, it waits while a restarted server has not been found", async (t) => {
    const keepMissed = true;
    const { io, node } = await startServer([`127.0.0.1:${await stablePort()}`], { roomcast: { keepMissed } });
    t.after(() => io.close());
    await flush(io, PATIENT);
    io.emit("said", 1);
    const error = await flush(io, { timeout: 100 }).catch((error) => error);
    // On a stalled machine, the search may be over.
    if (error || node.whyNotReady() !== null) {
      assert.deepEqual(error.missing, [node.id]);
      assert.match(error.message, /it has not found its cluster yet/);
    }
    const other = await startServer([node.address], { roomcast: { keepMissed } });
    t.after(() => other.io.close());
    await flush(io, PATIENT);
  });

  test("it names a server that is cut off, and succeeds when that is back", () =>
    withCluster(3, false, async (cluster) => {
      const io = cluster.server(0);
      await cluster.client(2);
      await until("its namespace is known", async () => (await io.of("/").adapter.serverCount()) === 3);
      await cluster.isolate(2);
      io.emit("said", 1);
      await assert.rejects(
        flush(io, { timeout: 3000 }),
        (error) => error.missing.includes("s2") && error.message.includes("s2: "),
      );
      await cluster.heal();
      await flush(io.of("/other"), PATIENT);
    }));

  test("with replay, it stops waiting for a suspect server", () =>
    withCluster(3, true, async (cluster) => {
      const io = cluster.server(0);
      await cluster.client(2, { auth: { rooms: ["room"] } });
      await cluster.isolate(2);
      for (let room = 0; room < 20; room++) io.to(["room", `room ${room}`]).emit("said", room);
      await flush(io, { timeout: 12_000 });
    }));

  test("it covers commands", () =>
    withCluster(2, false, async (cluster) => {
      await cluster.isolate(1);
      cluster.server(0).socketsJoin("room");
      await assert.rejects(flush(cluster.server(0), { timeout: 100 }), { missing: ["s1"] });
    }));

  test("it does not wait for a server that has drained", async (t) => {
    const [stays, leaves] = await startCluster(2);
    t.after(() => stays.io.close());
    const closed = leaves.io.close();
    let isClosed = false;
    void closed.then(() => (isClosed = true));
    while (!isClosed) {
      stays.io.emit("said", 1);
      await flush(stays.io, PATIENT);
    }
  });

  test("concurrent calls share requests, and a server that never calls it sends none", async (t) => {
    const servers = await startCluster(2);
    t.after(() => Promise.all(servers.map(({ io }) => io.close())));
    const [{ io, node }] = servers;
    const status = node.serveStatus("127.0.0.1:0");
    const requests = async () =>
      Number(/frames_total\{.*direction="sent".*type="request".*\} (\d+)/.exec(await metrics(status))[1]);
    const got = listen((await startClient(servers[1])).client, "said");
    io.emit("said", 0);
    await until("it has arrived", () => got.length === 1);
    assert.equal(await requests(), 0);
    const handle = (_, index) => {
      io.emit("said", index);
      // Calls with different timeouts reach the engine one by one.
      return flush(io, { timeout: 60_000 + index });
    };
    await Promise.all(Array.from({ length: 100 }, handle));
    // A heartbeat can come first.
    assert.ok((await requests()) <= 1);
  });

  test("a lone server succeeds, also with the default adapter, and bad arguments are errors", async (t) => {
    const { io, node } = await startServer([], { roomcast: { keepMissed: true } });
    t.after(() => io.close());
    io.emit("said", 1);
    await Promise.all([flush(io), node.flush({ timeout: 0 }), flush(new Server())]);
    await assert.rejects(flush(undefined), /expected a Socket.IO server/);
    await assert.rejects(flush(io, 5000), /expected options/);
    await assert.rejects(flush(io, { timeout: -1 }), /invalid timeout/);
  });

  test("after the drain, it succeeds for earlier and later messages", async (t) => {
    const [stays, { io }] = await startCluster(2);
    t.after(() => stays.io.close());
    const got = listen((await startClient(stays)).client, "said");
    io.emit("said", 1);
    await io.close();
    await flush(io);
    io.emit("said", 2);
    await flush(io);
    await until("both have arrived", () => got.length === 2);
  });

  test("it covers the emits of a request that outlasts the drain", async (t) => {
    const stays = await startServer();
    t.after(() => stays.io.close());
    const got = listen((await startClient(stays)).client, "said");
    const http = createServer();
    const options = { listen: "127.0.0.1:0", secret: SECRET, seeds: [stays.node.address] };
    const io = new Server(http, {
      adapter: withVariables({ ROOMCAST_DRAIN_TIMEOUT: "2s" }, () => createAdapter(options)),
    });
    const { node } = io.of("/").adapter;
    await once(http.listen(0, "127.0.0.1"), "listening");
    await node.ready();
    get({ port: http.address().port, agent: false }, (response) => response.resume());
    const [, response] = await once(http, "request");
    const closed = io.close();
    await until("it has left", () => node.members().length === 0);
    io.emit("said", 1);
    await flush(io, PATIENT);
    await until("it has arrived", () => got.length === 1);
    response.end();
    await closed;
  });

  test("a message that is too large fails one flush, and the members elsewhere are told", async (t) => {
    const servers = await startReplayCluster(t, 2, { maxHttpBufferSize: 20 << 20 });
    const [{ io, node }, other] = servers;
    other.io.on("connection", rejoinRooms);
    const page = await Page.open(t, other, ["files", "chat"]);
    io.to("files").emit("file", Buffer.alloc(17 << 20));
    await assert.rejects(flush(io, PATIENT), { missing: [node.id] });
    await flush(io, PATIENT);
    await until("the page is told", () => page.verdicts.get("files") === "unkept");
    assert.equal(page.verdicts.get("chat"), true);
  });
});
