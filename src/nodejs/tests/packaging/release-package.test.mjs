// The npm package of a GitHub release selects the addon of each platform. Here, an addon is a text file with its platform's name.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, test } from "node:test";
import { runInNewContext } from "node:vm";
import { PACKAGE, REPOSITORY, readJson, run } from "../support/project.mjs";

const PLATFORMS = ["linux-x64", "linux-x64-musl", "linux-arm64", "linux-arm64-musl", "darwin-arm64"];
const folder = mkdtempSync(join(tmpdir(), "roomcast-release-"));
after(() => rmSync(folder, { recursive: true }));
for (const platform of PLATFORMS) {
  mkdirSync(join(folder, platform));
  writeFileSync(join(folder, platform, "roomcast.node"), platform);
  writeFileSync(join(folder, platform, "THIRD-PARTY-LICENSES"), "");
}
run(process.execPath, [join(PACKAGE, "pack.mjs"), "registry", ...PLATFORMS], folder);
run(process.execPath, [join(PACKAGE, "pack-release.mjs"), "registry", "node_modules"], folder);
const manifest = readJson(join(folder, "node_modules/roomcast/package.json"));

test("each platform loads its own addon, with and without /proc", () => {
  for (const platform of PLATFORMS) {
    assert.equal(loadOn(platform), platform);
    assert.equal(
      loadOn(platform, platform.endsWith("-musl") ? "/lib/ld-musl.so.1" : "/lib/libc.so.6"),
      platform,
    );
  }
  assert.throws(
    () => loadOn("win32-x64"),
    /install the package roomcast-win32-x64 .* `npm install --save-optional URL`/,
  );
});

test("the package runs no script, and takes no addon from a registry", () => {
  assert.deepEqual([manifest.scripts, manifest.optionalDependencies], [undefined, undefined]);
  assert.deepEqual(readdirSync(join(folder, "node_modules")).sort(), ["roomcast", "roomcast-darwin-arm64"]);
});

test("the manual's download URLs have the current version", () => {
  const guides = ["docs/install.md", "src/nodejs/README.md", "src/python/README.md"];
  for (const page of [...guides, "README.md", "docs/tutorial.md"]) {
    const urls = readFileSync(join(REPOSITORY, page), "utf8").match(/\/releases\/download\/\S+/g);
    if (!urls && !guides.includes(page)) continue;
    assert.deepEqual([...new Set(urls.join().match(/\d+\.\d+\.\d+/g))], [manifest.version], page);
  }
});

/** Runs the loader as on this platform, with this content of `/proc/self/maps`. */
function loadOn(name, maps) {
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
    require: (id) => modules[id] ?? readFileSync(require.resolve(id), "utf8"),
  };
  runInNewContext(readFileSync(file, "utf8"), context);
  return context.exports.loadAddon();
}
