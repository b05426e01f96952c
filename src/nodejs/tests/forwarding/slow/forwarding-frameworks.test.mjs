// Session forwarding when a framework accepts WebSockets or reads requests itself.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect as connectHttp2, createServer as createHttp2Server } from "node:http2";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import { forwardsOf } from "../../../dist/forwarding/index.js";
import { closeInSlices } from "../../../dist/index.js";
import { CHAT, startChat } from "../../support/chat.mjs";
import { listen, startConnecting, startServer, until } from "../../cluster.mjs";
import { startFramework } from "../../fixtures/framework-server.mjs";
import { begin, poll } from "../../support/polling.mjs";

describe("a framework in front of engine.io", { timeout: 250_000 }, () => {
  let home, other;

  before(async () => {
    home = await startServer([], { pingInterval: 600_000, upgradeTimeout: 600_000, allowEIO3: true });
    other = await startFramework([home.node.address], { allowEIO3: true });
  });

  after(() => Promise.all([home.io.close(), other.close()]));

  /** A client that polls `owner`, and opens its WebSocket at `via`. */
  function open(t, owner, via, options = {}) {
    const transportOptions = { websocket: { port: new URL(via.url).port, ...options } };
    const client = startConnecting(owner.url, { transports: ["polling", "websocket"], transportOptions });
    t.after(() => client.disconnect());
    return client;
  }

  async function upgraded(t, owner = home, via = other, options = {}) {
    const client = open(t, owner, via, options);
    const socket = () => owner.io.sockets.sockets.get(client.id);
    await until("it has a WebSocket", () => socket()?.conn.transport.name === "websocket");
    return {
      client,
      socket: socket(),
      clientWs: client.io.engine.transport.ws,
      ownerWs: socket().conn.transport.socket,
    };
  }

  async function assertKeepsPolling(t, via = other) {
    const client = open(t, home, via);
    await Promise.all([once(client, "connect"), once(client.io.engine, "upgradeError")]);
    home.io.to(client.id).emit("said", 1);
    assert.deepEqual([await once(client, "said"), client.io.engine.transport.name], [[1], "polling"]);
  }

  const ended = ({ io } = other) =>
    until("nothing is forwarded", () => [...forwardsOf(io.engine)].length === 0);

  /** Resolves with the next upgrade request that reaches the owner, and the function that resumes it. */
  function nextUpgrade(t) {
    t.after(() => home.io.engine.middlewares.pop());
    return new Promise((resolve) =>
      home.io.engine.use((req, _res, resume) => (req.headers.upgrade ? resolve([req, resume]) : resume())),
    );
  }

  /** Returns a function that asserts exactly one warning about sticky sessions. */
  function watchWarnings(t) {
    const { mock } = t.mock.method(process, "emitWarning", () => {});
    return (pattern) => {
      const warnings = mock.calls
        .map((call) => String(call.arguments[0]))
        .filter((warning) => warning.includes("needs sticky sessions"));
      assert.equal(warnings.length, 1);
      assert.match(warnings[0], pattern);
    };
  }

  test("text and binary arrive between plain servers and frameworks, with and without compression", async (t) => {
    const compressing = await startFramework([home.node.address], { perMessageDeflate: true });
    t.after(compressing.close);
    await until("all are linked", () =>
      [other, compressing].every(({ node }) => node.members().length === 3),
    );
    for (const [owner, via] of [
      [home, other],
      [other, compressing],
      [compressing, other],
      [other, home],
      [other, other],
    ]) {
      const { client, socket } = await upgraded(t, owner, via);
      socket.on("echo", (value, ack) => ack(value));
      const values = [
        "é😀",
        Buffer.from([0, 255]),
        Buffer.alloc(0),
        "x".repeat(300_000),
        Buffer.alloc(300_000, 200),
      ];
      assert.deepEqual(await Promise.all(values.map((value) => client.emitWithAck("echo", value))), values);
      client.disconnect();
      await ended(via);
    }
  });

  test("the owner can be a Rust server", { skip: !CHAT && "CHAT is not set" }, async (t) => {
    const via = await startFramework([]);
    t.after(via.close);
    const chat = await startChat(t, { ROOMCAST_SEEDS: via.node.address });
    await until("the servers are linked", () => via.node.members().length === 2 && !via.node.whyNotReady());
    const client = open(t, chat, via);
    await Promise.all([once(client, "connect"), once(client.io.engine, "upgrade")]);
    client.on("echo", (value, ack) => ack(value));
    assert.deepEqual(await via.io.timeout(60_000).emitWithAck("echo", "é"), ["é"]);
    via.io.emit("bytes", Buffer.from([0, 255]));
    assert.deepEqual(await once(client, "bytes"), [Buffer.from([0, 255])]);
    client.disconnect();
    await ended(via);
  });

  test("the owner sees the URL, headers and address of the client", async (t) => {
    const arrived = once(other.http, "upgrade");
    const intercepted = nextUpgrade(t);
    const done = upgraded(t, home, other, {
      extraHeaders: { cookie: "a=1", "x-forwarded-for": "192.0.2.1" },
      protocols: ["chat"],
    });
    const [[sent], [seen, resume]] = await Promise.all([arrived, intercepted]);
    resume();
    await done;
    const origin = ({ url, headers, socket }) => [url, headers.host, socket.remoteAddress, socket.remotePort];
    assert.deepEqual(origin(seen), origin(sent));
    assert.deepEqual([seen.headers.cookie, seen.headers["x-forwarded-for"]], ["a=1", "192.0.2.1"]);
  });

  for (const [from, to] of [
    ["clientWs", "ownerWs"],
    ["ownerWs", "clientWs"],
  ]) {
    test(`a close follows the last message, and keeps its code: ${from} to ${to}`, async (t) => {
      // A client gets no close frame that the owner has not sent, because the Java client would not notice the end.
      const withoutFrame = to === "clientWs" ? 1006 : 1005;
      for (const [close, code] of [
        [(ws) => ws.close(4001), 4001],
        [(ws) => ws.close(), 1005],
        [(ws) => ws._socket.end(), withoutFrame],
      ]) {
        const ends = await upgraded(t);
        const got = listen(ends[to], "message");
        const last = `42["said","${"x".repeat(500_000)}"]`;
        ends[from].send(last);
        close(ends[from]);
        assert.equal((await once(ends[to], "close"))[0], code);
        assert.equal(got.at(-1)[0].length, last.length);
        await ended();
      }
    });

    test(`backpressure reaches the sender, and nothing is lost: ${from} to ${to}`, async (t) => {
      const ends = await upgraded(t);
      const got = [];
      [ends.client, ends.socket].forEach((end) => end.on("said", (number) => got.push(number)));
      ends[to].pause();
      const sent = [];
      let blockedChecks = 0;
      await until("the sender stays blocked", () => {
        if (ends[from].bufferedAmount > 0) {
          return ++blockedChecks > 30;
        }
        blockedChecks = 0;
        assert.ok(sent.length < 400, "the relay keeps reading");
        ends[from].send(`42["said",${sent.length},"${"x".repeat(500_000)}"]`);
        sent.push(sent.length);
      });
      ends[to].resume();
      await until("all has arrived", () => got.length === sent.length);
      assert.deepEqual(got, sent);
    });
  }

  test("a client that never reads again is disconnected after its session has ended", async (t) => {
    const { clientWs, ownerWs } = await upgraded(t);
    t.after(() => clientWs.terminate());
    const { _socket: connection } = other.accepted.at(-1);
    clientWs.pause();
    ownerWs.terminate();
    await until("the connection has an idle timeout", () => connection.timeout > 0);
    connection.setTimeout(1);
    await ended();
    assert.ok(connection.destroyed);
  });

  test("the owner's message limit applies, with a warning", async (t) => {
    const { mock } = t.mock.method(process, "emitWarning", () => {});
    const { client, socket } = await upgraded(t);
    client.emit("said", "x".repeat(1_100_000));
    const [[reason]] = await Promise.all([once(socket, "disconnect"), once(client, "disconnect")]);
    assert.equal(reason, "transport error");
    await ended();
    assert.ok(mock.calls.some((call) => String(call.arguments[0]).includes("maxHttpBufferSize")));
  });

  for (const [how, refuse] of [
    ["refuses", ([, resume]) => resume(new Error("refused"))],
    ["drops", ([req]) => req.socket.destroy()],
  ]) {
    test(`a client keeps polling if the owner ${how} its upgrade`, async (t) => {
      await Promise.all([nextUpgrade(t).then(refuse), assertKeepsPolling(t)]);
      await ended();
    });
  }

  test("a WebSocket that closes before the owner responds ends its request", async (t) => {
    const intercepted = nextUpgrade(t);
    open(t, home, other);
    const [{ socket }] = await intercepted;
    other.accepted.at(-1).terminate();
    await once(socket, "close");
    await ended();
  });

  for (const [name, close] of [
    ["closeInSlices", closeInSlices],
    ["io.close", (io) => io.close()],
  ]) {
    test(`${name} disconnects relayed clients, and keeps no new ones`, async (t) => {
      const closing = await startFramework([home.node.address]);
      t.after(closing.close);
      const { client, socket } = await upgraded(t, home, closing);
      const [[reason]] = await Promise.all([
        once(client, "disconnect"),
        once(socket, "disconnect"),
        close(closing.io),
      ]);
      assert.equal(reason, "transport close");
      await ended(closing);
      if (close === closeInSlices) {
        await once(open(t, home, closing).io, "close");
        await ended(closing);
      } else {
        // The server has left the cluster, so it cannot reach the owner.
        await assertKeepsPolling(t, closing);
      }
      await once(startConnecting(closing.url, { timeout: false }), "connect_error");
    });
  }

  test("long-polling over HTTP/2 is forwarded", async (t) => {
    const server = createHttp2Server((req, res) => other.io.engine.handleRequest(req, res));
    await once(server.listen(0, "127.0.0.1"), "listening");
    const session = connectHttp2(`http://127.0.0.1:${server.address().port}`);
    t.after(() => session.close(() => server.close()));
    const path = `/socket.io/?EIO=4&transport=polling&sid=${await begin(home.url)}`;
    assert.equal(await text(session.request({ ":path": path, ":method": "POST" }).end("40")), "ok");
    assert.match(await text(session.request({ ":path": path })), /^40/);
    await poll(home.url, new URLSearchParams(path).get("sid"), "1");
  });

  for (const [name, pattern, pass] of [
    [
      "WebSocket",
      /other than ws/,
      (req, ws) =>
        other.io.engine.onWebSocket(req, req.socket, { on: ws.on.bind(ws), close: ws.close.bind(ws) }),
    ],
    [
      "request",
      /do not come from/,
      ({ url, headers, socket }, ws) => other.io.engine.onWebSocket({ url, headers }, socket, ws),
    ],
  ]) {
    test(`an unknown kind of ${name} causes one warning`, async (t) => {
      const assertWarning = watchWarnings(t);
      t.mock.method(other, "pass", pass);
      await assertKeepsPolling(t);
      await assertKeepsPolling(t);
      assertWarning(pattern);
    });
  }

  test("a consumed body causes one warning, and ends the session", async (t) => {
    const assertWarning = watchWarnings(t);
    const { handleRequest } = other.io.engine;
    t.mock.method(other.io.engine, "handleRequest", (req, res) =>
      req.resume().on("end", () => handleRequest(req, res)),
    );
    for (const id of [await begin(home.url), await begin(home.url)]) {
      // Otherwise engine.io waits 30 s for a last poll.
      home.io.engine.clients[id].transport.discard();
      await poll(other.url, id, "40");
      assert.equal(home.io.engine.clients[id], undefined);
    }
    assertWarning(/body parser/);
  });

  test("a Socket.IO 2 session on another server causes one warning", async (t) => {
    const assertWarning = watchWarnings(t);
    const path = "/socket.io/?EIO=3&transport=polling&b64=1";
    const [, id] = /"sid":"(.+?)"/.exec(await (await fetch(home.url + path)).text());
    for (const method of ["GET", "POST"]) {
      assert.equal((await fetch(`${other.url}${path}&sid=${id}`, { method })).status, 400);
    }
    assertWarning(/Socket.IO 2/);
  });

  test("WebTransport causes one warning, and only together with long-polling", async (t) => {
    const assertWarning = watchWarnings(t);
    for (const first of ["polling", "websocket"]) {
      const { io } = await startServer([], { transports: [first, "webtransport"] });
      await io.close();
    }
    assertWarning(/WebTransport/);
  });
});
