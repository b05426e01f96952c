// Keeps the tests in the file `LEFT_OUT` from running, for `test-released-suites.sh`. It is imported before each test file.

import { appendFileSync, readFileSync } from "node:fs";
import { basename } from "node:path";
import { beforeEach } from "node:test";
import { setImmediate } from "node:timers/promises";

const { LEFT_OUT, LEFT_OUT_MATCHES } = process.env;
const file = basename(process.argv[1] ?? "");
const lines = readFileSync(LEFT_OUT, "utf8").split("\n");
const entries = new Map(
  lines.filter((line) => line.startsWith(`${file}\t`)).map((line) => [line.split("\t")[1], line]),
);

// The programs that a test forks start as they do without this module.
process.execArgv = process.execArgv.filter((argument) => !argument.endsWith("leave-out.mjs"));

if (leavesOut("*")) process.exit();
if (entries.size > 0) {
  // Concurrent tests share a hook's error, so each one gets its own turn of the event loop for the next hook.
  beforeEach(() => setImmediate());
  beforeEach((t) => {
    if (!leavesOut(t.fullName)) return;
    // `--test-skip-pattern` would not report which entries match. A hook that throws keeps the test from running, and the failure of a TODO does not count.
    t.todo();
    throw new Error("left out");
  });
}

function leavesOut(name) {
  if (entries.has(name)) appendFileSync(LEFT_OUT_MATCHES, `${entries.get(name)}\t${name}\n`);
  return entries.has(name);
}
