// Session forwarding within one process: edge cases caused by clients, networks and applications.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createServer as createHttpsServer } from "node:https";
import { connect, createServer as createTcpServer } from "node:net";
import { Duplex } from "node:stream";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";
import { WebSocket } from "ws";
import { forwardsOf } from "../../dist/forwarding/index.js";
import { closeInSlices, createAdapter } from "../../dist/index.js";
import { balance } from "../support/balancer.mjs";
import { makeCertificate } from "../support/certificate.mjs";
import {
  SECRET,
  listen,
  startClient,
  startCluster,
  startConnecting,
  startServer,
  until,
} from "../cluster.mjs";
import { begin, poll, upgrade } from "../support/polling.mjs";

describe("two servers", { timeout: 250_000 }, () => {
  // Sessions never time out during the tests.
  const options = { pingInterval: 600_000, cors: { origin: "http://page.example" } };
  let home, other;

  before(async () => {
    [home, other] = await startCluster(2, options);
  });

  after(() => Promise.all([home, other].map(({ io }) => io.close())));

  /** Starts a further server. On a busy machine, `startServer` can return before the first link. */
  async function startPeer() {
    const server = await startServer([home.node.address]);
    await server.node.ready();
    return server;
  }

  /** Opens a long-polling session, connects it to the main namespace, and returns the session id. */
  async function start({ url }) {
    const id = await begin(url);
    assert.equal(await (await poll(url, id, "40")).text(), "ok");
    assert.match(await (await poll(url, id)).text(), /^40/);
    return id;
  }

  /** Intercepts the next request to the first server. Resolves with the request and a function that resumes it. */
  function next() {
    const { engine } = home.io;
    return new Promise((resolve) =>
      engine.use((req, res, resume) => {
        engine.middlewares.pop();
        resolve([req, resume]);
      }),
    );
  }

  const session = (id) => home.io.engine.clients[id];

  async function ended() {
    await until(
      "the session and its streams have ended",
      () => home.io.engine.clientsCount === 0 && [...forwardsOf(other.io.engine)].length === 0,
    );
  }

  test("a session ends when its client's connection breaks", async () => {
    const polling = await start(home);
    const client = connect(new URL(other.url).port, "127.0.0.1");
    client.write(`GET /socket.io/?EIO=4&transport=polling&sid=${polling} HTTP/1.1\r\nHost: a\r\n\r\n`);
    await until("the request is there", () => session(polling).transport.writable);
    client.destroy();
    await ended();

    const id = await start(home);
    const socket = await upgrade(other.url, id);
    await until("it has a WebSocket", () => session(id).transport.name === "websocket");
    socket.terminate();
    await ended();
  });

  test("a session ends when a proxy retries a request whose response was lost", async () => {
    const pollWithToken = async (url, id, text) =>
      (
        await fetch(
          `${url}/socket.io/?EIO=4&transport=polling&t=${text}${id ? `&sid=${encodeURIComponent(id)}` : ""}`,
        )
      ).text();
    const open = async (text) => {
      const id = JSON.parse((await pollWithToken(home.url, undefined, text)).slice(1)).sid;
      await poll(home.url, id, "40");
      return id;
    };
    const id = await open("t0");
    assert.match(await pollWithToken(other.url, id, "t1"), /^40/);
    // A poll only counts as a retry if it comes at least 5 ms after the original.
    await sleep(20);
    assert.match(await pollWithToken(home.url, id, "t1"), /Session ID unknown/);
    await ended();

    // Some clients send the same cache-busting token with every request, or the time in seconds.
    for (const [first, text] of [
      ["t", "t"],
      ["1700000000", "1700000001"],
    ]) {
      const same = await open(first);
      assert.match(await pollWithToken(other.url, same, text), /^40/);
      home.io.emit("said");
      await sleep(100);
      assert.match(await pollWithToken(home.url, same, text), /said/);
      await poll(home.url, same, "1");
      await ended();
    }
  });

  test("cookies and unusual URLs are forwarded unchanged", async (t) => {
    const seen = [];
    const decorate = (headers, { headers: { cookie } }) => {
      seen.push(cookie);
      headers["Set-Cookie"] = ["a=1; Path=/; HttpOnly", "b=2; Secure"];
    };
    home.io.engine.on("headers", decorate);
    t.after(() => home.io.engine.off("headers", decorate));
    const id = await start(home);
    seen.length = 0;
    for (const { url } of [home, other]) {
      const answer = await poll(url, id, "3", { cookie: "c=3; d=4" });
      assert.deepEqual(
        [answer.status, answer.headers.getSetCookie()],
        [200, ["a=1; Path=/; HttpOnly", "b=2; Secure"]],
      );
    }
    assert.deepEqual(seen, ["c=3; d=4", "c=3; d=4"]);
    const answer = await fetch(`${other.url}/socket.io/?page=a?b&EIO=4&transport=polling&sid=${id}`, {
      method: "POST",
      body: "1",
    });
    assert.deepEqual([answer.status, await answer.text()], [200, "ok"]);
    await ended();
  });

  test("all WebSocket data from a client arrives, even if sent before the response or just before the connection breaks", async () => {
    const id = await start(home);
    const intercepted = next();
    // Without `noDelay`, the kernel may still be buffering the last message when the connection breaks.
    const client = connect({ port: new URL(other.url).port, host: "127.0.0.1", noDelay: true });
    const say = (text) =>
      client.write(Buffer.from([0x81, 0x80 + text.length, 0, 0, 0, 0, ...Buffer.from(text)]));
    client.write(
      `GET /socket.io/?EIO=4&transport=websocket&sid=${id} HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n` +
        `Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: ${"A".repeat(22)}==\r\n\r\n`,
    );
    const [, resume] = await intercepted;
    say("2probe");
    resume();
    const texts = [];
    client.on("data", (text) => texts.push(text));
    await until("the probe is answered", () => texts.join("").includes("3probe"));
    const [socket] = await home.io.fetchSockets();
    const said = once(home.io.sockets.sockets.get(socket.id), "said");
    say("5");
    say('42["said","last"]');
    client.resetAndDestroy();
    assert.deepEqual(await said, ["last"]);
    await ended();
  });

  test("a client that disconnects before the response ends its request", async () => {
    const id = await start(home);
    const intercepted = next();
    const socket = new WebSocket(
      `${other.url.replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&sid=${id}`,
    );
    const [{ socket: forwarded }] = await intercepted;
    const closed = once(forwarded, "close");
    socket.on("error", () => {}).terminate();
    await closed;
    await poll(home.url, id, "1");
    await ended();
  });

  /** Writes raw, possibly incomplete request text to a server. */
  function send({ url }, text) {
    const client = connect(new URL(url).port, "127.0.0.1").on("error", () => {});
    client.write(text);
    return client;
  }

  const path = (id) => `/socket.io/?EIO=4&transport=polling&sid=${id}`;

  test("a message arrives even if its client does not wait for the response", async () => {
    const id = await start(home);
    const [{ id: name }] = await home.io.fetchSockets();
    const said = once(home.io.sockets.sockets.get(name), "said");
    send(other, `POST ${path(id)} HTTP/1.1\r\nHost: a\r\nContent-Length: 16\r\n\r\n42["said","bye"]`).end();
    assert.deepEqual(await said, ["bye"]);
    await poll(home.url, id, "1");
    await ended();
  });

  test("HTTP/1.0 requests and URLs with arbitrary characters are forwarded", async () => {
    const id = await start(home);
    const client = send(other, `POST ${path(id)}&page=<"a"># HTTP/1.0\r\nContent-Length: 1\r\n\r\n3`);
    const [answer] = await once(client, "data");
    assert.match(String(answer), /^HTTP\/1.1 200/);
    await poll(home.url, id, "1");
    await ended();
  });

  test("a session ends when a message to it is truncated", async () => {
    for (const server of [home, other]) {
      const id = await start(home);
      const client = send(server, `POST ${path(id)} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n4`);
      await until(
        "the request is there",
        () => session(id).transport.dataReq || [...forwardsOf(server.io.engine)].length === 1,
      );
      client.destroy();
      await ended();
    }
  });

  test("a closing server does not wait for the rest of a request", async () => {
    const closing = await startPeer();
    const id = await start(home);
    const client = send(closing, `POST ${path(id)} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n4`);
    await until("the request is there", () => [...forwardsOf(closing.io.engine)].length === 1);
    await closing.io.close();
    client.destroy();
    await poll(home.url, id, "1");
    await ended();
  });

  test("an oversized request gets the standard response, and its session ends with the standard reason", async (t) => {
    const { opts } = other.io.engine;
    const { maxHttpBufferSize } = opts;
    t.after(() => (opts.maxHttpBufferSize = maxHttpBufferSize));
    const send = async ({ url }, body) => {
      const connected = once(home.io, "connection");
      const id = await start(home);
      const [socket] = await connected;
      const gone = once(socket, "disconnect");
      const { status, headers } = await poll(url, id, body);
      await ended();
      const [reason, details] = await gone;
      return [reason, details?.message, status, headers.get("access-control-allow-origin")];
    };
    for (const server of [home, other]) {
      const seen = await send(server, "4".repeat(maxHttpBufferSize * 3));
      assert.deepEqual(seen, ["transport error", "payload too large", 413, options.cors.origin]);
    }
    opts.maxHttpBufferSize = 10;
    assert.deepEqual((await send(other, "42[1,2,3,4,5,6]"))[0], "parse error");
  });

  test("a request body that times out gets the standard response", async () => {
    const { opts } = other.io.engine;
    const { httpRequestBodyTimeout } = opts;
    opts.httpRequestBodyTimeout = 50;
    const client = send(
      other,
      `POST ${path(await start(home))} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n4`,
    );
    assert.match(String(await once(client, "data")), /^HTTP\/1.1 408/);
    await ended();
    opts.httpRequestBodyTimeout = httpRequestBodyTimeout;
  });

  test("a long response is forwarded when the application replaces `res.write`", async () => {
    const id = await start(home);
    other.io.httpServer.prependOnceListener("request", (req, res) => {
      const { write } = res;
      res.write = (data) => void write.call(res, data);
    });
    home.io.emit("said", "x".repeat(3_000_000));
    assert.equal((await (await poll(other.url, id)).text()).length, 3_000_013);
    await poll(home.url, id, "1");
    await ended();
  });

  test("forwarding works when the HTTP server is given streams that are not OS sockets", async (t) => {
    const proxy = createTcpServer((tcp) =>
      other.io.httpServer.emit("connection", Duplex.from({ readable: tcp, writable: tcp })),
    );
    t.after(() => proxy.close());
    await once(proxy.listen(0, "127.0.0.1"), "listening");
    const id = await start(home);
    const socket = await upgrade(`http://127.0.0.1:${proxy.address().port}`, id);
    await until("it has a WebSocket", () => session(id).transport.name === "websocket");
    session(id).close();
    await once(socket, "close");
    await ended();
  });

  test("an HTTPS server owns sessions and forwards requests", async () => {
    const https = createHttpsServer(makeCertificate());
    const io = new Server(https, {
      adapter: createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [home.node.address] }),
      ...options,
    });
    await once(https.listen(0, "127.0.0.1"), "listening");
    await io.of("/").adapter.node.ready();
    const secure = [];
    [io, home.io].forEach((io) => io.on("connection", ({ handshake }) => secure.push(handshake.secure)));
    const urls = [`https://127.0.0.1:${https.address().port}`, home.url];
    for (const all of [urls, urls.toReversed()]) {
      const client = startConnecting(await balance(all), { transports: ["polling", "websocket"] });
      await once(client, "connect");
      await until("it has a WebSocket", () => client.io.engine.transport.name === "websocket");
      client.disconnect();
    }
    assert.deepEqual(secure, [true, false]);
    await ended();

    // Messages that a client sends right before closing its connection are delivered.
    const id = await start(home);
    const address = `${urls[0].replace("http", "ws")}/socket.io/?EIO=4&transport=websocket&sid=${id}`;
    const client = new WebSocket(address, { rejectUnauthorized: false });
    await once(client, "open");
    client.send("2probe");
    await once(client, "message");
    const [{ id: name }] = await home.io.fetchSockets();
    const said = listen(home.io.sockets.sockets.get(name), "said");
    client.send("5");
    const numbers = [...Array(10).keys()];
    numbers.forEach((number) => client.send(`42["said",${number}]`));
    client._socket.end();
    await ended();
    assert.deepEqual(said.flat(), numbers);
    await io.close();
  });

  test("an application can replace the adapter and wrap the id generator", async () => {
    const http = createServer();
    const io = new Server(http, { adapter: createAdapter({ listen: "127.0.0.1:0", secret: SECRET }) });
    const first = io.of("/").adapter.node;
    io.adapter(createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [home.node.address] }));
    const { generateId } = io.engine;
    io.engine.generateId = (req) => "eu-" + generateId(req);
    await once(http.listen(0, "127.0.0.1"), "listening");
    await io.of("/").adapter.node.ready();
    const client = startConnecting(await balance([`http://127.0.0.1:${http.address().port}`, home.url]), {
      transports: ["polling"],
    });
    await once(client, "connect");
    const [[id, { id: same }]] = Object.entries(io.engine.clients);
    assert.match(id, /^eu-[\w-]{20}$/);
    assert.deepEqual([same, client.io.engine.id.slice(0, -16)], [id, id]);
    client.disconnect();
    await Promise.all([io.close(), first.drain()]);
  });

  test("a WebSocket stays open next to another engine.io server, for the lifetime of its socket", async () => {
    const shared = await startPeer();
    const admin = new Server(shared.io.httpServer, { path: "/admin", destroyUpgradeTimeout: 1 });
    const sockets = [];
    shared.io.httpServer.on("connection", (socket) => sockets.push(socket));
    const id = await start(home);
    const first = await upgrade(shared.url, id);
    // After that timeout, mostly before the owner has responded, engine.io closes upgrade sockets that nothing has been written to.
    await sleep(10);
    const [{ id: name }] = await home.io.fetchSockets();
    const said = once(home.io.sockets.sockets.get(name), "said");
    first.send('42["said",1]');
    assert.deepEqual(await said, [1]);
    // Applications close their sockets in these ways during shutdown.
    for (const end of ["end", "destroy"]) {
      const id = await start(home);
      const client = await upgrade(shared.url, id);
      await until("it has a WebSocket", () => session(id).transport.name === "websocket");
      const closed = once(client, "close");
      sockets.forEach((socket) => socket[end]());
      await closed;
    }
    await ended();
    admin.engine.close();
    await shared.io.close();
  });

  test("closeInSlices also disconnects forwarded clients", async () => {
    const closing = await startPeer();
    const sockets = [];
    for (let number = 0; number < 3; number++) {
      sockets.push(await upgrade(closing.url, await start(home)));
    }
    const closed = sockets.map((socket) => once(socket, "close"));
    await closeInSlices(closing.io, { clientsPerSlice: 1, intervalMs: 1 });
    await Promise.all(closed);
    await ended();
    await closing.io.close();
  });

  test("a closing HTTP server moves long-polling clients to other servers", async () => {
    for (const isUpgrading of [false, true]) {
      const closing = await startPeer();
      const id = await start(home);
      if (isUpgrading) {
        // With a recent upgrade, the server keeps serving requests for one more second.
        await upgrade(closing.url, await start(home));
      }
      const waiting = poll(closing.url, id);
      await until("the request is there", () => session(id).transport.writable);
      const closed = once(closing.io.httpServer.close(), "close");
      home.io.emit("said");
      assert.equal((await waiting).headers.get("connection"), "close");
      await closed;
      await poll(home.url, id, "1");
      await ended();
      await closing.io.close();
    }
  });

  test("the close callback of an HTTP server fires when its clients have their sessions on other servers", async () => {
    const closing = await startServer([home.node.address], { connectionStateRecovery: {} });
    await startClient(closing);
    const closed = new Promise((resolve) =>
      closing.io.httpServer.close(() => resolve(closing.node.members())),
    );
    const over = closing.io.close();
    assert.deepEqual(await closed, [], "it has left");
    await over;
  });

  test("an idle pooled connection does not keep the process alive", async () => {
    const active = () => home.node.anyServer.pipes.active.size;
    const before = active();
    const id = await start(home);
    // The connections of the first two requests are not pooled.
    assert.equal(await (await poll(other.url, id, "3")).text(), "ok");
    assert.equal(await (await poll(other.url, id, "3")).text(), "ok");
    const opened = once(home.node.anyServer.server, "connection");
    assert.equal(await (await poll(other.url, id, "3")).text(), "ok");
    const [connection] = await opened;
    await until("nothing waits for it", () => {
      assert.ok(!connection.destroyed, "it is kept");
      return active() <= before;
    });
    await poll(home.url, id, "1");
    await ended();
  });

  test("a client with a newly opened WebSocket is notified of the server's shutdown", async () => {
    // Some frameworks close the HTTP server first.
    for (const close of [closeInSlices, (io) => io.close(), (io) => once(io.httpServer.close(), "close")]) {
      const closing = await startPeer();
      const transportOptions = { websocket: { port: new URL(closing.url).port } };
      const client = startConnecting(home.url, { transports: ["polling", "websocket"], transportOptions });
      // Either event can come first.
      await Promise.all([once(client, "connect"), once(client.io.engine, "upgrading")]);
      // If the WebSocket closes now, the client does not resume long-polling, and would only notice at the ping timeout.
      const gone = once(client, "disconnect");
      await close(closing.io);
      await gone;
      await closing.io.close();
    }
  });
});
