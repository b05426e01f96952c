// The default backlog limit spares a client that keeps reading, however slowly. It does not spare others, and a limit that the user has set is hard.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:https";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Fetch, NodeWebSocket, NodeXHR } from "socket.io-client";
import { startConnecting, startServer, until } from "../../cluster.mjs";
import { makeCertificate } from "../../support/certificate.mjs";
import { startLink } from "../../support/link.mjs";

const LIMIT_BYTES = 64 << 20;
const PART_BYTES = 512 << 10;
const PARTS = 150;
/** Longer than a client counts as reading without progress. */
const SLOW_MS = 8000;
// `fetch` has no option for a self-signed certificate.
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";

/** Sends more than the limit to one client, over a link of this speed. */
async function burst(
  t,
  { transport, isForwarded, hasTls, Polling = NodeXHR },
  bytesPerSecond,
  roomcast = {},
) {
  const servers = [];
  const start = async (seeds) => {
    const http = hasTls ? createServer(makeCertificate()) : undefined;
    const server = await startServer(seeds, {
      http,
      roomcast,
      pingInterval: 600_000,
      httpCompression: false,
    });
    // The link chooses a server for each connection.
    server.io.httpServer.maxRequestsPerSocket = 1;
    servers.push(server);
    return server;
  };
  const owner = await start([]);
  const other = isForwarded ? await start([owner.node.address]) : owner;
  await until("the servers are linked", () =>
    servers.every(({ node }) => node.members().length === servers.length && !node.whyNotReady()),
  );
  const link = await startLink(t, owner.url, other.url);
  t.after(() => Promise.all(servers.map(({ io }) => io.close())));
  const client = startConnecting(hasTls ? link.url.replace("http", "https") : link.url, {
    transports: transport === "polling" ? [Polling] : [Polling, NodeWebSocket],
    rejectUnauthorized: false,
  });
  t.after(() => client.disconnect());
  const [socket] = await once(owner.io, "connection");
  await until(
    "the client has its transport",
    () => client.connected && socket.conn.transport.name === transport,
  );
  const got = { parts: 0 };
  client.on("part", () => got.parts++);
  link.bytesPerSecond = bytesPerSecond;
  for (let part = 0; part < PARTS; part++) socket.emit("part", String(part).padEnd(PART_BYTES));
  return { link, socket, got };
}

for (const transport of ["websocket", "polling"]) {
  for (const way of [{}, { isForwarded: true }, { hasTls: true }, { isForwarded: true, hasTls: true }]) {
    const route = { transport, ...way };
    describe(JSON.stringify(route), { concurrency: true, timeout: 250_000 }, () => {
      test("a slow reader gets all of a burst", async (t) => {
        // The default client takes quadratic time for a large response.
        const { link, socket, got } = await burst(t, { ...route, Polling: Fetch }, 1 << 20);
        await sleep(SLOW_MS);
        link.bytesPerSecond = Infinity;
        await until("the burst is over", () => got.parts === PARTS || socket.disconnected);
        assert.deepEqual([got.parts, socket.connected], [PARTS, true]);
      });

      test("a client that does not read is disconnected", async (t) => {
        const { socket } = await burst(t, route, 0);
        await until("it is disconnected", () => socket.disconnected);
      });

      test("a reader is disconnected at a limit that the user has set", async (t) => {
        const { socket, got } = await burst(t, route, 1 << 20, { clientMemoryBytes: LIMIT_BYTES });
        await until("it is disconnected", () => socket.disconnected);
        assert.ok(got.parts < PARTS);
      });
    });
  }
}
