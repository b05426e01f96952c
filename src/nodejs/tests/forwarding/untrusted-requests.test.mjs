// An owner trusts a forwarded connection, so nothing that a client sends may pass for the forwarding server's word.
// `cluster-tests/contract/test_odd_requests.py` sends random requests through all languages.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { IncomingMessage, createServer, get } from "node:http";
import { Socket, connect } from "node:net";
import { tmpdir } from "node:os";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import { platform } from "../../dist/forwarding/pipes.js";
import { restoreState } from "../../dist/forwarding/request-state.js";
import { until } from "../cluster.mjs";
import { closeAll, heldBy, roomOf, route, startKeyedCluster } from "../keys/keyed-servers.mjs";
import { begin } from "../support/polling.mjs";

const UPGRADE =
  "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
const ENGINE = "/socket.io/?EIO=4&transport=";

/** @type {(target: string, headers?: string) => string} */
const head = (target, headers = "") => `GET ${target} HTTP/1.1\r\nHost: x\r\n${headers}\r\n`;

describe("requests that reach the wrong server", { timeout: 200_000 }, () => {
  let owner, front;
  /** Lets the two servers read different keys. */
  let keyOf = roomOf;

  before(async () => {
    const createHttp = (listener) =>
      Object.assign(createServer({ maxHeaderSize: 1 << 20 }, listener), { maxHeadersCount: 0 });
    [owner, front] = await startKeyedCluster(2, { createHttp, keys: { keyOf: (req) => keyOf(req) } });
  });

  after(() => closeAll([owner, front]));

  /** @type {(request: string) => Socket} */
  function send(request) {
    const client = connect(front.http.address().port, "127.0.0.1").on("error", () => {});
    client.write(request);
    return client;
  }

  /** @type {(request: string) => Promise<number>} */
  async function statusOf(request) {
    const client = send(request);
    const [response] = await once(client, "data");
    client.destroy();
    return Number(String(response).split(" ")[1]);
  }

  for (const [path, hasDescriptors] of Object.entries({ descriptor: true, pipe: false })) {
    test(`an owner gets a client's bytes after an upgrade only if it answers 101: ${path}`, async (t) => {
      t.mock.property(platform, "hasDescriptors", hasDescriptors);
      for (const status of [101, 200, 400]) {
        for (const [early, late] of [
          ["early", "late"],
          ["", "late"],
        ]) {
          const upgraded = once(owner.http, "upgrade");
          const client = send(head(`/own?room=${await heldBy(owner)}`, UPGRADE) + early);
          const [, socket, rest] = await upgraded;
          const received = text(socket);
          socket.write(`HTTP/1.1 ${status} Text\r\nContent-Length: 0\r\n\r\n`);
          assert.match(String(await once(client, "data")), new RegExp(`^HTTP/1.1 ${status}`));
          client.end(late);
          assert.equal(rest + (await received), status === 101 ? early + late : "");
          client.destroy();
        }
      }
    });
  }

  test("an owner refuses a request whose session id it reads differently", async (t) => {
    const [id, other] = [await begin(owner.url), await begin(owner.url)];
    const sessions = owner.io.engine.clientsCount;
    for (const [transport, headers] of Object.entries({ polling: "", websocket: UPGRADE })) {
      for (const query of ["", `&sid=${other}`]) {
        // Middleware can give Socket.IO another query than the URL has.
        const misread = (req) => (req._query = { sid: id });
        const event = headers ? "upgrade" : "request";
        front.http.prependOnceListener(event, misread);
        t.after(() => front.http.off(event, misread));
        assert.equal(await statusOf(head(ENGINE + transport + query, headers)), 400);
      }
    }
    assert.equal(owner.io.engine.clientsCount, sessions);
  });

  test("a holder refuses a request whose key it reads differently", async (t) => {
    const key = await heldBy(owner);
    t.after(() => (keyOf = roomOf));
    for (const [read, status] of [
      [key, 200],
      ["another", 400],
      [undefined, 400],
    ]) {
      const keys = [key, read];
      keyOf = () => keys.shift();
      assert.equal(await statusOf(head("/")), status);
    }
  });

  test("a request with too many headers gets 431, and an upgrade with a body 400", async () => {
    const many = Array.from({ length: 30_000 }, (_, number) => `h${number}: b\r\n`).join("");
    const [id, key] = [await begin(owner.url), await heldBy(owner)];
    assert.equal(await statusOf(head(`${ENGINE}polling&sid=${id}`, many)), 431);
    for (const target of [`${ENGINE}websocket&sid=${id}`, `${ENGINE}websocket&room=${key}`]) {
      assert.equal(await statusOf(head(target, UPGRADE + many)), 431);
      assert.equal(await statusOf(`${head(target, `${UPGRADE}Content-Length: 2\r\n`)}40`), 400);
      assert.equal(await statusOf(head(target, UPGRADE)), 101);
    }
  });

  test("a client's address travels as it is, also with a zone", async () => {
    const path = `${route(({ socket }, res) => res.end(socket.remoteAddress))}?room=${await heldBy(owner)}`;
    front.http.prependOnceListener("connection", (socket) =>
      Object.defineProperty(socket, "remoteAddress", { value: "fe80::7%eth0" }),
    );
    const [response] = await once(get(front.url + path, { agent: false }), "response");
    assert.equal(await text(response), "fe80::7%eth0");
  });

  test("a client of a Unix socket has no address on the holder", async (t) => {
    const folder = mkdtempSync(`${tmpdir()}/rc`);
    const unix = createServer().listen(`${folder}/socket`);
    t.after(() => (unix.close(), rmSync(folder, { recursive: true })));
    unix.on("request", (req, res) => front.http.emit("request", req, res));
    await until("it listens", () => unix.listening);
    const describe = ({ socket }, res, name) =>
      res.end(`${name} ${socket.remoteAddress} ${socket.remotePort}`);
    const path = `${route(describe)}?room=${await heldBy(owner)}`;
    const [response] = await once(get({ socketPath: unix.address(), path, agent: false }), "response");
    assert.equal(await text(response), "a undefined undefined");
  });
});

test("an unreadable state is refused, and throws nothing", () => {
  for (const state of ["!", "null", "{}", '{"headers":{},"values":{"a":["bigint","x"]}}']) {
    const req = new IncomingMessage(new Socket());
    req.headers["roomcast-request"] = btoa(state);
    assert.equal(restoreState(req, undefined), false, state);
  }
});
