// The key that signs replay tickets.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { createAdapter, rejoin } from "../../dist/index.js";
import { until } from "../cluster.mjs";
import { fieldWith, recordReplay } from "../support/page.mjs";

/** Configures the test's servers with certificate files. */
function useCertificates(t) {
  const cwd = mkdtempSync(join(tmpdir(), "roomcast-tickets-"));
  const make = (more) =>
    execFileSync(
      "openssl",
      `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes ${more}`.split(" "),
      { cwd, stdio: "ignore" },
    );
  make("-subj /CN=ca -keyout ca.key -out ca.crt");
  const extensions =
    "-addext subjectAltName=DNS:node.roomcast.roomcast -addext basicConstraints=critical,CA:FALSE";
  make(`-subj /CN=node -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key ${extensions}`);
  const files = { ROOMCAST_CERT_CA: "ca.crt", ROOMCAST_CERT: "tls.crt", ROOMCAST_CERT_KEY: "tls.key" };
  Object.entries(files).forEach(([name, file]) => (process.env[name] = join(cwd, file)));
  t.after(() => {
    Object.keys(files).forEach((name) => delete process.env[name]);
    rmSync(cwd, { recursive: true });
  });
}

/** Backdates a client's ticket for the room "board" to the start of its server, and signs it with the cluster name. */
function forge(ticket) {
  const signed = Buffer.concat([Buffer.from(ticket, "base64url").subarray(0, 6), Buffer.alloc(8)]);
  const text = Buffer.concat([Buffer.from("\0member\0"), signed, Buffer.from("/\0\x01board")]);
  return Buffer.concat([
    signed,
    createHmac("sha256", "roomcast").update(text).digest().subarray(0, 10),
  ]).toString("base64url");
}

async function assertRefusesForgery(t, options) {
  const http = createServer().listen(0, "127.0.0.1");
  const io = new Server(http, {
    adapter: createAdapter({ listen: "127.0.0.1:0", keepMissed: true, ...options }),
  });
  t.after(() => io.close());
  io.on("connection", (socket) => void rejoin(socket, "board"));
  await once(http, "listening");
  io.to("board").emit("said", "before the join");
  const visit = async (tickets) => {
    const socket = connect(`http://127.0.0.1:${http.address().port}`, {
      auth: { roomcast: fieldWith(tickets) },
      forceNew: true,
    });
    t.after(() => socket.close());
    const record = recordReplay(socket);
    await until("the room has a verdict", () => record.verdicts.has("board"));
    return { got: record.got, ticket: record.tickets.get("board"), verdict: record.verdicts.get("board") };
  };
  const { ticket } = await visit([]);
  const { got, verdict } = await visit([["board", forge(ticket)]]);
  assert.deepEqual({ got, verdict }, { got: [], verdict: "invalid" });
}

test("with certificates and no secret, replay does not start", (t) => {
  useCertificates(t);
  const start = () => new Server({ adapter: createAdapter({ listen: "127.0.0.1:0", keepMissed: true }) });
  assert.throws(start, /ROOMCAST_SECRET/);
});

test("with certificates and a secret, a ticket signed with the cluster name is rejected", async (t) => {
  useCertificates(t);
  await assertRefusesForgery(t, { secret: "5f".repeat(32) });
});

test("on a single server without a secret, a ticket signed with the cluster name is rejected", (t) =>
  assertRefusesForgery(t, {}));
