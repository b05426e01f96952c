// A shell between a container's first process and the server keeps the stop signal from it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { checkParent } from "../../dist/shutdown/parent.js";

const SHELL = "/bin/sh\0-c\0node server.mjs\0";

for (const [name, parent, files, warnings] of [
  ["the shell form of CMD", 1, { "1/cmdline": SHELL }, 1],
  [
    "npm start as process 1",
    7,
    { "7/cmdline": SHELL, "7/status": "Name:\tsh\nPPid:\t1\n", "1/cmdline": "npm start\0" },
    1,
  ],
  [
    "a shell that passes the signal on",
    1,
    { "1/cmdline": "sh\0-c\0trap 'kill $!' TERM; node server.mjs & wait\0" },
    0,
  ],
  [
    "a service of systemd",
    7,
    { "7/cmdline": SHELL, "7/status": "PPid:\t1\n", "1/cmdline": "/sbin/init\0" },
    0,
  ],
  [
    "npm start in a terminal",
    7,
    { "7/cmdline": SHELL, "7/status": "PPid:\t15\n", "1/cmdline": "npm start\0" },
    0,
  ],
  ["a system without /proc", 7, {}, 0],
]) {
  test(`${name} causes ${warnings ? "a" : "no"} warning`, (t) => {
    const { mock } = t.mock.method(process, "emitWarning", () => {});
    checkParent((file) => files[file] ?? assert.fail("no such file"), parent);
    assert.equal(mock.callCount(), warnings);
  });
}
