// Makes what is published on npm, in a folder: the package `roomcast`, and beside it the addon for this platform as a package of its
// own, which npm installs where it fits. Run it after `npm run build` and `npm run addon published`: `node pack.mjs FOLDER`. To try them,
// `npm install` both folders in a project.
//
// `node pack.mjs FOLDER BINARIES/linux-arm64 BINARIES/darwin-x64` packs these addons of `build-binaries.sh` instead.

import { copyFileSync, cpSync, mkdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { basename, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { getPlatform } from "./dist/addon-loader.js";
import { readLicences } from "./licences.mjs";

const here = fileURLToPath(new URL(".", import.meta.url));
const folder = resolve(process.argv[2]);
const binaries = process.argv.slice(3);
const { devDependencies: _, scripts: __, ...common } = JSON.parse(readFileSync(join(here, "package.json"), "utf8"));
// Trusted publishing needs the repository of the workflow in every manifest.
const { GITHUB_SERVER_URL, GITHUB_REPOSITORY } = process.env;
if (GITHUB_SERVER_URL && GITHUB_REPOSITORY) {
  common.repository = { type: "git", url: `git+${GITHUB_SERVER_URL}/${GITHUB_REPOSITORY}.git`, directory: "src/nodejs" };
}
const { version, license, repository } = common;

function write(name, manifest) {
  const to = join(folder, name);
  mkdirSync(to, { recursive: true });
  writeFileSync(join(to, "package.json"), `${JSON.stringify({ name, version, license, repository, ...manifest }, null, 2)}\n`);
  copyFileSync(join(here, "../../LICENSE"), join(to, "LICENSE"));
  return to;
}

const platforms = binaries.length ? binaries.map((from) => basename(from)) : [getPlatform()];
const optionalDependencies = Object.fromEntries(platforms.map((name) => [`roomcast-${name}`, version]));
const main = write("roomcast", { ...common, files: ["dist"], optionalDependencies });
cpSync(join(here, "dist"), join(main, "dist"), { recursive: true });
copyFileSync(join(here, "README.md"), join(main, "README.md"));

// A folder that is installed is only linked by npm, without its dependencies. These links are not published.
// On Windows, everyone may make junctions.
const modules = join(main, "node_modules");
rmSync(modules, { recursive: true, force: true });
mkdirSync(modules);
for (const name of Object.keys(common.dependencies)) {
  symlinkSync(join(here, "node_modules", name), join(modules, name), "junction");
}

for (const from of binaries.length ? binaries : [here]) {
  const platform = binaries.length ? basename(from) : getPlatform();
  const licences = binaries.length ? readFileSync(join(from, "THIRD-PARTY-LICENSES")) : readLicences();
  const [os, cpu, libc = "glibc"] = platform.split("-");
  const addon = write(`roomcast-${platform}`, {
    description: `The addon of roomcast for ${platform}`,
    main: "roomcast.node",
    files: ["roomcast.node", "THIRD-PARTY-LICENSES"],
    os: [os],
    cpu: [cpu],
    ...(os === "linux" ? { libc: [libc] } : {}),
  });
  writeFileSync(join(addon, "THIRD-PARTY-LICENSES"), licences);
  symlinkSync(addon, join(modules, `roomcast-${platform}`), "junction");
  const file = join(addon, "roomcast.node");
  // A server may have the old file loaded: it ends when that is overwritten.
  rmSync(file, { force: true });
  copyFileSync(join(from, "roomcast.node"), file);
}
