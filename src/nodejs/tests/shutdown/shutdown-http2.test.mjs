// A draining server ends its HTTP/2 sessions, after their running requests.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createSecureServer, createServer } from "node:http2";
import { connect as connectTcp } from "node:net";
import { text } from "node:stream/consumers";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect as connectTls } from "node:tls";
import { Server } from "socket.io";
import { closeInSlices, createAdapter } from "../../dist/index.js";
import { makeCertificate } from "../support/certificate.mjs";
import { SECRET, until } from "../cluster.mjs";
import { withVariables } from "../fixtures/variables.mjs";

const HANDSHAKE = "/socket.io/?EIO=4&transport=polling&t=a";
/** Far more than the flow control window. */
const DOWNLOAD = "x".repeat(2 << 20);
/** Longer than a closing server with a short drain timeout tolerates any connection without progress. */
const LONG_MS = 9000;
const TLS = { rejectUnauthorized: false, ALPNProtocols: ["h2"] };
const IS_SLOW = process.env.ROOMCAST_SLOW === "1";

for (const isSecure of [true, false]) {
  describe(`HTTP/2 ${isSecure ? "with" : "without"} TLS`, { concurrency: true }, () => {
    test("a refused handshake ends its session, after the running requests", async (t) => {
      const { io, session, begin } = await start(t, isSecure);
      const { stream, response } = await begin();
      await closeInSlices(io);
      const [headers] = await once(session.request({ ":path": HANDSHAKE }).resume(), "response");
      assert.equal(headers[":status"], 503);
      await until("the client has got GOAWAY", () => session.closed);
      response.end("late");
      assert.equal(await text(stream), "late");
      await until("the session has ended", () => session.destroyed);
    });

    test("io.close() ends an idle session", async (t) => {
      const { io } = await start(t, isSecure);
      await close(io);
    });

    test("io.close() lets a request and a download finish", async (t) => {
      const { io, session, begin } = await start(t, isSecure);
      const request = await begin();
      const download = await begin();
      download.response.end(DOWNLOAD);
      const closed = close(io);
      await until("the client has got GOAWAY", () => session.closed);
      request.response.end("late");
      const [late, downloaded] = await Promise.all([text(request.stream), text(download.stream)]);
      assert.deepEqual([late, downloaded.length], ["late", DOWNLOAD.length]);
      await closed;
    });

    test("a long-polling client gets its last message", async (t) => {
      const { io, session } = await start(t, isSecure);
      const { sid } = JSON.parse((await text(session.request({ ":path": HANDSHAKE }))).slice(1));
      const headers = { ":path": `${HANDSHAKE}&sid=${sid}` };
      await text(session.request({ ...headers, ":method": "POST" }).end("40"));
      assert.match(await text(session.request(headers)), /^40/);
      const poll = session.request(headers);
      const { transport } = io.engine.clients[sid];
      await until("the poll has arrived", () => transport.writable);
      // This client sends no further poll, for which engine.io would keep the process running for 30 s.
      transport.closeTimeout = 1000;
      io.emit("last", DOWNLOAD);
      await closeInSlices(io);
      const closed = close(io);
      await until("the client has got GOAWAY", () => session.closed);
      assert.ok((await text(poll)).startsWith(`42["last","${DOWNLOAD}"]`));
      await closed;
    });

    if (isSecure) {
      test("io.close() ends a session whose TLS handshake comes later", async (t) => {
        const { io, httpServer, address } = await start(t, isSecure);
        const socket = connectTcp(address);
        t.after(() => socket.destroy());
        await once(httpServer, "connection");
        const closed = close(io);
        const createConnection = () => connectTls({ socket, ...TLS });
        connect("https://127.0.0.1", { createConnection }).on("error", () => {});
        await closed;
      });
    }

    if (!IS_SLOW) return;

    test("io.close() drops a client that never closes its side", async (t) => {
      const { io, httpServer, address } = await start(t, isSecure);
      const socket = (isSecure ? connectTls : connectTcp)({ ...address, ...TLS, allowHalfOpen: true });
      socket.on("error", () => {});
      t.after(() => socket.destroy());
      await once(httpServer, "session");
      await close(io);
    });

    test("io.close() ends a download that its client never reads", async (t) => {
      const { io, begin } = await start(t, isSecure, "100ms");
      const { stream, response } = await begin();
      stream.on("error", () => {});
      response.end(DOWNLOAD);
      await close(io);
    });

    test("a silent request and a steady download outlast the limits for quiet connections", async (t) => {
      const servers = [await start(t, isSecure, "100ms"), await start(t, isSecure, "100ms")];
      const [request, download] = await Promise.all(servers.map(({ begin }) => begin()));
      download.response.end(DOWNLOAD);
      const closed = Promise.all(servers.map(({ io }) => io.close()));
      let bytes = 0;
      for await (const chunk of download.stream) {
        bytes += chunk.length;
        await sleep((LONG_MS * chunk.length) / DOWNLOAD.length);
      }
      request.response.end("late");
      assert.deepEqual([await text(request.stream), bytes], ["late", DOWNLOAD.length]);
      await closed;
    });
  });
}

/** Starts a server without a cluster, and opens a session to it. `begin` sends a request, and leaves its response to the test. */
async function start(t, isSecure, drainTimeout = "10m") {
  const httpServer = isSecure
    ? createSecureServer({ ...makeCertificate(), allowHTTP1: true })
    : createServer();
  const adapter = withVariables({ ROOMCAST_DRAIN_TIMEOUT: drainTimeout }, () =>
    createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [] }),
  );
  const io = new Server(httpServer, { adapter });
  await once(httpServer.listen(0, "127.0.0.1"), "listening");
  const address = { host: "127.0.0.1", port: httpServer.address().port };
  const session = connect(`${isSecure ? "https" : "http"}://${address.host}:${address.port}`, TLS);
  session.on("error", () => {});
  t.after(async () => {
    session.destroy();
    if (httpServer.listening) await io.close();
  });
  await once(session, "remoteSettings");
  const begin = async () => {
    const stream = session.request({ ":path": "/page" });
    const [, response] = await once(httpServer, "request");
    return { stream, response };
  };
  return { io, httpServer, address, session, begin };
}

async function close(io) {
  let hasReturned = false;
  const closed = io.close().then(() => (hasReturned = true));
  await Promise.all([closed, until("io.close() has returned", () => hasReturned)]);
}
