// A reporter for `node --test`: one line for each file, then the slowest tests, the failures and the totals. If a file times out, it
// names the tests that were still running. With `ROOMCAST_REQUIRE_ALL=1`, a skipped test fails the run.

import { writeFileSync } from "node:fs";
import { basename, join, relative } from "node:path";
import { inspect } from "node:util";

const { TEST_COMMAND = "just test node", TEST_LOGS, TEST_SLOWEST = 10 } = process.env;
/** How many of a file's last output lines a failure shows. */
const SHOWN_LINES = 40;
/** How long the runner may take to exit after the report. */
const EXIT_MS = 5000;

export default async function* report(events) {
  const files = new Map();
  const totals = [];
  const times = [];
  for await (const { type, data } of events) {
    if (!data.file) {
      if (type === "test:diagnostic") totals.push(`# ${data.message}\n`);
      continue;
    }
    const path = relative(".", data.file);
    if (!files.has(path)) files.set(path, { running: new Set(), last: undefined, failures: [], output: "" });
    const file = files.get(path);
    const isFile = data.name === data.file || data.name === path;
    if (type === "test:stdout" || type === "test:stderr") {
      file.output += data.message;
    } else if (type === "test:diagnostic") {
      file.output += `${data.message}\n`;
    } else if (type === "test:dequeue" && !isFile) {
      file.running.add(data.name);
    } else if (type === "test:complete" && isFile) {
      yield `${data.details.passed ? "ok    " : "FAILED"} ${path} (${Math.round(data.details.duration_ms / 1000)} s)\n`;
    } else if (type === "test:complete") {
      file.running.delete(data.name);
      file.last = data.name;
      if (data.details.type !== "suite") times.push([data.details.duration_ms, `${path} > ${data.name}`]);
    } else if (type === "test:pass" && data.skip) {
      yield `SKIPPED ${path} > ${data.name}: ${data.skip}\n`;
      if (process.env.ROOMCAST_REQUIRE_ALL === "1") {
        file.failures.push(`${data.name}: skipped, because it needs ${data.skip}`);
        process.exitCode = 1;
      }
    } else if (type === "test:fail" && !data.todo && data.details.error.failureType !== "subtestsFailed") {
      const { error } = data.details;
      const name = isFile ? position(file) : data.name;
      file.failures.push(`${name}: ${error.cause instanceof Object ? inspect(error.cause) : error.message}`);
    }
  }
  for (const [ms, name] of times.sort(([a], [b]) => b - a).slice(0, TEST_SLOWEST)) {
    yield `${(ms / 1000).toFixed(1).padStart(7)} s  ${name}\n`;
  }
  for (const [path, { failures, output }] of files) {
    if (failures.length === 0) continue;
    if (output) yield keepOutput(path, output);
    for (const failure of failures) yield `\nFAILED ${path} > ${failure}\n`;
    yield `to repeat: ${TEST_COMMAND} ${basename(path, ".test.mjs")}\n`;
  }
  yield* totals;
  // The children of a file that has timed out can keep its pipes open, and the runner would wait for them.
  setTimeout(() => process.exit(), EXIT_MS).unref();
}

/** Returns the end of a file's output. The logs of the run get all of it. */
function keepOutput(path, output) {
  const log = TEST_LOGS && join(TEST_LOGS, `printed-${basename(path, ".test.mjs")}.txt`);
  if (log) writeFileSync(log, output);
  const last = output.split("\n").slice(-SHOWN_LINES).join("\n");
  return `\n--- ${path} printed last${log ? ` (all is in ${log})` : ""}:\n${last}`;
}

/** Where a file was when it failed. A test that blocks its thread can keep its own start from being reported. */
function position({ running, last }) {
  if (running.size > 0) return `in or after ${[...running].join(" > ")}`;
  return last ? `after ${last}` : "before its first test had ended";
}
