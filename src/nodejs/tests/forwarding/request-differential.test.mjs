// Compares all that engine.io's middleware can read of a request: direct, passed and forwarded.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { WebSocketServer } from "ws";
import { makeCertificate } from "../support/certificate.mjs";
import { until } from "../cluster.mjs";
import { startSharing } from "./shared-port.mjs";

const CAN_PASS = process.platform === "linux";
const CERTIFICATE = makeCertificate();
const HEADERS = {
  Host: "chat.example",
  Cookie: "login=ann",
  Authorization: "Basic YTpi",
  "X-Forwarded-For": "203.0.113.7, 10.0.0.1",
  "X-Forwarded-Proto": "https",
  "X-Twice": ["one", "two"],
};
const UPGRADE = {
  Connection: "Upgrade",
  Upgrade: "websocket",
  "Sec-WebSocket-Version": 13,
  "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
};

class Account {
  name = "ann";
}

/** What a framework with `trust proxy` gives its requests. */
const FRAMEWORK = Object.create(http.IncomingMessage.prototype, {
  ip: {
    get() {
      return this.headers["x-forwarded-for"].split(",")[0];
    },
  },
});

function signIn(req) {
  if (req.headers.cookie) {
    req.user = {
      name: "ännchen",
      roles: ["admin"],
      by: req.method,
      since: new Date(7),
      rights: new Map([[1n, Buffer.from("a")]]),
    };
    req.account = Object.assign(new Account(), { by: req.method });
    req.large = "x".repeat(20_000);
  }
  req.url = req.url.replace("token=a", "token=b");
  req.headers["x-user"] = "ännchen ☃";
  req.headers["x-start"] = 7n;
  delete req.headers.authorization;
  Object.setPrototypeOf(req, FRAMEWORK);
}

/** A server that reads a PROXY header before its own listener gets the connection. */
function createProxied() {
  const server = http.createServer();
  const [parse] = server.listeners("connection");
  return server.removeAllListeners("connection").on("connection", async (socket) => {
    const [, , address] = String(await once(socket, "data")).split(" ");
    parse.call(server, Object.defineProperty(socket, "remoteAddress", { value: address }));
    socket.write("go on");
  });
}

function connectProxied({ port }, done) {
  const socket = connect(port, "127.0.0.1").once("data", () => done(null, socket));
  socket.write("PROXY TCP4 203.0.113.9 10.0.0.1 1 2\r\n");
}

const SETUPS = {
  plain: {},
  "after the application's listeners": { prepare: signIn },
  "behind the PROXY protocol": {
    createHttp: createProxied,
    client: { agent: undefined, createConnection: connectProxied },
  },
  "with a client certificate": {
    createHttp: () => https.createServer({ ...CERTIFICATE, ca: CERTIFICATE.cert, requestCert: true }),
    client: { ...CERTIFICATE, protocol: "https:", rejectUnauthorized: false },
  },
};

/** Resolves with the status and the body, or with the socket of an upgrade. */
function send(url, query, { body, headers, ...options } = {}) {
  const path = `/socket.io/?EIO=4&token=a&transport=${headers?.Upgrade ? "websocket" : "polling"}${query}`;
  const settings = {
    path,
    method: body ? "POST" : "GET",
    agent: false,
    headers: { ...HEADERS, ...headers },
    ...options,
  };
  return new Promise((resolve, reject) => {
    (options.protocol ? https : http)
      .request(url, settings, async (res) => resolve({ status: res.statusCode, body: await text(res) }))
      .on("upgrade", (res, socket) => resolve({ status: res.statusCode, socket }))
      .on("error", reject)
      .end(body);
  });
}

async function begin({ url, route, owner }, client) {
  route.to = owner;
  return `&sid=${JSON.parse((await send(url, "", client)).body.slice(1)).sid}`;
}

function describeRequest(req, port) {
  const { socket, method, httpVersion, user, account, large, ip } = req;
  const { remoteAddress, remoteFamily, localAddress, encrypted, authorized, servername } = socket;
  // A poll's header `Connection` describes only the client's own connection.
  const hop = !req.upgrade && { connection: undefined };
  const certificate = socket.getPeerCertificate?.();
  return {
    ...{ method, httpVersion, user, account, large, ip, url: req.url.replace(/&sid=.*/, "") },
    headers: { ...req.headers, ...hop },
    distinct: { ...req.headersDistinct, ...hop },
    raw: req.upgrade && req.rawHeaders,
    keys: Object.keys(req)
      .filter((name) => !/^(_|parser$)/.test(name))
      .sort(),
    socket: { remoteAddress, remoteFamily, localAddress, encrypted, authorized, servername },
    hasPorts: socket.localPort === port && socket.remotePort > 0,
    tls: [socket.getProtocol?.(), socket.getCipher?.(), certificate?.subject, certificate?.fingerprint256],
  };
}

for (const [name, { prepare, createHttp, client }] of Object.entries(SETUPS)) {
  test(`middleware reads the same request on every path: ${name}`, async (t) => {
    const site = await startSharing(t, { createHttp });
    const { owner, other, route, url } = site;
    let listened = 0;
    for (const { io } of [owner, other]) {
      const listener = (req) => (listened++, prepare?.(req));
      io.httpServer.prependListener("request", listener).prependListener("upgrade", listener);
    }
    let record = () => {};
    owner.io.engine.use((req, _, next) => (record(req), next()));
    const play = async (server, via) => {
      const [session, seen] = [await begin(site, client), []];
      route.to = server;
      record = (req) => req._query.sid && seen.push(describeRequest(req, Number(new URL(via).port)));
      assert.equal((await send(via, session, { ...client, body: "40" })).status, 200);
      assert.match((await send(via, session, client)).body, /^40/);
      (await send(via, session, { ...client, headers: UPGRADE })).socket.destroy();
      return seen;
    };
    const direct = await play(owner, url);
    assert.equal(direct.length, 3);
    assert.deepEqual(await play(other, url), direct, "a shared port");
    assert.deepEqual(await play(other, other.url), direct, "another port");
    assert.equal(listened, 12, "each request passes the listeners once");
    assert.equal(await site.passed(), CAN_PASS && !client?.protocol ? 1 : 0);
  });
}

test("a request gets no sign-in from its handshake, or from a state that its client has made up", async (t) => {
  const site = await startSharing(t);
  const { owner, other, route, url } = site;
  [owner, other].forEach(({ io }) =>
    io.httpServer.prependListener("request", signIn).prependListener("upgrade", signIn),
  );
  owner.io.engine.use((req, _, next) =>
    next(req.user || req.account ? undefined : new Error("not signed in")),
  );
  const session = await begin(site);
  const state = { headers: {}, values: { user: "ann" }, socket: {} };
  const headers = { Cookie: "", "Roomcast-Request": btoa(JSON.stringify(state)) };
  route.to = other;
  for (const via of [url, other.url, owner.url]) {
    assert.equal((await send(via, session, { headers, body: "40" })).status, 400);
    assert.equal((await send(via, session, { headers: { ...headers, ...UPGRADE } })).status, 400);
  }
});

test("middleware judges the request's own session object, also without a handshake", async (t) => {
  class Session {
    constructor({ cookie }) {
      Object.assign(this, cookie && { user: cookie });
    }

    isSignedIn() {
      return Boolean(this.user);
    }
  }
  const site = await startSharing(t);
  const { owner, other } = site;
  for (const { io } of [owner, other]) {
    io.httpServer.prependListener("request", (req) => (req.session = new Session(req.headers)));
    io.engine.use((req, _, next) => next(req.session.isSignedIn() ? undefined : new Error("signed out")));
    io.engine.on("connection", (session) => (session.request = null));
  }
  const session = await begin(site);
  assert.equal((await send(other.url, session, { body: "6", headers: { Cookie: "" } })).status, 400);
  assert.equal((await send(other.url, session, { body: "1", headers: { Constructor: "x" } })).status, 200);
  assert.match((await send(other.url, session)).body, /Session ID unknown/);
});

test("a request does not run in the context that a handler of another client has entered", async (t) => {
  const site = await startSharing(t);
  const { owner, other, route, url } = site;
  const [storage, stores] = [new AsyncLocalStorage(), []];
  t.after(() => storage.disable());
  owner.io.on("kick", (done) => (storage.enterWith("kicked"), done()));
  owner.io.engine.use(
    (_req, _res, next) => (stores.push(storage.getStore()), storage.enterWith("user"), next()),
  );
  for (const via of [url, other.url]) {
    await other.io.serverSideEmitWithAck("kick");
    const session = await begin(site);
    route.to = other;
    await send(via, session, { body: "40" });
    (await send(via, session, { headers: UPGRADE })).socket.destroy();
  }
  assert.deepEqual(stores, Array(6).fill(undefined));
});

test("a wsEngine that needs a descriptor gets passed connections, and warns of forwarded ones", async (t) => {
  class NativeEngine extends WebSocketServer {
    handleUpgrade(req, socket, head, done) {
      return socket._handle
        ? super.handleUpgrade(req, socket, head, done)
        : socket.end("HTTP/1.1 400 No\r\n\r\n");
    }
  }
  const site = await startSharing(t, { wsEngine: NativeEngine });
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  const hasWarned = () => mock.calls.some((call) => /wsEngine.*sticky sessions/.test(call.arguments[0]));
  const [first, second] = [await begin(site), await begin(site)];
  site.route.to = site.other;
  if (CAN_PASS) {
    (await send(site.url, first, { headers: UPGRADE })).socket.destroy();
    assert.ok(!hasWarned());
  }
  assert.equal((await send(site.other.url, second, { headers: UPGRADE })).status, 400);
  await until("it warns", hasWarned);
});
