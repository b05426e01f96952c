// Names that a client has chosen are neither control events nor lines of the log.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Manager } from "socket.io-client";
import { informPresence } from "../../dist/index.js";
import { startClient, startCluster, until } from "../cluster.mjs";

const OPTIONS = { timeout: 200_000 };

for (const connectionStateRecovery of [undefined, {}]) {
  const name = `an event that begins with ~rc is dropped on every path${connectionStateRecovery ? ", with recovery" : ""}`;
  test(name, OPTIONS, async (t) => {
    const servers = await startCluster(2, { connectionStateRecovery });
    t.after(() => Promise.all(servers.map(({ io }) => io.close())));
    const [{ io }] = servers;
    io.use((socket, next) => (socket.emit("~rc", "in a middleware"), next()));
    const [near, far] = [await startClient(servers[0]), await startClient(servers[1])];
    const received = [];
    for (const { client } of [near, far]) {
      client.onAny((event) => received.push(event));
      t.after(() => client.disconnect());
    }
    const { socket } = near;
    const [remote] = await io.in(far.socket.id).fetchSockets();
    for (const event of ["~rc", "~rc.parser"]) {
      for (const target of [io, io.local, io.volatile, socket, socket.broadcast, remote]) {
        target.emit(event, {});
      }
      socket.volatile.emit(event, {});
      assert.deepEqual(await io.timeout(60_000).emitWithAck(event), []);
      assert.deepEqual(await io.local.timeout(60_000).emitWithAck(event), []);
      await assert.rejects(socket.timeout(60_000).emitWithAck(event), /reserved/);
      assert.throws(() => informPresence(io, event, { value: () => 1 }), /reserved/);
    }
    assert.deepEqual(socket.flags, {}, "no modifier is left for the next emit");
    io.emit("last");
    await Promise.all([near, far].map(({ client }) => once(client, "last")));
    assert.deepEqual(received, ["last", "last"]);
  });
}

test("a server event cannot pass for a request of roomcast", OPTIONS, async (t) => {
  const servers = await startCluster(2, { connectionStateRecovery: {} });
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  for (const event of ["\0heir", "\x01backfill"]) {
    await assert.rejects(servers[0].io.serverSideEmitWithAck(event, {}), /reserved for roomcast/);
  }
});

test("a client's text stays within its line of the log", OPTIONS, async (t) => {
  const lines = [];
  const logger = { warn: (line) => lines.push(line), error: (line) => lines.push(line) };
  const [server] = await startCluster(1, { roomcast: { keepMissed: true, logger } });
  t.after(() => server.io.close());
  const path = "/team-\x1b[2J\nforged\u2028";
  server.io.of(path);
  server.node.warnings.warn("test", `the package quotes ${path}`);
  const manager = new Manager(server.url, { transports: ["websocket"], reconnection: false });
  // The engine logs a malformed field with its namespace.
  const client = manager.socket(path, { auth: { roomcast: { v: 2, tickets: 1 } } });
  t.after(() => client.disconnect());
  const quoting = () => lines.filter((line) => line.includes("/team-"));
  await until("both have logged", () => quoting().length === 2);
  for (const line of quoting()) {
    assert.ok(line.includes(String.raw`/team-\u001b[2J\u000aforged\u2028`), line);
  }
});
