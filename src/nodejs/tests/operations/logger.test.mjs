// The log goes where the application's log goes.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Node } from "../../dist/index.js";
import { SECRET, until } from "../cluster.mjs";

const PACKAGE = fileURLToPath(new URL("../../dist/index.js", import.meta.url));
const UNKNOWN = /nothing reads the environment variable ROOMCAST_SEED: did you mean ROOMCAST_SEEDS\?/;

/** Runs a program in which the engine warns of a misspelled variable when the first node starts. */
function run(code) {
  const program = `const { Node } = require(${JSON.stringify(PACKAGE)}); const listen = "127.0.0.1:0"; ${code}`;
  return promisify(execFile)(process.execPath, ["-e", program], {
    env: { ...process.env, ROOMCAST_SEED: "x" },
    timeout: 60_000,
  });
}

const PRINTING = "{ warn: console.log, error: console.log }";

test("a logger gets the changes of the cluster and the warnings of this package, as methods", async (t) => {
  class Logger {
    lines = [];
    info(text) {
      this.lines.push(`info ${text}`);
    }
    warn(text) {
      this.lines.push(`warn ${text}`);
    }
    error(text) {
      this.lines.push(`error ${text}`);
    }
  }
  const logger = new Logger();
  const first = new Node({ listen: "127.0.0.1:0", secret: SECRET, logger, sedes: [] });
  const second = new Node({ listen: "127.0.0.1:0", secret: SECRET, seeds: [first.address], id: "second" });
  t.after(() => Promise.all([first.drain(), second.drain()]));
  assert.match(logger.lines[0], /^warn roomcast ignores unknown options: sedes/);
  await until("the join is logged", () =>
    logger.lines.some((line) => /^info roomcast: .*peer=second/.test(line)),
  );
});

test("a logger needs warn and error", () => {
  for (const logger of [null, true, console.log, { warn() {} }]) {
    assert.throws(
      () => new Node({ logger }),
      /invalid option logger: expected an object with the methods warn and error/,
    );
  }
});

for (const [name, code] of [
  ["the process exits at once", `new Node({ listen, logger: ${PRINTING} }); process.exit();`],
  ["the start fails", `try { new Node({ listen: "nowhere", logger: ${PRINTING} }); } catch {}`],
  [
    "the application has replaced process.stderr.write, as PM2 does",
    "process.stderr.write = (text) => process.stdout.write(text); new Node({ listen });",
  ],
]) {
  test(`the engine's warnings reach the application when ${name}`, async () => {
    const { stdout, stderr } = await run(code);
    assert.match(stdout, UNKNOWN);
    assert.equal(stdout.trim().split("\n").length, 1, stdout);
    assert.equal(stderr, "");
  });
}

for (const [name, logger] of [
  ["without a logger", "undefined"],
  ["if the logger throws", "{ warn() { throw new Error('closed'); }, error() {} }"],
  ["if the logger rejects", "{ async warn() { throw new Error('closed'); }, error() {} }"],
]) {
  test(`${name}, warnings go to standard error`, async () => {
    const { stderr } = await run(`new Node({ listen, logger: ${logger} });`);
    assert.match(stderr, UNKNOWN);
    assert.match(stderr, /^\S+ {2}WARN roomcast[^\n]*\n$/);
  });
}

test("variables that are loaded too late cause a warning", async () => {
  const { stderr } = await run(
    `new Node(); process.env.ROOMCAST_SECRET = "${SECRET}"; setTimeout(() => {}, 100);`,
  );
  assert.match(stderr, /started without ROOMCAST_SECRET, .*before you call createAdapter/);
});

test("at the exit, lines bypass the asynchronous stream of PM2", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "roomcast-log-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const file = join(folder, "error.log");
  await run(
    `process.env.pm_err_log_path = ${JSON.stringify(file)}; process.stderr.write = () => true; new Node({ listen }); process.exit();`,
  );
  assert.match(readFileSync(file, "utf8"), UNKNOWN);
});

test("the log returns to standard error when the thread with the logger has ended", async () => {
  const thread = `new (require(${JSON.stringify(PACKAGE)}).Node)({ listen: "127.0.0.1:0", logger: ${PRINTING} }); setInterval(() => {}, 1000);
    require("node:worker_threads").parentPort.postMessage(0);`;
  const { stderr } = await run(`
    const thread = new (require("node:worker_threads").Worker)(${JSON.stringify(thread)}, { eval: true });
    thread.once("message", async () => {
      await thread.terminate();
      const first = new Node({ listen, secret: "${SECRET}" });
      try {
        new Node({ listen, secret: "a7".repeat(32), seeds: [first.address] });
      } catch {}
    });`);
  assert.match(stderr, /failed to link|rejected an incoming connection/);
});
