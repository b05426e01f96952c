// Discovery with a function that returns the seeds.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { Node } from "../../dist/index.js";
import { SECRET, listen, startClient, startServer, until } from "../cluster.mjs";

const LIMIT = { timeout: 120_000 };

function start(t, seeds) {
  const node = new Node({ listen: "127.0.0.1:0", secret: SECRET, seeds });
  t.after(() => node.drain());
  return node;
}

/** Returns a function that waits until a server's status reports the given error from its seed function. */
function errorsOf(node) {
  const url = `http://${node.serveStatus("127.0.0.1:0")}/status`;
  return async (error) => {
    await until(error, async () => (await (await fetch(url)).json()).seeds[0].last_error?.startsWith(error));
    assert.notEqual(node.whyNotReady(), null);
  };
}

const ids = (node) => node.members().map(({ id }) => id);

test("a server is not ready until the seed function returns, and is linked once ready", LIMIT, async (t) => {
  const first = start(t, []);
  let answer;
  const second = start(t, () => new Promise((resolve) => (answer = resolve)));
  assert.notEqual(second.whyNotReady(), null);
  await errorsOf(second)("no answer within 5s");
  answer([`localhost:${first.address.split(":")[1]}`]);
  await second.ready();
  assert.deepEqual(ids(second), [second.id, first.id]);
});

test(
  "a server whose function lists no other server starts the cluster, and discovers seeds listed later",
  LIMIT,
  async (t) => {
    const listed = [];
    const node = start(t, () => [node.address, ...listed]);
    await node.ready();
    const other = start(t, async () => []);
    await other.ready();
    listed.push(other.address);
    await until("they have met", () => ids(node).includes(other.id) && ids(other).includes(node.id));
  },
);

test("errors are reported like DNS errors, and the function is retried", LIMIT, async (t) => {
  const first = start(t, []);
  let seeds = () => Promise.reject(new Error("the database\nis down", { cause: { code: "ECONNREFUSED" } }));
  const node = start(t, () => seeds());
  const reports = errorsOf(node);
  await reports("the database is down: ECONNREFUSED");
  seeds = () => [{ address: first.address }];
  await reports("expected it to return an array of strings");
  seeds = () => ["127.0.0.1"];
  await reports('invalid seed "127.0.0.1"');
  seeds = () => [first.address];
  await node.ready();
  assert.deepEqual(ids(node), [node.id, first.id]);
});

test("`ready` rejects if the server drains first", LIMIT, async (t) => {
  const node = start(t, () => new Promise(() => {}));
  await Promise.all([assert.rejects(node.ready(), /has left the cluster/), node.drain()]);
});

test("an emit-only script waits for its seed function", LIMIT, async (t) => {
  const server = await startServer();
  t.after(() => server.io.close());
  const got = listen((await startClient(server)).client, "said");
  const script = `
    const seeds = () => new Promise((resolve) => setTimeout(resolve, 300, ["${server.node.address}"]));
    new (require("./dist").Emitter)({ seeds, secret: "${SECRET}" }).emit("said", "hello");`;
  await promisify(execFile)(process.execPath, ["--eval", script], { cwd: new URL("../..", import.meta.url) });
  await until("it has arrived", () => got.length > 0);
  assert.deepEqual(got, [["hello"]]);
});
