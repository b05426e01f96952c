// `node pack-release.mjs FROM TO` turns the packages of `pack.mjs` into those that users install by URL, without a registry.
//
// All addons go into `roomcast` itself, because package managers block install scripts and transitive URL dependencies. Those of macOS and
// Windows are also packages of their own: a platform may pass its trial after `roomcast` is attached, and that file is never replaced.

import { copyFileSync, cpSync, mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

/** The packages that a release may get later than `roomcast`. */
const SEPARATE = ["roomcast-darwin-x64", "roomcast-darwin-arm64", "roomcast-win32-x64"];

const [from, to] = process.argv.slice(2);
const main = join(to, "roomcast");
const names = readdirSync(from);

for (const name of names.filter((name) => name === "roomcast" || SEPARATE.includes(name))) {
  cpSync(join(from, name), join(to, name), {
    recursive: true,
    filter: (path) => path !== join(from, name, "node_modules"),
  });
}

const addons = names.filter((name) => name !== "roomcast");
mkdirSync(join(main, "addons"), { recursive: true });
for (const name of addons) {
  copyFileSync(join(from, name, "roomcast.node"), join(main, "addons", `${name}.node`));
}
// Each system links other crates.
const licences = new Set(
  addons.map((name) => readFileSync(join(from, name, "THIRD-PARTY-LICENSES"), "utf8")),
);
writeFileSync(join(main, "addons/THIRD-PARTY-LICENSES"), [...licences].join("\n"));

// Optional dependencies would be installed from the registry, where anybody could own these names. Optional peers are not, and they let
// strict package managers resolve an addon that the project has added. With an exact version, an update of `roomcast` alone would
// break `npm ci`, so the loader compares the versions instead.
const manifest = JSON.parse(readFileSync(join(main, "package.json"), "utf8"));
delete manifest.optionalDependencies;
for (const name of SEPARATE) {
  manifest.peerDependencies[name] = "*";
  manifest.peerDependenciesMeta[name] = { optional: true };
}
manifest.files.push("addons");
writeFileSync(join(main, "package.json"), `${JSON.stringify(manifest, null, 2)}\n`);
