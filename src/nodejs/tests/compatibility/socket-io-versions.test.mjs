// The oldest supported Socket.IO version, in one cluster with the newest.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Server } from "socket.io";
import { Server as Oldest } from "socket.io-oldest";
import { createAdapter } from "../../dist/index.js";
import { listen, startClient, startServer, until } from "../cluster.mjs";

test("servers with the oldest and the newest Socket.IO form one cluster", { timeout: 250_000 }, async (t) => {
  const warning = once(process, "warning");
  const newest = await startServer();
  const oldest = await startServer([newest.node.address], { Server: Oldest, connectionStateRecovery: {} });
  assert.match(
    String(await warning),
    /connectionStateRecovery has no effect, because it needs socket.io 4.6 or newer/,
  );
  await oldest.node.ready();
  const servers = [oldest, newest];
  const started = await Promise.all(
    servers.flatMap((server) => ["/", "/shop"].map((path) => startClient(server, path))),
  );
  const clients = started.map(({ client }) => client);
  t.after(() => clients.forEach((client) => client.disconnect()));
  const ids = started
    .filter(({ socket }) => socket.nsp.name === "/")
    .map(({ socket }) => socket.id)
    .sort();

  for (const { io } of servers) {
    const got = clients.map((client) => listen(client, "said"));
    io.emit("said", "text", Buffer.from("bytes"));
    io.of("/shop").emit("said", "text", Buffer.from("bytes"));
    await until("all have it", () => got.every(({ length }) => length === 1));
    assert.deepEqual(
      got,
      got.map(() => [["text", Buffer.from("bytes")]]),
    );
    assert.deepEqual((await io.fetchSockets()).map(({ id }) => id).sort(), ids);
    const other = servers.find((server) => server.io !== io);
    other.io.once("ask", (question, answer) => answer(`${question}!`));
    assert.deepEqual(
      await new Promise((resolve) => io.serverSideEmit("ask", "who", (...answers) => resolve(answers))),
      [null, ["who!"]],
    );
    clients.forEach((client) => client.off());
  }
  clients.forEach((client) => client.on("ask", (answer) => answer("here")));
  assert.deepEqual(await newest.io.timeout(20_000).emitWithAck("ask"), ["here", "here"]);

  // No server responds that fast. The error still includes the local sockets.
  const { adapter } = oldest.io.of("/");
  adapter.requestsTimeout = 0;
  await assert.rejects(
    oldest.io.fetchSockets(),
    ({ missing, sockets }) => missing.length === 1 && ids.includes(sockets[0].id),
  );

  await oldest.io.close();
  assert.deepEqual(
    [oldest.io.httpServer.listening, oldest.node.members()],
    [false, []],
    "it has left the cluster",
  );
  await newest.io.close();
});

test("an unsupported Socket.IO version fails with a one-line error", async () => {
  class Older extends Server {
    get attachApp() {
      return undefined;
    }
  }
  const adapter = createAdapter({ listen: "127.0.0.1:0" });
  assert.throws(
    () => new Older({ adapter }),
    /^Error: roomcast needs socket.io 4.4 or newer: run `npm install socket.io@4`$/,
  );
});
