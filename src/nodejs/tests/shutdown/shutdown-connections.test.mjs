// `io.close()` ends the HTTP connections on which nothing happens, and lets the others finish.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Agent, createServer, get } from "node:http";
import { Agent as SecureAgent, createServer as createSecureServer, get as getSecurely } from "node:https";
import { connect } from "node:net";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";
import { createAdapter } from "../../dist/index.js";
import { makeCertificate } from "../support/certificate.mjs";
import { SECRET, until } from "../cluster.mjs";
import { withVariables } from "../fixtures/variables.mjs";

/** Far more than the kernel's buffers hold. */
const DOWNLOAD_BYTES = 48 << 20;
/** The interval at which a closing server looks for stalled connections. */
const CHECK_MS = 2000;

describe("io.close()", { timeout: 250_000, concurrency: true }, () => {
  for (const isSecure of [false, true]) {
    const protocol = isSecure ? "HTTPS" : "HTTP";

    test(`connections from before Socket.IO was attached are ended, with ${protocol}`, async (t) => {
      const { httpServer, request } = await startDownloads(t, isSecure, 2);
      httpServer.keepAliveTimeout = 600_000;
      const response = await request();
      const idle = response.socket;
      await countBytes(response);
      const unused = connect(httpServer.address().port, "127.0.0.1").on("error", () => {});
      await once(httpServer, "connection");
      const io = new Server(httpServer, { adapter: adapterWithTimeout("10m") });
      // A TLS connection belongs to the HTTP server only after its handshake.
      if (isSecure) unused.destroy();
      const closed = io.close();
      await until("both connections have ended", () => idle.destroyed && unused.destroyed);
      await closed;
    });

    test(`a response arrives whole although its client pauses, with ${protocol}`, async (t) => {
      const { httpServer, request } = await startDownloads(t, isSecure);
      const io = new Server(httpServer, { adapter: adapterWithTimeout("10m") });
      const response = await request();
      const closed = io.close();
      await sleep(2 * CHECK_MS + 500);
      assert.equal(await countBytes(response), DOWNLOAD_BYTES);
      await closed;
    });

    test(`a response that its client never reads is ended, with ${protocol}`, async (t) => {
      const { httpServer, request } = await startDownloads(t, isSecure);
      const io = new Server(httpServer, { adapter: adapterWithTimeout("100ms") });
      const response = await request();
      await io.close();
      await assert.rejects(countBytes(response), { code: "ECONNRESET" });
    });
  }

  test("a response arrives whole when two Socket.IO servers close its HTTP server", async (t) => {
    const { httpServer, request } = await startDownloads(t, false);
    const adapter = adapterWithTimeout("10m");
    const servers = ["/one", "/two"].map((path) => new Server(httpServer, { adapter, path }));
    const response = await request();
    const closed = Promise.all(servers.map((io) => io.close()));
    await Promise.all(servers.map((io) => io.of("/").adapter.close()));
    await sleep(100);
    assert.equal(await countBytes(response), DOWNLOAD_BYTES);
    await closed;
  });
});

// Alone, because the start of another test would block the event loop, and with it the clients.
test(
  "a response that its client reads steadily outlasts the timeout, with HTTP and HTTPS",
  { timeout: 250_000 },
  async (t) => {
    const downloads = [];
    for (const isSecure of [false, true]) {
      const { httpServer, request } = await startDownloads(t, isSecure);
      downloads.push({
        io: new Server(httpServer, { adapter: adapterWithTimeout("100ms") }),
        response: await request(),
      });
    }
    const closed = Promise.all(downloads.map(({ io }) => io.close()));
    assert.deepEqual(await Promise.all(downloads.map(({ response }) => countBytes(response, 3 * CHECK_MS))), [
      DOWNLOAD_BYTES,
      DOWNLOAD_BYTES,
    ]);
    await closed;
  },
);

/** The adapter of a server without a cluster. */
function adapterWithTimeout(drainTimeout) {
  return withVariables({ ROOMCAST_DRAIN_TIMEOUT: drainTimeout }, () =>
    createAdapter({ listen: "127.0.0.1:0", secret: SECRET, seeds: [] }),
  );
}

/** An HTTP server that writes each response at once. `request` resolves with an unread response, on a keep-alive connection. */
async function startDownloads(t, isSecure, bytes = DOWNLOAD_BYTES) {
  const respond = (_request, response) => response.end(Buffer.alloc(bytes));
  const httpServer = isSecure ? createSecureServer(makeCertificate(), respond) : createServer(respond);
  await once(httpServer.listen(0, "127.0.0.1"), "listening");
  t.after(() => httpServer.closeAllConnections());
  const agent = new (isSecure ? SecureAgent : Agent)({ keepAlive: true, rejectUnauthorized: false });
  const request = async () =>
    (
      await once(
        (isSecure ? getSecurely : get)({ host: "127.0.0.1", port: httpServer.address().port, agent }),
        "response",
      )
    )[0];
  return { httpServer, request };
}

/** Reads a response, at a pace at which a download takes `durationMs`. */
async function countBytes(response, durationMs = 0) {
  const began = performance.now();
  let bytes = 0;
  for await (const chunk of response) {
    bytes += chunk.length;
    const aheadMs = began + (durationMs * bytes) / DOWNLOAD_BYTES - performance.now();
    if (aheadMs > 0) await sleep(aheadMs);
  }
  return bytes;
}
