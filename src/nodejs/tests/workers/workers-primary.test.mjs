// A server that is created before the fork also exists in the primary of node:cluster.

import assert from "node:assert/strict";
import cluster from "node:cluster";
import { once } from "node:events";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { Server } from "socket.io";
import { createAdapter } from "../../dist/index.js";

test("a primary warns once if its broadcasts cannot reach its workers", async (t) => {
  const warnings = [];
  const logger = { warn: (text) => warnings.push(text), error: (text) => warnings.push(text) };
  const start = (options) => {
    const io = new Server({ adapter: createAdapter({ logger, ...options }) });
    t.after(() => io.of("/").adapter.node.drain());
    return io;
  };
  const count = () => warnings.filter((text) => /primary.*findWorkers: "name"/.test(text)).length;
  const [io, apart] = [start(), start({ findWorkers: false })];
  io.emit("before the fork");
  cluster.setupPrimary({ exec: fileURLToPath(new URL("../ports.mjs", import.meta.url)), execArgv: [] });
  const worker = cluster.fork();
  t.after(() => worker.process.kill("SIGKILL") && once(worker, "exit"));
  io.local.emit("local");
  apart.emit("apart");
  assert.equal(count(), 0);
  io.emit("first");
  io.emit("second");
  assert.equal(count(), 1);
});
