// All clients and requests of a key reach its holder, whichever server gets them.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { connect as connectHttp2, createSecureServer } from "node:http2";
import { createServer as createHttpsServer, request as requestHttps } from "node:https";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import { WebSocket, WebSocketServer } from "ws";
import { until } from "../cluster.mjs";
import { makeCertificate } from "../support/certificate.mjs";
import {
  CLIENTS,
  ask,
  closeAll,
  gate,
  heldBy,
  holderVia,
  join,
  linked,
  route,
  startKeyed,
  startKeyedCluster,
} from "./keyed-servers.mjs";

const describeConnection = ({ socket, headers }) => ({
  address: socket.remoteAddress,
  port: socket.remotePort,
  localPort: socket.localPort,
  isEncrypted: Boolean(socket.encrypted),
  host: headers.host,
});
const CONNECTION = route((req, res, name) => res.end(JSON.stringify({ name, ...describeConnection(req) })));

describe("three servers", () => {
  let servers, a, b, c;
  before(async () => ([a, b, c] = servers = await startKeyedCluster(3, { destroyUpgrade: false })));
  after(() => closeAll(servers));

  test("a default client's requests can each go to another server", async (t) => {
    const transportOptions = { websocket: { port: new URL(c.url).port } };
    const client = await join(t, b, await heldBy(a), "default", { transportOptions });
    assert.equal(await client.emitWithAck("where"), "a");
  });

  test("the first server's listeners and middleware see nothing of another process's key", async (t) => {
    const key = await heldBy(a);
    const seen = [];
    const note = (req) => seen.push(req.url);
    b.http.prependListener("request", note).prependListener("upgrade", note);
    t.after(() => b.http.off("request", note).off("upgrade", note));
    await holderVia(b, key);
    await join(t, b, key);
    assert.deepEqual(
      seen.filter((url) => url.includes(key)),
      [],
    );
  });

  test("the holder sees the client's connection, and no state that the client has made up", async () => {
    const state = { headers: {}, values: {}, socket: { encrypted: true, remoteAddress: "made up" } };
    const headers = { "roomcast-request": Buffer.from(JSON.stringify(state)).toString("base64") };
    const accepted = once(b.http, "connection").then(([socket]) => socket.remotePort);
    const response = await ask(`${b.url}${CONNECTION}?room=${await heldBy(a)}`, { headers });
    const { host, port } = new URL(b.url);
    assert.deepEqual(JSON.parse(response.text), {
      name: "a",
      address: "127.0.0.1",
      port: await accepted,
      localPort: Number(port),
      isEncrypted: false,
      host,
    });
  });

  test("neither a path like Socket.IO's nor an empty or repeated session id evades the key", async (t) => {
    const key = await heldBy(a);
    const { id } = (await join(t, b, "", "polling-only")).io.engine;
    for (const path of ["/socket.io", "/socket.iox/", "/x/socket.io/"]) {
      assert.equal(
        (await ask(`${b.url}${path}?EIO=4&transport=polling&sid=${id}&room=${key}`)).text,
        "a",
        path,
      );
    }
    const begun = [];
    b.io.engine.on("connection", ({ request }) => request.url.includes(key) && begun.push(request.url));
    for (const sid of ["sid=", "sid", "sid=x&sid=", "sid=&sid=x", "xsid=x", "a=?sid=x", "#&sid=x"]) {
      const path = `/socket.io/?EIO=4&transport=polling&room=${key}&${sid}`;
      await ask(b.url, { path });
    }
    assert.deepEqual(begun, []);
  });

  test("an application's own WebSocket reaches the holder, and its refusal the client", async (t) => {
    const own = new WebSocketServer({ noServer: true });
    for (const { http, name } of servers) {
      const onUpgrade = (req, socket, head) => {
        if (req.url.startsWith("/own")) {
          own.handleUpgrade(req, socket, head, (ws) =>
            ws.on("message", (data) => ws.send(`${name}: ${data}`)),
          );
        } else if (req.url.startsWith("/denied")) {
          socket.end("HTTP/1.1 401 Unauthorized\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        }
      };
      http.on("upgrade", onUpgrade);
      t.after(() => http.off("upgrade", onUpgrade));
    }
    const key = await heldBy(a);
    for (const { url } of [a, b]) {
      const client = new WebSocket(`${url.replace("http", "ws")}/own?sid=x&room=${key}`);
      t.after(() => client.terminate());
      await once(client, "open");
      client.send("hello");
      assert.equal(String((await once(client, "message"))[0]), "a: hello");
      client.close();
      await until("the holder sees the end", () => own.clients.size === 0);
      const [error] = await once(new WebSocket(`${url.replace("http", "ws")}/denied?room=${key}`), "error");
      assert.match(error.message, /401/);
    }
  });
});

describe("with TLS", () => {
  let holder, https, http2;
  before(async () => {
    const certificate = makeCertificate();
    const start = async (name, createHttp) => {
      const server = await startKeyed(name, [holder.node.address], { createHttp });
      return { ...server, url: server.url.replace("http", "https") };
    };
    holder = await startKeyed("holder", []);
    https = await start("https", (listener) => createHttpsServer(certificate, listener));
    http2 = await start("http2", (listener) =>
      createSecureServer({ ...certificate, allowHTTP1: true }, listener),
    );
    await linked([holder, https, http2], 3);
  });
  after(() => closeAll([holder, https, http2]));

  function openSession(t) {
    const session = connectHttp2(http2.url, { rejectUnauthorized: false });
    t.after(() => session.destroy());
    return session;
  }

  async function askHttp2(session, headers, body) {
    const stream = session.request(headers).end(body);
    const [response] = await once(stream, "response");
    return { status: response[":status"], headers: response, text: await text(stream) };
  }

  test("the holder sees the protocol of an HTTPS request", async () => {
    const url = `${https.url}${CONNECTION}?room=${await heldBy(holder)}`;
    const seen = JSON.parse((await ask(url, { send: requestHttps, rejectUnauthorized: false })).text);
    assert.deepEqual([seen.name, seen.address, seen.isEncrypted], ["holder", "127.0.0.1", true]);
  });

  for (const kind of Object.keys(CLIENTS)) {
    test(`the handshake of a ${kind} client has its address and protocol`, async (t) => {
      const key = await heldBy(holder);
      for (const [via, isSecure] of [
        [https, true],
        [http2, true],
        [holder, false],
      ]) {
        const client = await join(t, via, key, kind, { rejectUnauthorized: false });
        const { address, secure, headers } = holder.io.sockets.sockets.get(client.id).handshake;
        assert.deepEqual([address, secure, headers.host], ["127.0.0.1", isSecure, new URL(via.url).host]);
        assert.equal(headers["roomcast-request"], undefined);
      }
    });
  }

  test("HTTP/2 requests pass with their host, cookies and bodies", async (t) => {
    const [session, key] = [openSession(t), await heldBy(holder)];
    const seen = JSON.parse((await askHttp2(session, { ":path": `${CONNECTION}?room=${key}` })).text);
    assert.deepEqual([seen.name, seen.isEncrypted, seen.host], ["holder", true, new URL(http2.url).host]);
    const path = route(async (req, res) => {
      res.setHeader("Set-Cookie", ["a=1", "b=2"]);
      res.write(`${req.headers.cookie} `);
      res.end(await text(req));
    });
    const head = { ":path": `${path}?room=${key}`, ":method": "POST", cookie: ["x=1", "y=2"] };
    for (const [more, body] of [
      [{}, "move"],
      [{ "content-length": 4 }, "move"],
      [{}, undefined],
    ]) {
      const { status, headers, text } = await askHttp2(session, { ...head, ...more }, body);
      assert.deepEqual(
        [status, headers["set-cookie"], text],
        [200, ["a=1", "b=2"], `x=1; y=2 ${body ?? ""}`],
      );
    }
    assert.equal((await askHttp2(session, { ...head, ":method": "HEAD" })).text, "");
  });

  test("the holder can read the pseudo-headers of HTTP/2, and copy the other headers", async (t) => {
    const handler = ({ authority, scheme, headers }, res) =>
      res.end(JSON.stringify([authority, scheme, headers[":path"], new Headers({ ...headers }).get("host")]));
    const [path, { host }] = [`${route(handler)}?room=${await heldBy(holder)}`, new URL(http2.url)];
    const { text } = await askHttp2(openSession(t), { ":path": path });
    assert.deepEqual(JSON.parse(text), [host, "https", path, host]);
  });

  test("an HTTP/2 upload goes on after its response, and an aborted one does not look complete", async (t) => {
    const [session, key] = [openSession(t), await heldBy(holder)];
    for (const isAborted of [false, true]) {
      const { promise: body, resolve } = Promise.withResolvers();
      const path = route((req, res) => {
        const chunks = [];
        req.on("data", (chunk) => chunks.push(chunk)).on("end", () => resolve(Buffer.concat(chunks).length));
        req.socket.on("close", () => resolve("aborted"));
        res.writeHead(202).end("accepted");
      });
      const stream = session.request({ ":path": `${path}?room=${key}`, ":method": "PUT" });
      stream.on("error", () => {}).write("a");
      await once(stream.resume(), "end");
      if (isAborted) stream.destroy(new Error("gone"));
      else stream.end(Buffer.alloc(2 << 20));
      assert.equal(await body, isAborted ? "aborted" : 1 + (2 << 20));
    }
  });

  test("HTTP/2 requests are served by their own server, refused, and cancelled", async (t) => {
    const session = openSession(t);
    assert.equal((await askHttp2(session, { ":path": `/?room=${randomUUID()}` })).text, "http2");
    assert.equal((await askHttp2(session, { ":path": `/?room=${"x".repeat(257)}` })).status, 400);
    const key = await heldBy(holder);
    const broken = route((req) => req.socket.destroy());
    assert.equal((await askHttp2(session, { ":path": `${broken}?room=${key}` })).status, 502);
    const arrived = gate();
    const stream = session.request({ ":path": `${route((_, res) => arrived.open(res))}?room=${key}` });
    const closed = once(await arrived, "close");
    stream.close();
    stream.destroy();
    await closed;
    assert.equal((await askHttp2(session, { ":path": `/?room=${key}` })).text, "holder");
  });

  test("a truncated response does not look complete over HTTP/2", async (t) => {
    const arrived = gate();
    const path = route((_, res) => (res.write("half"), arrived.open(res)));
    const stream = openSession(t).request({ ":path": `${path}?room=${await heldBy(holder)}` });
    await once(stream, "data");
    (await arrived).destroy();
    await assert.rejects(once(stream, "close"), { code: "ERR_HTTP2_STREAM_ERROR" });
  });
});
