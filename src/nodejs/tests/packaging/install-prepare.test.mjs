// The script that npm runs when it installs the package from the repository URL, tested with a stub `npm` that records its calls.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { REPOSITORY, readJson } from "../support/project.mjs";

const BUILD = ["install --include=dev --no-audit --no-fund", "run addon", "run build -- --noCheck"];

/** Runs the script, optionally with one npm command failing. Returns the exit status and the npm commands that were called. */
function prepare(variables, failing = "nothing") {
  const folder = mkdtempSync(join(tmpdir(), "roomcast-prepare-"));
  const notes = join(folder, "notes");
  writeFileSync(notes, "");
  writeFileSync(join(folder, "npm"), `#!/bin/sh\necho "$*" >> ${notes}\n[ "$*" != "${failing}" ]\n`, {
    mode: 0o755,
  });
  const unset = { _PACOTE_NO_PREPARE_: "", npm_package_resolved: "" };
  const env = { ...process.env, ...unset, ...variables, PATH: `${folder}:${process.env.PATH}` };
  const script = readJson(join(REPOSITORY, "package.json")).scripts.prepare;
  const { status } = spawnSync("sh", ["-c", script], { cwd: REPOSITORY, env });
  const commands = readFileSync(notes, "utf8").split("\n").filter(Boolean).sort();
  rmSync(folder, { recursive: true });
  return { status, commands };
}

test("the first of npm's two invocations builds nothing, and the second builds everything", () => {
  assert.deepEqual(prepare({ _PACOTE_NO_PREPARE_: "git+file:///a" }), { status: 0, commands: [] });
  assert.deepEqual(prepare({ npm_package_resolved: "/a" }), { status: 0, commands: BUILD });
  // As a dependency of a package that npm also installs from git.
  const nested = { _PACOTE_NO_PREPARE_: "git+file:///b", npm_package_resolved: "/a" };
  assert.deepEqual(prepare(nested), { status: 0, commands: BUILD });
});

test("the installation fails if a build step fails", () => {
  for (const command of BUILD) {
    assert.equal(prepare({}, command).status, 1, command);
  }
});
