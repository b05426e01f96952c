// Connection state recovery with `cleanupEmptyChildNamespaces`, when a deploy disconnects the last client of a namespace on a server that stays.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Agent } from "node:http";
import { connect as dial } from "node:net";
import { describe, test } from "node:test";
import { closeInSlices } from "../../dist/index.js";
import { hangUp } from "../../dist/shutdown/hang-up.js";
import { listen, startCluster, startConnecting, until } from "../cluster.mjs";

const TRANSPORTS = { WebSocket: ["polling", "websocket"], "long-polling": ["polling"] };
const ENDS = {
  closeInSlices: async ({ io }) => {
    await closeInSlices(io);
    await io.close();
  },
  "io.close()": ({ io }) => io.close(),
  // The server stays in the cluster.
  "httpServer.close()": ({ io }) => void io.httpServer.close(),
};
const warnings = [];
process.on("warning", ({ message }) => warnings.push(message));

async function start(t, count, options = {}) {
  const servers = await startCluster(count, {
    connectionStateRecovery: {},
    cleanupEmptyChildNamespaces: true,
    ...options,
  });
  t.after(() => Promise.all(servers.map(({ io, node }) => node.members().length > 0 && io.close())));
  for (const { io } of servers) {
    io.of(/^\/team-/, (socket) => {
      if (!socket.recovered) {
        socket.data.name = "Ann";
        socket.emit("n", 0);
      }
    });
  }
  return servers;
}

/** The handshake goes to `owner`, and later requests to `route.to`. */
async function connect(t, owner, via, { transports = TRANSPORTS.WebSocket, name = "/team-1" } = {}) {
  const route = { to: owner };
  const createConnection = () => dial(Number(new URL(route.to.url).port), "127.0.0.1");
  const agent = Object.assign(new Agent(), { createConnection });
  const client = startConnecting(owner.url + name, { agent, transports });
  t.after(() => client.disconnect());
  client.io.engine.once("handshake", () => (route.to = via));
  const got = listen(client, "n");
  await until("the first message", () => got.length === 1);
  const socket = owner.io.of(name).sockets.get(client.id);
  await until("the last transport", () => socket.conn.transport.name === transports.at(-1));
  return { client, socket, route, numbers: () => got.map(([number]) => number) };
}

const closed = ({ socket }) => until("the end of the namespace", () => socket.nsp.adapter.isClosed);

async function assertRecovers({ client, route, numbers }, server, expected = [0]) {
  await until("the disconnect", () => !client.connected);
  route.to = server;
  await once(client.connect(), "connect");
  assert.equal(client.recovered, true);
  const nsp = server.io.of(client.nsp);
  assert.deepEqual(nsp.sockets.get(client.id)?.data, { name: "Ann" });
  nsp.emit("n", 9);
  await until("the last message", () => numbers().length > expected.length);
  assert.deepEqual(numbers(), [...expected, 9]);
}

describe("a namespace that ends with its last client", { concurrency: 3 }, () => {
  for (const [transport, transports] of Object.entries(TRANSPORTS)) {
    for (const [how, end] of Object.entries(ENDS)) {
      test(`a session with ${transport} outlasts ${how} on its forwarding server`, async (t) => {
        const [owner, forwarder] = await start(t, 2);
        const user = await connect(t, owner, forwarder, { transports });
        await until("a pending poll or a WebSocket", () => user.socket.conn.transport.writable);
        await end(forwarder);
        await closed(user);
        await assertRecovers(user, owner);
      });
    }
  }

  test("clients that reconnect during and after the handover are recovered", async (t) => {
    const [owner, forwarder] = await start(t, 2);
    const [early, late] = [await connect(t, owner, forwarder), await connect(t, owner, forwarder)];
    let proceed;
    const stall = new Promise((resolve) => (proceed = resolve));
    const { handover } = early.socket.nsp.adapter.recovery;
    const leave = handover.leave.bind(handover);
    t.mock.method(handover, "leave", () => stall.then(leave));
    await forwarder.io.close();
    await until("Socket.IO has removed the namespace", () => early.socket.nsp.sockets.size === 0);
    await assertRecovers(early, owner).finally(proceed);
    await closed(early);
    await assertRecovers(late, owner, [0, 9]);
  });

  test("a standby that cannot take the sessions is requested once", async (t) => {
    const [owner, forwarder] = await start(t, 2);
    const user = await connect(t, owner, forwarder);
    const { standbys } = owner.io.of("/").adapter.recovery.shared;
    const serve = t.mock.method(standbys, "serve");
    t.mock.method(standbys.host, "open", () => {
      throw new Error("the cluster refuses the namespace");
    });
    await forwarder.io.close();
    await closed(user);
    assert.equal(serve.mock.callCount(), 1);
  });

  test("a session outlasts the abrupt stop of its forwarding server", async (t) => {
    const [owner, forwarder] = await start(t, 2);
    const user = await connect(t, owner, forwarder);
    forwarder.node.abort();
    forwarder.io.httpServer.close();
    await assertRecovers(user, owner);
  });

  test("a client is recovered before its owner has noticed the end of its connection", async (t) => {
    const [owner, forwarder] = await start(t, 2);
    const user = await connect(t, owner, forwarder);
    const { engine } = user.client.io;
    const webSocket = engine.transport.ws;
    t.after(() => webSocket.terminate());
    t.mock.method(webSocket, "close", () => {});
    engine.close();
    await until("the disconnect", () => !user.client.connected);
    assert.equal(user.socket.connected, true);
    await assertRecovers(user, owner);
    user.client.disconnect();
    await closed(user);
  });

  test("a session gets its missed messages on a third server, after its owner's shutdown too", async (t) => {
    const [owner, forwarder, third] = await start(t, 3);
    const user = await connect(t, owner, forwarder);
    user.socket.once("disconnect", () => user.socket.nsp.emit("n", 1));
    await ENDS.closeInSlices(forwarder);
    await closed(user);
    await ENDS.closeInSlices(owner);
    await assertRecovers(user, third, [0, 1]);
  });

  test("a session outlasts the namespace of its successor", async (t) => {
    const [owner, forwarder, third] = await start(t, 3);
    const [user, other] = [await connect(t, owner, forwarder), await connect(t, third, third)];
    await until("both have the namespace", async () => (await user.socket.nsp.adapter.serverCount()) === 2);
    await ENDS.closeInSlices(forwarder);
    await closed(user);
    other.client.disconnect();
    await closed(other);
    await assertRecovers(user, third);
  });

  test("a session outlasts a hang-up by its owner, as in rebalancing", async (t) => {
    const [owner, other] = await start(t, 2);
    const user = await connect(t, owner, owner);
    hangUp(user.socket.conn);
    await closed(user);
    await assertRecovers(user, other);
  });

  test("a forwarded client that closes its WebSocket leaves no standby", async (t) => {
    const [owner, forwarder] = await start(t, 2);
    const user = await connect(t, owner, forwarder);
    user.client.io.engine.close();
    await closed(user);
    assert.deepEqual([owner.node.receivers.size, forwarder.node.receivers.size], [1, 1]);
  });

  test("an owner without capacity for a standby warns", async (t) => {
    const [owner, forwarder] = await start(t, 2, { roomcast: { maxNamespaces: 4 } });
    const user = await connect(t, owner, forwarder, { name: "/team-full" });
    await ENDS.closeInSlices(forwarder);
    await closed(user);
    assert.equal(owner.node.receivers.size, 1);
    await until("the warning", () =>
      warnings.some((text) => /"\/team-full".* cannot open a standby/.test(text)),
    );
  });
});
