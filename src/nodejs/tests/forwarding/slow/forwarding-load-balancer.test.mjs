// Session forwarding between server processes, for clients behind a load balancer without sticky sessions.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { connect } from "node:http2";
import { connect as connectTcp } from "node:net";
import { after, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { Server } from "socket.io";
import { platform } from "../../../dist/forwarding/pipes.js";
import { Node, createAdapter } from "../../../dist/index.js";
import { ADDRESS, balance } from "../../support/balancer.mjs";
import { makeCertificate } from "../../support/certificate.mjs";
import { SECRET, listen, metrics, startConnecting, startServer as startHere, until } from "../../cluster.mjs";
import { begin, poll } from "../../support/polling.mjs";

const program = fileURLToPath(new URL("../any-server-server.mjs", import.meta.url));
const TRANSPORTS = [["polling"], ["polling", "websocket"], ["websocket"]];
const clients = [];
const children = [];

after(() => {
  clients.forEach((client) => client.disconnect());
  children.forEach((child) => child.kill("SIGKILL"));
});

async function startServer(options) {
  const child = fork(program, [JSON.stringify(options)], { stdio: ["ignore", "inherit", "pipe", "ipc"] });
  children.push(child);
  const log = [];
  child.stderr.on("data", (text) => process.stderr.write(text) && log.push(text));
  return { child, log, ...(await once(child, "message"))[0] };
}

/** Starts linked servers, each with its own options. */
async function startServers([first, ...others]) {
  const seed = await startServer(first);
  const started = others.map((options) => startServer({ ...options, roomcast: { seeds: [seed.address] } }));
  const servers = [seed, ...(await Promise.all(started))];
  for (const { status } of servers) {
    await until(
      "it is linked",
      async () => (await metrics(status)).split('state="up"} 1').length === servers.length,
    );
  }
  return servers;
}

async function counter({ status }, name) {
  return Number(new RegExp(`^roomcast_${name}_total (\\d+)`, "m").exec(await metrics(status))[1]);
}

async function stateOf({ child }) {
  child.send("ask");
  return (await once(child, "message"))[0];
}

/** Starts clients and waits for their upgrades. A client whose WebSocket breaks mid-upgrade receives nothing until its ping times out. */
async function startClients(url, count, options = {}) {
  const started = Array.from({ length: count }, (_, index) =>
    startConnecting(url, { transports: TRANSPORTS[index % 3], ...options }),
  );
  clients.push(...started);
  const connected = (client) =>
    new Promise((resolve, reject) => {
      client.once("connect", resolve);
      client.once("connect_error", (error) => client.io.reconnection() || reject(error));
    });
  await Promise.all(started.map(connected));
  const isUpgraded = ({ io: { engine } }, index) =>
    engine.transport.name === TRANSPORTS[index % 3].at(-1) && !engine.upgrading;
  await until("they use the best transport", () => started.every(isUpgraded));
  return started;
}

describe("servers with HTTP, HTTPS and Express", { timeout: 250_000 }, () => {
  const options = { cors: { origin: "http://page.example", credentials: true }, cookie: true };
  let servers, urls, url;

  before(async () => {
    const kinds = [{ kind: "http" }, { kind: "https", tls: makeCertificate() }, { kind: "express" }];
    servers = await startServers(kinds.map((kind) => ({ ...options, ...kind })));
    urls = servers.map(({ url }) => url);
    url = await balance(urls);
  });

  test("clients connect and exchange messages over each transport", async () => {
    const started = await startClients(url, 12);
    const got = started.map((client) => listen(client, "said"));
    started.forEach((client, index) => client.emit("say", index));
    await until("each has the messages of all others", () => got.every(({ length }) => length === 11));
    for (const [index, messages] of got.entries()) {
      assert.deepEqual(
        messages.flat().toSorted((a, b) => a - b),
        [...started.keys()].filter((other) => other !== index),
      );
    }
    const much = Buffer.alloc(3_000_000, "much ");
    for (const client of started.slice(0, 3)) {
      assert.ok(much.equals(await client.emitWithAck("echo", much)));
    }
    assert.ok(started.every(({ connected }) => connected));
    for (const server of servers) {
      // Forwarded requests also show the original address and protocol.
      assert.deepEqual((await stateOf(server)).seen, [`${ADDRESS} ${server.url.startsWith("https")}`]);
      assert.ok((await counter(server, "detours")) > 0);
      assert.equal(await counter(server, "detours_failed"), 0);
    }
    started.forEach((client) => client.disconnect());
    for (const server of servers) {
      await until("its sessions have ended", async () => (await stateOf(server)).sessions === 0);
    }
  });

  test("nothing is forwarded for clients that start with a WebSocket or cannot use long-polling", async () => {
    const detours = () => Promise.all(servers.map((server) => counter(server, "detours")));
    const connects = async (url, transport, options = { tryAllTransports: true }) => {
      const client = startConnecting(url, {
        transports: ["websocket", "polling"],
        reconnection: true,
        ...options,
      });
      clients.push(client);
      if (!options.tryAllTransports) {
        client.on("connect_error", () => (client.io.opts.transports = ["polling", "websocket"]));
      }
      await once(client, "connect");
      assert.equal(client.io.engine.transport.name, transport);
      assert.equal(await client.emitWithAck("echo", "hello"), "hello");
      client.disconnect();
    };
    const before = await detours();
    for (const _ of servers) {
      await connects(url, "websocket");
    }
    assert.deepEqual(await detours(), before);
    const without = await balance(urls, false);
    await Promise.all([connects(without, "polling"), connects(without, "polling", { timeout: 2000 })]);
  });

  test("a forwarded response has the same headers as a direct one", async () => {
    const [home, , other] = servers;
    const id = await begin(home.url);
    assert.equal(await (await poll(home.url, id, "40")).text(), "ok");
    assert.match(await (await poll(home.url, id)).text(), /^40/);
    const answers = [];
    for (const { url } of [home, other]) {
      const text = `["${"long ".repeat(1000)}"]`;
      assert.equal(await (await poll(url, id, `420["echo",${text.slice(1)}`)).text(), "ok");
      const answer = await poll(url, id);
      assert.equal(await answer.text(), `430${text}`);
      answers.push([...answer.headers].filter(([name]) => name !== "date"));
    }
    assert.deepEqual(answers[1], answers[0]);
    assert.equal(await (await poll(home.url, id, "1")).text(), "ok");
    const headers = new Map(answers[1]);
    assert.deepEqual(
      [headers.get("content-encoding"), headers.get("access-control-allow-origin")],
      ["gzip", options.cors.origin],
    );
  });

  test("an HTTP/2 request is forwarded", async () => {
    const [home, { url }] = servers;
    const id = await begin(home.url);
    const http2 = connect(url, { rejectUnauthorized: false });
    const send = async (method, body) => {
      const stream = http2.request({
        ":path": `/socket.io/?EIO=4&transport=polling&sid=${id}`,
        ":method": method,
      });
      const answered = once(stream, "response");
      stream.end(body);
      const [headers] = await answered;
      return [headers[":status"], (await stream.toArray()).join("")];
    };
    assert.deepEqual(await send("POST", "40"), [200, "ok"]);
    assert.match((await send("GET")).join(), /^200,40/);
    assert.deepEqual(await send("POST", "1"), [200, "ok"]);
    http2.close();
  });

  test("a request that cannot be forwarded is rejected", async () => {
    const [home, , { url }] = servers;
    const id = await begin(home.url);
    const client = connectTcp(new URL(url).port, "127.0.0.1");
    client.write(
      `GET /socket.io/?EIO=4&transport=polling&sid=${id} HTTP/1.1\r\nHost: a\r\nX: \x01\r\nConnection: close\r\n\r\n`,
    );
    assert.match((await client.toArray()).join(""), /^HTTP\/1.1 431 /);
    assert.equal(await (await poll(home.url, id, "1")).text(), "ok");
  });

  test("a server that does not accept forwarded requests is counted and logged", async () => {
    const [{ url, address, log, status }] = servers;
    const node = new Node({ listen: "127.0.0.1:0", secret: SECRET, seeds: [address] });
    const id = `${"A".repeat(20)}${node.anyServer.nameSession("A".repeat(20))}`;
    for (const failed of [1, 2]) {
      assert.equal((await poll(url, id)).status, 400);
      await until("it is counted", async () => (await counter({ status }, "detours_failed")) === failed);
    }
    assert.equal(log.join("").split("refuses requests of its clients").length, 2);
    await node.drain();
  });

  test("a request is retried when its pooled connection has closed", async (t) => {
    const [home] = servers;
    const { io, url } = await startHere([home.address]);
    t.after(() => io.close());
    const id = await begin(home.url);
    assert.equal(await (await poll(url, id, "40")).text(), "ok");
    io.httpServer.prependOnceListener("request", () => {
      home.child.send("cut");
      // Blocks the event loop, so that this process does not notice the closed connection yet.
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300);
    });
    assert.match(await (await poll(url, id)).text(), /^40/);
    assert.equal(await (await poll(url, id, "1")).text(), "ok");
  });
});

test(
  "a stalled server does not block the others, and its clients reconnect",
  { timeout: 250_000 },
  async (t) => {
    // On the other servers, the short timeout would disconnect clients whenever the machine is busy.
    const options = { pingInterval: 500 };
    const [home, other, frozen] = await startServers([options, options, { ...options, pingTimeout: 4000 }]);
    const closing = await startHere([home.address]);
    t.after(() => closing.io.close());
    await until("all are linked", () => closing.node.members().length === 4 && !closing.node.whyNotReady());
    const urls = [frozen.url];
    const url = await balance(urls);
    const moving = await startClients(url, 6, {
      reconnection: true,
      reconnectionDelay: 20,
      reconnectionDelayMax: 100,
    });
    // From here on, their requests are forwarded by other servers.
    urls.splice(0, 1, home.url, other.url);
    const staying = await startClients(url, 6);
    const ids = moving.map(({ id }) => id);
    await Promise.all(moving.map((client) => client.emitWithAck("echo", 1)));

    frozen.child.kill("SIGSTOP");
    // `close` waits for the frozen server to receive this broadcast.
    closing.io.emit("news");
    const closed = closing.io.close();
    await until("its clients are back", async () => {
      assert.deepEqual(
        await Promise.all(staying.map((client, index) => client.emitWithAck("echo", index))),
        [0, 1, 2, 3, 4, 5],
      );
      return moving.every((client, index) => client.connected && client.id !== ids[index]);
    });
    assert.ok(staying.every(({ connected }) => connected));
    await closed;
  },
);

test("requests that wait for a blocked owner hold no others back", { timeout: 250_000 }, async (t) => {
  const [home, other, blocked] = await startServers([{}, {}, {}]);
  t.after(() => blocked.child.kill("SIGKILL"));
  const urls = [blocked.url];
  const url = await balance(urls);
  const waiting = await startClients(url, 1);
  urls.splice(0, 1, home.url, other.url);
  // Its engine keeps running, so no timeout ends a wait for it.
  blocked.child.send("block");
  await once(blocked.child, "message");
  const address = `/socket.io/?EIO=4&transport=polling&sid=${waiting[0].io.engine.id}`;
  let ended = 0;
  for (let index = 0; index < 20; index++) {
    const body = "6".repeat(500_000);
    const end = () => ended++;
    fetch(new URL(address, urls[index % 2]), { method: "POST", body }).then(end, end);
  }
  for (const server of [home, other]) {
    await until("it has forwarded them", async () => (await counter(server, "detours")) >= 10);
  }
  const staying = await startClients(url, 6);
  const got = staying.map((client) => listen(client, "said"));
  staying.forEach((client, index) => client.emit("say", index));
  await until("each has the messages of all others", () => got.every(({ length }) => length === 5));
  assert.equal(ended, 0);
});

test(
  "a server with a blocked event loop keeps forwarding WebSocket traffic",
  { timeout: 250_000 },
  async () => {
    const [home, other] = await startServers([{}, {}]);
    const transportOptions = { websocket: { port: new URL(other.url).port } };
    const [, client] = await startClients(home.url, 2, { transportOptions });
    // Without descriptors, the engine cannot take over the client's connection.
    if (platform.hasDescriptors) {
      other.child.send("block");
      assert.deepEqual(await once(other.child, "message"), ["blocks", undefined]);
    }
    for (const data of ["a", "b".repeat(1_000_000)]) {
      assert.equal(await client.emitWithAck("echo", data), data);
    }
    home.child.kill("SIGKILL");
    assert.equal((await once(client, "disconnect"))[0], "transport close");
  },
);

test(
  "forwarding supports several Socket.IO servers per process, HTTP servers attached later, and custom ids",
  { timeout: 250_000 },
  async (t) => {
    const adapter = createAdapter({ listen: "127.0.0.1:0", secret: SECRET });
    const servers = ["one", "two"].map((name) => {
      const [io, http] = [new Server({ adapter }), createServer()];
      io.attach(http.listen(0, "127.0.0.1"));
      let last = 0;
      io.engine.generateId = ({ url }) => `${name} ${url.includes("transport") && ++last}`;
      return { io, http };
    });
    t.after(() => Promise.all(servers.map(({ io }) => io.close())));
    await Promise.all(servers.map(({ http }) => http.listening || once(http, "listening")));
    const url = await balance(servers.map(({ http }) => `http://127.0.0.1:${http.address().port}`));
    const started = await startClients(url, 6);
    const sessions = servers.flatMap(({ io }) => Object.keys(io.engine.clients));
    const ids = started.map(({ io }) => io.engine.id);
    assert.ok(
      ids.every((id) => /^(one|two) \d+[\w-]{16}$/.test(id)),
      `${ids}`,
    );
    assert.deepEqual(ids.map((id) => id.slice(0, -16)).toSorted(), sessions.toSorted());
    started.forEach((client) => client.disconnect());
  },
);

test("@socket.io/sticky finds the worker of a session", { timeout: 250_000 }, async () => {
  const primary = fork(fileURLToPath(new URL("../sticky-server.mjs", import.meta.url)));
  children.push(primary);
  const [url] = await once(primary, "message");
  // A client's second request may arrive before the primary process knows the session, and the client then reconnects. If that request
  // is the WebSocket upgrade, the client would stay on long-polling instead, so the test forces the reconnect.
  const starting = startClients(url, 6, { reconnection: true, reconnectionDelay: 20 });
  for (const { io } of clients.slice(-6)) {
    io.on("open", () => io.engine.once("upgradeError", () => io.engine.close()));
  }
  const started = await starting;
  const ids = started.map(({ id }) => id);
  for (let number = 0; number < 10; number++) {
    const workers = await Promise.all(started.map((client) => client.timeout(20_000).emitWithAck("worker")));
    assert.deepEqual(new Set(workers), new Set([1, 2]));
  }
  assert.deepEqual(
    started.map(({ id }) => id),
    ids,
  );
  started.forEach((client) => client.disconnect());
});

test("a server on uWebSockets.js reports that it needs sticky sessions", { timeout: 250_000 }, async (t) => {
  const warnings = [];
  t.mock.method(process, "emitWarning", (text) => warnings.push(text));
  // A stub with only the methods that Socket.IO calls.
  const app = { any: () => app, get: () => app, ws: () => app };
  for (const [anyServer, transports] of [[true], [false], [true, ["websocket"]]]) {
    const io = new Server({
      ...(transports && { transports }),
      adapter: createAdapter({ listen: "127.0.0.1:0", anyServer }),
    });
    io.of("/other");
    io.attachApp(app);
    await io.close();
  }
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /sticky sessions.* anyServer: false/);
});
