// Session forwarding without socket descriptors, as on Windows. `forwarding-pipes-all.test.mjs` repeats the other forwarding tests that way.

import "../fixtures/without-descriptors.mjs";
import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { Socket } from "node:net";
import { after, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { PipeSocket } from "../../dist/forwarding/pipes.js";
import { ADDRESS, balance } from "../support/balancer.mjs";
import { listen, metrics, startCluster, startConnecting, until } from "../cluster.mjs";
import { begin, poll } from "../support/polling.mjs";

const PROGRAM = fileURLToPath(new URL("any-server-server.mjs", import.meta.url));

async function forkServer(t, seeds) {
  const child = fork(PROGRAM, [JSON.stringify({ roomcast: { seeds } })]);
  t.after(() => child.kill("SIGKILL"));
  const [server] = await once(child, "message");
  return { child, ...server };
}

test(
  "default clients work behind a round-robin balancer, and the servers exit after closing",
  { timeout: 200_000 },
  async (t) => {
    const first = await forkServer(t, []);
    const servers = [first, await forkServer(t, [first.address])];
    for (const { status } of servers) {
      await until("it is linked", async () => (await metrics(status)).includes('state="up"} 1'));
    }
    const url = await balance(servers.map(({ url }) => url));
    const clients = Array.from({ length: 12 }, (_, index) =>
      startConnecting(url, { transports: index ? ["polling", "websocket"] : ["polling"] }),
    );
    t.after(() => clients.forEach((client) => client.disconnect()));
    await until("all are connected", () => clients.every(({ connected }) => connected));
    await until("they have upgraded", () =>
      clients.slice(1).every(({ io }) => io.engine.transport.name === "websocket"),
    );

    const got = clients.map((client) => listen(client, "said"));
    clients.forEach((client, index) => client.emit("say", index));
    await until("each has the messages of all others", () => got.every(({ length }) => length === 11));
    got.forEach((messages, index) =>
      assert.deepEqual(
        new Set(messages.flat()),
        new Set([...clients.keys()].filter((other) => other !== index)),
      ),
    );
    const large = Buffer.alloc(300_000, "seven b");
    for (const client of clients.slice(0, 3)) {
      assert.ok(large.equals(await client.emitWithAck("echo", large)));
    }
    for (const { child, status } of servers) {
      child.send("ask");
      assert.deepEqual((await once(child, "message"))[0].seen, [`${ADDRESS} false`]);
      assert.match(await metrics(status), /^roomcast_detours_failed_total 0$/m);
    }
    for (const { child } of servers) {
      child.send("close");
      assert.deepEqual(await once(child, "exit"), [0, null]);
    }
  },
);

describe("two servers", { timeout: 200_000 }, () => {
  let home, other;

  before(async () => {
    [home, other] = await startCluster(2, { pingInterval: 600_000, upgradeTimeout: 600_000 });
  });

  after(() => Promise.all([home, other].map(({ io }) => io.close())));

  /** A client whose session is on `home`, and whose WebSocket `other` forwards. */
  async function upgraded(t) {
    const transportOptions = { websocket: { port: new URL(other.url).port } };
    const client = startConnecting(home.url, { transports: ["polling", "websocket"], transportOptions });
    t.after(() => client.disconnect());
    const socket = () => home.io.sockets.sockets.get(client.id);
    await until("it has a WebSocket", () => socket()?.conn.transport.name === "websocket");
    const ownerWs = socket().conn.transport.socket;
    assert.ok(ownerWs._socket instanceof PipeSocket);
    assert.equal(other.node.anyServer.pipes.isIdle, false);
    return { client, socket: socket(), clientWs: client.io.engine.transport.ws, ownerWs };
  }

  const ended = () =>
    until("all pipes have closed", () => [home, other].every(({ node }) => node.anyServer.isIdle));

  for (const [from, to] of [
    ["clientWs", "ownerWs"],
    ["ownerWs", "clientWs"],
  ]) {
    test(`backpressure reaches the sender, and nothing is lost: ${from} to ${to}`, async (t) => {
      const ends = await upgraded(t);
      const text = "abcdefg".repeat(70_000);
      const got = [];
      [ends.client, ends.socket].forEach((end) =>
        end.on("said", (number, data) => got.push(data === text && number)),
      );
      ends[to].pause();
      const sent = [];
      let blockedChecks = 0;
      await until("the sender stays blocked", () => {
        if (ends[from].bufferedAmount > 0) {
          return ++blockedChecks > 30;
        }
        blockedChecks = 0;
        assert.ok(sent.length < 400, "a pipe keeps reading");
        ends[from].send(`42["said",${sent.length},"${text}"]`);
        sent.push(sent.length);
      });
      ends[to].resume();
      await until("all has arrived", () => got.length === sent.length);
      assert.deepEqual(got, sent);
    });

    test(`a half-close follows the last message: ${from} to ${to}`, async (t) => {
      const ends = await upgraded(t);
      const got = listen(ends[to], "message");
      const last = `42["said","${"x".repeat(500_000)}"]`;
      ends[from].send(last);
      ends[from]._socket.end();
      await once(ends[to], "close");
      assert.equal(got.at(-1)[0].length, last.length);
      await ended();
    });

    test(`an abort during a write closes the other side: ${from} to ${to}`, async (t) => {
      const ends = await upgraded(t);
      ends[from].send(`42["said","${"x".repeat(500_000)}"]`);
      ends[from].terminate();
      assert.equal((await once(ends[to], "close"))[0], 1006);
      await ended();
    });
  }

  test("a forwarded connection is a net.Socket, with byte counts and a timeout", async (t) => {
    const { client, socket, ownerWs } = await upgraded(t);
    const connection = ownerWs._socket;
    const { bytesRead, bytesWritten } = connection;
    socket.on("echo", (text, ack) => ack(text));
    await client.emitWithAck("echo", "x".repeat(1000));
    assert.ok(connection instanceof Socket);
    assert.deepEqual([connection.readyState, connection.pending], ["open", false]);
    assert.ok(connection.bytesRead > bytesRead + 1000 && connection.bytesWritten > bytesWritten + 1000);
    await once(connection.setTimeout(1), "timeout");
    assert.deepEqual(await once(connection.destroy(), "close"), [false]);
  });

  test("a wrapper of a forwarded connection's write sees broadcasts", async (t) => {
    const [{ client, ownerWs }] = await Promise.all([1, 2, 3, 4].map(() => upgraded(t)));
    const write = t.mock.method(ownerWs._socket, "write");
    home.io.emit("news");
    await once(client, "news");
    assert.match(write.mock.calls.map((call) => call.arguments[0]).join(), /news/);
  });

  test("a forwarded client does not wait for its owner's backlog of messages from other servers", async (t) => {
    const { client, socket } = await upgraded(t);
    const [events, large] = [3000, "x".repeat(600_000)];
    let handled = 0;
    let isSlow = true;
    home.io.on("work", () => {
      handled += 1;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, isSlow ? 20 : 0);
    });
    socket.on("echo", (text, ack) => ack(text));
    Array.from({ length: events }, () => other.io.serverSideEmit("work"));
    await until("the backlog has begun", () => handled > 10);
    assert.equal(await client.emitWithAck("echo", large), large);
    isSlow = false;
    assert.ok(handled < events);
    await until("the backlog has ended", () => handled === events);
  });

  test("a connection keeps the process alive only during a request", async () => {
    // The clients of earlier tests may still be closing.
    await ended();
    const { pipes, server } = home.node.anyServer;
    const id = await begin(home.url);
    const opened = once(server, "connection");
    const response = poll(other.url, id);
    const [connection] = await opened;
    await until("the request is there", () => home.io.engine.clients[id].transport.writable);
    const timer = pipes.keepAlive;
    assert.equal(timer.hasRef(), true);

    const closed = once(connection, "close");
    const finished = once(home.io.engine.clients[id].transport.res, "close");
    home.io.engine.clients[id].send("news");
    await finished;
    assert.deepEqual([pipes.keepAlive, timer._destroyed, connection.destroyed], [undefined, true, false]);
    assert.equal(await (await response).text(), "4news");
    connection.destroy();
    await closed;
    await poll(home.url, id, "1");
  });
});
