// A request that goes through another server to the holder of its key behaves like a direct one.

import assert from "node:assert/strict";
import { createHash, randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import http, { Agent, IncomingMessage, ServerResponse, createServer, request } from "node:http";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../cluster.mjs";
import {
  ask,
  assertWaits,
  closeAll,
  gate,
  heldBy,
  join,
  route,
  startKeyedCluster,
} from "./keyed-servers.mjs";

const CHUNK = randomBytes(256 << 10);
/** More than the buffers of two TCP sockets and a stream can hold. */
const MAX_BUFFERED_BYTES = 48 << 20;

const CLASSES = {
  IncomingMessage: class extends IncomingMessage {},
  ServerResponse: class extends ServerResponse {},
};

let holder, first, key;
before(async () => {
  [holder, first] = await startKeyedCluster(2, { createHttp: (listener) => createServer(CLASSES, listener) });
  key = await heldBy(holder);
});
after(() => closeAll([holder, first]));

const urlOf = (handler, via = first) => `${via.url}${route(handler)}?room=${key}`;

/** The URL of a route that does nothing, and its first request and response. */
function manualRoute() {
  const arrived = gate();
  return [urlOf((req, res) => arrived.open({ req, res })), arrived];
}

/** Sends raw bytes to the first server, and reads until it closes the connection. */
function askRaw(method, url, rest) {
  const { port, pathname, search } = new URL(url);
  const socket = connect(port, "127.0.0.1");
  socket.write(`${method} ${pathname}${search} ${rest}`);
  return text(socket);
}

/** Writes until the stream stalls, and returns the hash of the data. */
async function fill(stream) {
  const hash = createHash("sha1");
  for (let bytes = 0; bytes < MAX_BUFFERED_BYTES; bytes += CHUNK.length) {
    hash.update(CHUNK);
    if (!stream.write(CHUNK) && (await Promise.race([once(stream, "drain"), sleep(300)])) === undefined) {
      return hash.digest("hex");
    }
  }
  assert.fail("the writer gets no backpressure");
}

async function hashOf(stream) {
  const hash = createHash("sha1");
  for await (const chunk of stream) hash.update(chunk);
  return hash.digest("hex");
}

test("the status, repeated headers and trailers pass unchanged", async () => {
  const handler = async (req, res) => {
    const { method, headersDistinct } = req;
    res.writeHead(418, "Short And Stout", [
      ["Set-Cookie", "a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT"],
      ["Set-Cookie", "b=2"],
      ["Trailer", "X-Sum"],
    ]);
    res.addTrailers({ "X-Sum": "7" });
    res.end(JSON.stringify([method, headersDistinct["x-tag"], await text(req)]));
  };
  const results = [];
  for (const via of [holder, first]) {
    const options = { method: "PUT", headers: { "X-Tag": ["one", "two"] }, body: "move" };
    const { status, text, headers, res } = await ask(urlOf(handler, via), options);
    results.push([status, res.statusMessage, text, { ...headers, date: "" }, res.trailers]);
  }
  assert.deepEqual(results[1], results[0]);
  assert.equal(results[1][3]["set-cookie"].length, 2);
});

test("the bytes of headers outside ASCII pass unchanged", async () => {
  const name = Buffer.from("é").toString("latin1");
  for (const length of [{}, { "Content-Length": 1 }]) {
    const handler = (req, res) => {
      const head = {
        ...length,
        "Content-Disposition": `attachment; filename="${name}"`,
        "X-Name": req.headers["x-name"],
      };
      res.writeHead(200, head).end(Buffer.from("x"));
    };
    const results = [];
    for (const via of [holder, first]) {
      const { headers } = await ask(urlOf(handler, via), {
        method: "POST",
        headers: { "X-Name": name },
        body: Buffer.from("x"),
      });
      results.push([headers["x-name"], headers["content-disposition"]]);
    }
    assert.deepEqual(results[1], results[0]);
  }
});

test("responses without a body leave the connection usable", async (t) => {
  const agent = new Agent({ keepAlive: true, maxSockets: 1 });
  t.after(() => agent.destroy());
  const sized = urlOf((_, res) => res.writeHead(200, { "Content-Length": 5 }).end("board"));
  const head = await ask(sized, { method: "HEAD", agent });
  assert.deepEqual([head.status, head.headers["content-length"], head.text], [200, "5", ""]);
  for (const status of [204, 304]) {
    assert.equal(
      (
        await ask(
          urlOf((_, res) => res.writeHead(status).end()),
          { agent },
        )
      ).status,
      status,
    );
  }
  const last = await ask(sized, { agent });
  assert.deepEqual([last.text, last.res.req.reusedSocket], ["board", true]);
});

test("a POST without a body, a DELETE with one, and HTTP/1.0 pass", async () => {
  const url = urlOf(async (req, res, name) =>
    res.end(`${name} ${req.headers["transfer-encoding"]} [${await text(req)}]`),
  );
  const head = "HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
  assert.match(await askRaw("POST", url, `${head}\r\n`), /\r\n\r\na undefined \[\]$/);
  const chunked = `${head}Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n`;
  assert.match(await askRaw("DELETE", url, chunked), /\r\n\r\na chunked \[hi\]$/);
  assert.match(await askRaw("GET", url, "HTTP/1.0\r\n\r\n"), /\r\n\r\na undefined \[\]$/);
});

/** Sends the body only after status 100. */
async function askExpecting(url) {
  const req = request(url, {
    method: "POST",
    agent: false,
    headers: { Expect: "100-continue", "Content-Length": 4 },
  });
  let continues = 0;
  req.on("continue", () => ++continues === 1 && req.end("move"));
  const [res] = await once(req, "response");
  const result = [continues, res.statusCode, await text(res)];
  req.destroy();
  return result;
}

function listenOnBoth(t, event, listener) {
  for (const { http, name } of [holder, first]) {
    const named = (req, res) => listener(req, res, name);
    http.on(event, named);
    t.after(() => http.off(event, named));
  }
}

test("Expect: 100-continue is answered once", async () => {
  for (const via of [holder, first]) {
    const url = urlOf(async (req, res, name) => res.end(`${name} ${await text(req)}`), via);
    assert.deepEqual(await askExpecting(url), [1, 200, "a move"]);
  }
});

test("the holder's checkContinue listener decides about an upload", async (t) => {
  listenOnBoth(t, "checkContinue", async (req, res, name) => {
    if (req.url.startsWith("/denied")) return res.writeHead(403).end(name);
    res.writeContinue();
    res.end(`${name} checked ${await text(req)}`);
  });
  for (const { url } of [holder, first]) {
    assert.deepEqual(await askExpecting(`${url}/denied?room=${key}`), [0, 403, "a"]);
    assert.deepEqual(await askExpecting(`${url}/allowed?room=${key}`), [1, 200, "a checked move"]);
  }
});

test("a holder without such listeners answers expectations as Node.js does", async (t) => {
  const listener = () => assert.fail("the first server has served it");
  first.http.on("checkContinue", listener).on("checkExpectation", listener);
  t.after(() => first.http.off("checkContinue", listener).off("checkExpectation", listener));
  const url = urlOf(async (req, res) => res.end(await text(req)));
  assert.deepEqual(await askExpecting(url), [1, 200, "move"]);
  assert.equal((await ask(url, { headers: { Expect: "more" } })).status, 417);
});

test("another expectation does not evade the key", async (t) => {
  listenOnBoth(t, "checkExpectation", (req, res, name) => res.end(`${name} ${req.headers.expect}`));
  for (const { url } of [holder, first]) {
    assert.equal((await ask(`${url}/?room=${key}`, { headers: { Expect: "more" } })).text, "a more");
  }
});

test("an upload waits for a holder that does not read, and arrives whole", async () => {
  const [url, arrived] = manualRoute();
  const upload = request(url, { method: "POST", agent: false });
  upload.write("");
  upload.flushHeaders();
  const { req, res } = await arrived;
  const sent = await fill(upload);
  upload.end();
  assert.equal(await hashOf(req), sent);
  res.end();
  (await once(upload, "response"))[0].resume();
});

test("an event stream begins at once, waits for a client that does not read, and arrives whole", async () => {
  const [url, arrived] = manualRoute();
  const responded = once(request(url, { agent: false }).end(), "response");
  const { res } = await arrived;
  res.writeHead(200, { "Content-Type": "text/event-stream" }).flushHeaders();
  const [stream] = await responded;
  res.write("data: 1\n\n");
  await once(stream, "readable");
  assert.equal(String(stream.read()), "data: 1\n\n");
  const sent = await fill(res);
  res.end();
  assert.equal(await hashOf(stream), sent);
});

test("an early 413 reaches a client that is still uploading, and its connection serves the next request", async (t) => {
  const agent = new Agent({ keepAlive: true, maxSockets: 1 });
  t.after(() => agent.destroy());
  const url = urlOf((_, res) => res.writeHead(413).end("too large"));
  const sockets = new Set();
  for (let round = 0; round < 5; round++) {
    const upload = request(url, { method: "POST", agent });
    upload.write(Buffer.alloc(2 << 20));
    const [res] = await once(upload, "response");
    assert.deepEqual([res.statusCode, await text(res)], [413, "too large"]);
    sockets.add(upload.socket);
    upload.end(CHUNK);
  }
  assert.equal(sockets.size, 1);
});

test("an aborted upload does not look complete to the holder", async () => {
  const [url, arrived] = manualRoute();
  const upload = request(url, { method: "POST", agent: false }).on("error", () => {});
  upload.write("half");
  const { req } = await arrived;
  upload.destroy();
  await assert.rejects(text(req), { code: "ECONNRESET" });
});

test("a client that leaves closes the holder's response, and no pipe stays open", async () => {
  for (const hasBegun of [false, true]) {
    const [url, arrived] = manualRoute();
    const client = request(url, { agent: false })
      .on("error", () => {})
      .end();
    const { res } = await arrived;
    if (hasBegun) {
      res.write("first");
      await once(client, "response");
    }
    client.destroy();
    await once(res, "close");
  }
  await until("the pipes are closed", () => [holder, first].every(({ node }) => node.anyServer.isIdle));
});

test("a request that the holder aborts is not served elsewhere, and a truncated response is an error", async () => {
  const servedBy = [];
  const { status } = await ask(urlOf((req, _, name) => (servedBy.push(name), req.socket.destroy())));
  assert.deepEqual([status, servedBy], [502, ["a"]]);
  const [url, arrived] = manualRoute();
  const responded = once(request(url, { agent: false }).end(), "response");
  const { res } = await arrived;
  res.write("half");
  const [response] = await responded;
  res.destroy();
  await assert.rejects(text(response), { code: "ECONNRESET" });
});

function keepAlive(t) {
  const agent = new Agent({ keepAlive: true });
  t.after(() => agent.destroy());
  return agent;
}

test("an upload goes on after its response, with backpressure", async (t) => {
  const [url, arrived] = manualRoute();
  const upload = request(url, { method: "POST", agent: keepAlive(t) });
  upload.flushHeaders();
  const { req, res } = await arrived;
  req.read();
  res.writeHead(202).end();
  const [response] = await once(upload, "response");
  await text(response);
  // After its response, the client emits no `drain`.
  const body = randomBytes(MAX_BUFFERED_BYTES);
  const sent = once(upload.end(body), "finish");
  await assertWaits(sent);
  assert.equal(await hashOf(req), await hashOf([body]));
  await until("the pipes are closed", () => [holder, first].every(({ node }) => node.anyServer.isIdle));
});

test("an upload that goes on after its response keeps its key, until it ends or is aborted", async (t) => {
  const servers = await startKeyedCluster(2, { keys: { idleMs: 20 } });
  t.after(() => closeAll(servers));
  const isReleased = (room) => servers[0].released.some(([key]) => key === room);
  const path = route((req, res) => (req.on("data", () => {}), res.writeHead(202).end()));
  const play = async ({ url }, finish) => {
    const room = randomUUID();
    const client = await join(t, servers[0], room);
    const upload = request(`${url}${path}?room=${room}`, { method: "POST", agent: keepAlive(t) });
    upload.on("error", () => {}).write("a");
    await text((await once(upload, "response"))[0]);
    client.close();
    const released = until("the key is released", () => isReleased(room));
    await Promise.race([released, sleep(1200)]);
    assert.equal(isReleased(room), false);
    upload[finish]();
    await released;
  };
  await Promise.all(servers.flatMap((via) => ["end", "destroy"].map((finish) => play(via, finish))));
});

test("a request arrives whole although its client leaves at once", async () => {
  // A free key has to be claimed first.
  for (const [via, room] of [
    [first, key],
    [holder, randomUUID()],
  ]) {
    for (const length of [1, 1 << 20]) {
      const received = gate();
      const path = route((req) => {
        let bytes = 0;
        req.on("data", (chunk) => (bytes += chunk.length)).on("close", () => received.open(bytes));
      });
      const head = `POST ${path}?room=${room} HTTP/1.1\r\nHost: x\r\nContent-Length: ${length}\r\n\r\n`;
      connect(new URL(via.url).port, "127.0.0.1")
        .resume()
        .end(head + "x".repeat(length));
      assert.equal(await received, length);
    }
  }
});

test("the handler gets the server's classes, its address, and a file name outside ASCII", async () => {
  const handler = (req, res) => {
    const classes = [req instanceof CLASSES.IncomingMessage, res instanceof CLASSES.ServerResponse];
    res.end(JSON.stringify([classes, req.socket.address(), req.headers["content-disposition"]]));
  };
  const rest = "HTTP/1.0\r\nContent-Length: 1\r\nContent-Disposition: é\r\n\r\nx";
  for (const via of [holder, first]) {
    const [, body] = (await askRaw("PUT", urlOf(handler, via), rest)).split("\r\n\r\n");
    assert.deepEqual(JSON.parse(body), [
      [true, true],
      via.http.address(),
      Buffer.from("é").toString("latin1"),
    ]);
  }
});

test("a head with a length is sent before its body, and the handler can close the connection", async (t) => {
  const [url, arrived] = manualRoute();
  const responded = once(request(url, { agent: keepAlive(t) }).end(), "response");
  const { res } = await arrived;
  res.writeHead(200, { "Content-Length": 1, Connection: "close" }).flushHeaders();
  const [response] = await responded;
  res.end("x");
  assert.deepEqual([response.headers.connection, await text(response)], ["close", "x"]);
});

test("server.timeout applies on the holder, and on the first server only while its client does not read", async (t) => {
  const timeout = (holder.http.timeout = first.http.timeout = 600_000);
  t.after(() => (holder.http.timeout = first.http.timeout = 0));
  const [url, arrived] = manualRoute();
  const accepted = once(first.http, "connection");
  const responded = once(request(url, { agent: false }).end(), "response");
  const [[connection], { req, res }] = await Promise.all([accepted, arrived]);
  assert.deepEqual([req.socket.timeout, connection.timeout], [timeout, 0]);

  await once(res.setTimeout(1), "timeout");
  res.setTimeout(0).write(Buffer.alloc(MAX_BUFFERED_BYTES));
  const [response] = await responded;
  await until("the client holds the response up", () => connection.timeout === timeout);
  response.resume();
  await once(res, "drain");
  await until("it has caught up", () => connection.timeout === 0);
  res.end();
  await once(response, "end");
});

test("a tracer sees neither the request to the holder nor its parser", async (t) => {
  const requests = t.mock.method(http, "request");
  const emits = t.mock.method(http.Server.prototype, "emit");
  assert.equal(
    (await ask(`${first.url}/?room=${key}`, { send: (url, options) => new http.ClientRequest(url, options) }))
      .text,
    "a",
  );
  assert.equal(requests.mock.callCount(), 0);
  const parsed = emits.mock.calls.filter((call) => call.arguments[0] === "request" && !call.this.listening);
  assert.equal(parsed.length, 0);
});
