// A user's project: outside the checkout, with packages installed by npm.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { cpSync, mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";
import { fileURLToPath } from "node:url";

export const PACKAGE = fileURLToPath(new URL("../..", import.meta.url));
export const REPOSITORY = join(PACKAGE, "../..");

/** Creates a project with this package's development dependencies. Its folder is removed after the test file has run. */
export function makeProject() {
  const folder = mkdtempSync(join(tmpdir(), "roomcast-project-"));
  // `rmSync` would take ten times as long. Windows cannot remove a file that is in use, which must not fail a release's trial.
  after(() => rm(folder, { recursive: true }).catch(console.warn));
  const { devDependencies } = readJson(join(PACKAGE, "package.json"));
  writeFileSync(
    join(folder, "package.json"),
    JSON.stringify({ type: "module", dependencies: devDependencies }),
  );
  cpSync(join(PACKAGE, "node_modules"), join(folder, "node_modules"), { recursive: true });
  return folder;
}

/** Installs packages, each given as a path. Their dependencies are already installed, so no registry is contacted. */
export function install(project, ...paths) {
  run("npm", ["install", "--offline", "--no-audit", "--no-fund", ...paths], project);
}

/** Packs a folder as it is, without its scripts: they would build the addon. Returns the path of the tarball. */
export function pack(folder, to) {
  // npm 12 prints an object, and older versions an array.
  const [{ filename }] = Object.values(
    JSON.parse(run("npm", ["pack", "--ignore-scripts", "--json", "--pack-destination", to], folder)),
  );
  return join(to, filename);
}

/** Runs a program, asserts that it succeeds, and returns its standard output. */
export function run(command, args, cwd) {
  const { error, status, stdout, stderr } = end(command, args, cwd);
  assert.deepEqual(
    { error, status },
    { error: undefined, status: 0 },
    `${command} ${args.join(" ")}\n${stdout}${stderr}`,
  );
  return stdout;
}

/** Runs a program and returns the result, even if it fails. */
export function end(command, args, cwd) {
  // On Windows, only a shell finds npm.
  const shell = process.platform === "win32" && ["npm", "npx"].includes(command);
  return spawnSync(command, args, { cwd, encoding: "utf8", shell });
}

export function readJson(path) {
  return JSON.parse(readFileSync(path, "utf8"));
}
