// Applications outside the checkout, with the packed package and with the frameworks that `cluster-tests/frameworks` pins.

import {
  copyFileSync,
  cpSync,
  existsSync,
  linkSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  writeFileSync,
} from "node:fs";
import { rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join, posix } from "node:path";
import { after } from "node:test";
import { getPlatform } from "../../dist/addon-loader.js";
import { PACKAGE, REPOSITORY, pack, readJson, run } from "../support/project.mjs";

export const FRAMEWORKS = join(REPOSITORY, "cluster-tests/frameworks");
export const ADDON_PACKAGE = `roomcast-${getPlatform()}`;
/** npm writes this file last. */
const INSTALLED = join(FRAMEWORKS, "node_modules/.package-lock.json");
/** The options of a test that uses the frameworks. */
export const needsFrameworks = {
  skip:
    !existsSync(INSTALLED) &&
    "the packages of `cluster-tests/scripts/prepare.sh packages cluster-tests/frameworks`",
};

const scratch = mkdtempSync(join(tmpdir(), "roomcast-frameworks-"));
after(() => rm(scratch, { recursive: true }));
let published;

/** Installs roomcast as it is published: the tarball, and the addon in a package of its own. */
export function installPublished(modules) {
  if (!published) {
    const folder = makeFolder();
    run(process.execPath, [join(PACKAGE, "pack.mjs"), folder]);
    run("tar", ["-xf", pack(join(folder, "roomcast"), folder)], folder);
    published = folder;
  }
  linkTree(join(published, "package"), join(modules, "roomcast"));
  // Compressing the addon would take ten seconds.
  linkTree(join(published, ADDON_PACKAGE), join(modules, ADDON_PACKAGE));
}

/** Installs roomcast in the layout of a GitHub release. */
export function installFromRelease(modules) {
  const folder = makeFolder();
  const binaries = join(folder, getPlatform());
  cpSync(join(PACKAGE, "roomcast.node"), join(binaries, "roomcast.node"));
  writeFileSync(join(binaries, "THIRD-PARTY-LICENSES"), "");
  run(process.execPath, [join(PACKAGE, "pack.mjs"), "registry", binaries], folder);
  run(process.execPath, [join(PACKAGE, "pack-release.mjs"), "registry", modules], folder);
}

/** Installs roomcast in the layout of a git dependency. */
export function installFromGit(modules) {
  for (const path of ["package.json", ...readJson(join(REPOSITORY, "package.json")).files]) {
    cpSync(join(REPOSITORY, path), join(modules, "roomcast", path), { recursive: true });
  }
}

/** Creates an application with these files, by path, and with only these packages and their dependencies. Returns its folder. */
export function makeApplication(packages, files, install = installPublished) {
  const folder = makeFolder();
  for (const path of withDependencies([
    ...packages,
    ...Object.keys(readJson(join(PACKAGE, "package.json")).dependencies),
  ])) {
    linkTree(join(FRAMEWORKS, path), join(folder, path));
  }
  install(join(folder, "node_modules"));
  for (const [path, text] of Object.entries({ "package.json": "{}", ...files })) {
    mkdirSync(dirname(join(folder, path)), { recursive: true });
    writeFileSync(join(folder, path), text);
  }
  return folder;
}

/** Copies these paths of the output to a new folder, and removes the application, so that no absolute path into it works. */
export async function deploy(application, output, paths = ["."]) {
  const folder = makeFolder();
  for (const path of paths) {
    cpSync(join(application, output, path), join(folder, path), { recursive: true, verbatimSymlinks: true });
  }
  await rm(application, { recursive: true });
  return folder;
}

function makeFolder() {
  return mkdtempSync(join(scratch, "app-"));
}

/** The paths of the installed packages that npm would install for these names. */
function withDependencies(names) {
  const { packages } = readJson(INSTALLED);
  const paths = new Set(names.map((name) => `node_modules/${name}`));
  const add = (name, from) => {
    const path = posix.join(from, "node_modules", name);
    if (packages[path]) paths.add(path);
    else if (from !== ".") add(name, posix.dirname(from));
  };
  for (const path of paths) {
    const {
      dependencies,
      optionalDependencies,
      peerDependencies = {},
      peerDependenciesMeta = {},
    } = packages[path];
    const peers = Object.keys(peerDependencies).filter((name) => !peerDependenciesMeta[name]?.optional);
    [...Object.keys({ ...dependencies, ...optionalDependencies }), ...peers].forEach((name) =>
      add(name, path),
    );
  }
  return paths;
}

/** Copies a folder with hard links where possible. Build tools treat a package behind a symbolic link as source code. */
function linkTree(from, to) {
  mkdirSync(to, { recursive: true });
  for (const entry of readdirSync(from, { withFileTypes: true })) {
    const paths = [from, to].map((folder) => join(folder, entry.name));
    if (entry.isDirectory()) {
      linkTree(...paths);
    } else if (entry.isFile() && !existsSync(paths[1])) {
      try {
        linkSync(...paths);
      } catch {
        copyFileSync(...paths);
      }
    }
  }
}
