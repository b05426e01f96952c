// `node pack-release.mjs FROM TO` turns the packages of `pack.mjs` into those that users install by URL, without a registry.
//
// The Linux addons move into `roomcast` itself, because package managers block install scripts and transitive URL dependencies. The others
// stay packages of their own: they are built later, and a file whose hash is in lock files cannot be replaced.

import { copyFileSync, cpSync, mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

const [from, to] = process.argv.slice(2);
const main = join(to, "roomcast");
/** @type {(name: string) => boolean} */
const isIncluded = (name) => name.startsWith("roomcast-linux-");

mkdirSync(join(main, "addons"), { recursive: true });
for (const name of readdirSync(from)) {
  if (isIncluded(name)) {
    copyFileSync(join(from, name, "roomcast.node"), join(main, "addons", `${name}.node`));
    copyFileSync(join(from, name, "THIRD-PARTY-LICENSES"), join(main, "addons/THIRD-PARTY-LICENSES"));
  } else {
    cpSync(join(from, name), join(to, name), {
      recursive: true,
      filter: (path) => path !== join(from, name, "node_modules"),
    });
  }
}

// Optional dependencies would be installed from the registry, where anybody could own these names. Optional peers are not, and they let
// strict package managers resolve an addon that the project has added.
const { optionalDependencies, ...manifest } = JSON.parse(readFileSync(join(main, "package.json"), "utf8"));
for (const name of Object.keys(optionalDependencies).filter((name) => !isIncluded(name))) {
  manifest.peerDependencies[name] = manifest.version;
  manifest.peerDependenciesMeta[name] = { optional: true };
}
manifest.files.push("addons");
writeFileSync(join(main, "package.json"), `${JSON.stringify(manifest, null, 2)}\n`);
