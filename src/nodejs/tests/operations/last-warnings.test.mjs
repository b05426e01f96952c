// The last warnings of a process are not lost in a logger that writes later.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { startProgram } from "../support/program.mjs";

/** A logger that would print after so many milliseconds. */
const delayed = (ms) =>
  `Object.fromEntries(["warn", "error"].map((level) => [level, (text) => void setTimeout(console.log, ${ms}, text)]))`;
const NEVER = delayed(600_000);
const serve = (logger) =>
  `const io = new Server(createServer(), { adapter: createAdapter({ logger: ${logger} }) });`;
const STOP = 'process.emit("SIGTERM");';
const FAIL = `closeOnSignal(io, { afterClose: () => { throw new Error("on purpose"); } }); ${STOP}`;
const count = (text, part) => text.split(part).length - 1;

describe(
  "the last warnings",
  { skip: process.platform === "win32" && "a Unix system", concurrency: 3 },
  () => {
    for (const [name, source, warning, code] of [
      ["a step fails", FAIL, "afterClose failed", 1],
      [
        "the deadline passes",
        `closeOnSignal(io, { deadlineMs: 100, beforeClose: never }); ${STOP}`,
        "was still waiting for",
        1,
      ],
      [
        "a second signal comes",
        `closeOnSignal(io, { beforeClose: never }); setInterval(() => { ${STOP} }, 100);`,
        "a second signal",
        143,
      ],
      ["another handler exits", `closeOnSignal(io); ${STOP} process.exit();`, "the process exited while", 0],
      [
        "a worker's primary ends",
        'if (cluster.isPrimary) cluster.fork().on("message", () => process.exit()); else { closeOnSignal(io); process.send(0); }',
        "its primary has ended",
        0,
      ],
    ]) {
      test(`reach standard error when ${name}`, async (t) => {
        const program = startProgram(t, serve(NEVER) + source);
        assert.equal(await program.ended, code);
        assert.equal(count(program.stderr, warning), 1);
      });
    }

    test("also reach a logger that needs a moment", async (t) => {
      const program = startProgram(t, serve(delayed(20)) + FAIL);
      assert.equal(await program.ended, 1);
      assert.match(program.stdout, /on purpose/);
    });

    for (const [name, logger] of [
      ["is the console", "console"],
      ["rejects them", "{ warn: async () => { throw new Error(); }, error() {} }"],
    ]) {
      test(`are not repeated if the logger ${name}`, async (t) => {
        const program = startProgram(t, serve(logger) + FAIL);
        assert.equal(await program.ended, 1);
        assert.equal(count(program.stderr, "afterClose failed"), 1);
      });
    }

    for (const method of ["write", "flush"]) {
      test(`of the engine bypass a logger with the method ${method} when the application exits`, async (t) => {
        const program = startProgram(
          t,
          `new Node({ logger: { ...${NEVER}, ${method}() {} } }); process.exit();`,
          { ROOMCAST_SEED: "x" },
        );
        assert.equal(await program.ended, 0);
        assert.equal(count(program.stderr, "nothing reads the environment variable"), 1);
      });
    }
  },
);
