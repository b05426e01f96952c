// The npm package of a GitHub release selects the addon of each platform. Here, an addon is a text file with its platform's name.

import assert from "node:assert/strict";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, test } from "node:test";
import { runInNewContext } from "node:vm";
import { PACKAGE, REPOSITORY, end, readJson, run } from "../support/project.mjs";

const LINUX = ["linux-x64", "linux-x64-musl", "linux-arm64", "linux-arm64-musl"];
const OTHERS = ["darwin-arm64", "darwin-x64", "win32-x64"];
const PLATFORMS = [...LINUX, ...OTHERS];
const FAILED = "win32-x64";
const PASSED = PLATFORMS.filter((platform) => platform !== FAILED);

const scratch = mkdtempSync(join(tmpdir(), "roomcast-release-"));
after(() => rmSync(scratch, { recursive: true }));
const complete = assemble(PLATFORMS);
const partial = assemble(PASSED);
const manifest = readJson(join(partial, "release/roomcast/package.json"));

test("the package alone has the addon of each platform that has passed, with and without /proc", () => {
  for (const [release, platforms] of [
    [complete, PLATFORMS],
    [partial, PASSED],
  ]) {
    const project = install(release);
    for (const platform of platforms) {
      const maps = platform.endsWith("-musl") ? "/lib/ld-musl.so.1" : "/lib/libc.so.6";
      assert.equal(loadOn(project, platform), platform);
      assert.equal(loadOn(project, platform, { maps }), platform);
    }
  }
});

test("a failed platform is told that its addon is missing, and can add it from a later run", () => {
  assert.throws(
    () => loadOn(install(partial), FAILED),
    ({ message }) => {
      assert.match(
        message,
        /^the addon of roomcast for win32-x64 cannot be loaded because it is not installed/,
      );
      assert.match(message, /: install the package roomcast-win32-x64 .* `npm install --save-optional URL`/);
      assert.doesNotMatch(message, /bundle|external/);
      return true;
    },
  );
  const [project, name] = [install(partial), `roomcast-${FAILED}`];
  cpSync(join(complete, "release", name), join(project, "node_modules", name), { recursive: true });
  assert.equal(loadOn(project, FAILED), FAILED);
  assert.deepEqual(
    [manifest.peerDependencies[name], manifest.peerDependenciesMeta[name]],
    ["*", { optional: true }],
  );

  const file = join(project, "node_modules", name, "package.json");
  writeFileSync(file, JSON.stringify({ ...readJson(file), version: "0.7.0" }));
  assert.throws(
    () => loadOn(project, FAILED),
    /it has version 0\.7\.0, .* update the package roomcast-win32-x64/,
  );
});

test("nobody is sent to a package that no release has", () => {
  const project = install(complete);
  assert.throws(() => loadOn(project, "freebsd-x64"), /no release has one for this platform/);
  rmSync(join(project, "node_modules/roomcast/addons/roomcast-linux-x64.node"));
  assert.throws(() => loadOn(project, "linux-x64"), /build the application where you deploy it/);
});

test("only a bundle is told to mark roomcast as external", () => {
  const project = install(complete);
  for (const __dirname of [join(project, "out"), undefined]) {
    assert.throws(
      () => loadOn(project, FAILED, { globals: { __dirname } }),
      /from a bundle .* mark roomcast as external/,
    );
  }
});

test("an addon that the system refuses is not reported as missing", () => {
  const project = install(complete);
  const code = 'require("./node_modules/roomcast/dist/addon-loader.js").loadAddon()';
  const { stderr } = end(process.execPath, ["-e", code], project);
  assert.match(stderr, /^Error: .* cannot be loaded \(.*\.node.*\): install roomcast again on this machine/m);
});

test("the package runs no script, and takes no addon from a registry", () => {
  assert.deepEqual([manifest.scripts, manifest.optionalDependencies], [undefined, undefined]);
});

test("macOS and Windows also have packages of their own, if they have passed", () => {
  const packages = (release) => readdirSync(join(release, "release")).sort();
  assert.deepEqual(packages(complete), ["roomcast", ...OTHERS.map((platform) => `roomcast-${platform}`)]);
  assert.deepEqual(packages(partial), ["roomcast", "roomcast-darwin-arm64", "roomcast-darwin-x64"]);
});

test("the package has the licences of each system once", () => {
  const licences = readFileSync(join(complete, "release/roomcast/addons/THIRD-PARTY-LICENSES"), "utf8");
  assert.deepEqual(licences.split("\n").sort(), ["darwin", "linux", "win32"]);
});

test("the registry's package lists only the platforms that have passed", () => {
  const { optionalDependencies } = readJson(join(partial, "registry/roomcast/package.json"));
  assert.deepEqual(
    Object.keys(optionalDependencies),
    PASSED.map((platform) => `roomcast-${platform}`),
  );
});

test("the manual's download URLs have the current version", () => {
  const guides = ["docs/install.md", "src/nodejs/README.md", "src/python/README.md"];
  for (const page of [...guides, "README.md", "docs/tutorial.md"]) {
    const urls = readFileSync(join(REPOSITORY, page), "utf8").match(/\/releases\/download\/\S+/g);
    if (!urls && !guides.includes(page)) continue;
    assert.deepEqual([...new Set(urls.join().match(/\d+\.\d+\.\d+/g))], [manifest.version], page);
  }
});

/** Returns a folder with the packages for these platforms, in `registry` and `release`. */
function assemble(platforms) {
  const folder = mkdtempSync(join(scratch, "release-"));
  for (const platform of platforms) {
    mkdirSync(join(folder, platform));
    writeFileSync(join(folder, platform, "roomcast.node"), platform);
    writeFileSync(join(folder, platform, "THIRD-PARTY-LICENSES"), platform.split("-")[0]);
  }
  run(process.execPath, [join(PACKAGE, "pack.mjs"), "registry", ...platforms], folder);
  run(process.execPath, [join(PACKAGE, "pack-release.mjs"), "registry", "release"], folder);
  return folder;
}

/** Returns a project with only the package `roomcast` of a release. */
function install(release) {
  const project = mkdtempSync(join(scratch, "project-"));
  cpSync(join(release, "release/roomcast"), join(project, "node_modules/roomcast"), { recursive: true });
  return project;
}

/** Runs the loader as on this platform, with `maps` as the content of `/proc/self/maps`. */
function loadOn(folder, name, { maps, globals } = {}) {
  const [platform, arch, musl] = name.split("-");
  const file = join(folder, "node_modules/roomcast/dist/addon-loader.js");
  const require = createRequire(file);
  const modules = {
    os: { platform: () => platform, arch: () => arch },
    "node:fs": { ...require("node:fs"), readFileSync: () => maps ?? readFileSync(join(folder, "missing")) },
    "node:path": require("node:path"),
  };
  const context = {
    exports: {},
    __dirname: dirname(file),
    process: {
      platform,
      arch,
      report: { getReport: () => ({ header: musl ? {} : { glibcVersionRuntime: "2.17" } }) },
    },
    require: (id) =>
      modules[id] ?? (id.endsWith(".json") ? JSON.parse : String)(readFileSync(require.resolve(id))),
    ...globals,
  };
  runInNewContext(readFileSync(file, "utf8"), context);
  return context.exports.loadAddon();
}
