// Finds and loads the addon: beside package.json if it was built from source, in `addons` if the package is the file of a GitHub release,
// and otherwise in the package for this platform.

/* eslint-disable @typescript-eslint/no-require-imports -- the path of the addon is known only at run time */

import { existsSync, readFileSync } from "node:fs";
import { isAbsolute, join } from "node:path";
// Compiles to a plain `require`, which file tracers understand.
import os = require("os");

/** The platforms for which a release can have an addon. */
const PLATFORMS = /^(linux-(x64|arm64)(-musl)?|darwin-(x64|arm64)|win32-x64)$/;

/** The addon's package belongs to another version of roomcast. */
class VersionMismatch extends Error {}

/** Loads the addon, or throws an error that says how to install it. */
export function loadAddon(): unknown {
  try {
    const built = join(__dirname, "..", "roomcast.node");
    const file = existsSync(built) ? built : findIncluded();
    return file ? require(file) : loadPlatformPackage();
  } catch (error) {
    throw new Error(explain(error), { cause: error });
  }
}

/** The platform, as in the name of the addon's package. On Linux this creates a diagnostic report, which takes memory. */
export function getPlatform(): string {
  const host = `${process.platform}-${process.arch}`;
  if (process.platform !== "linux") {
    return host;
  }
  const report = process.report as typeof process.report & { excludeNetwork?: boolean };
  const { excludeNetwork } = report;
  // Otherwise Node.js blocks on a reverse DNS lookup for each connected address.
  report.excludeNetwork = true;
  const isMusl = !(report.getReport() as any).header.glibcVersionRuntime;
  report.excludeNetwork = excludeNetwork;
  return isMusl ? `${host}-musl` : host;
}

/** Names the likely cause of a failure to load the addon, and its remedy. */
function explain(error: unknown): string {
  const platform = getPlatform();
  const failure = `the addon of roomcast for ${platform} cannot be loaded`;
  const detail = String(error).split("\n")[0];
  if (error instanceof VersionMismatch) {
    return `${failure} because ${error.message}: update the package roomcast-${platform} to the same version, or remove it`;
  }
  if (isBundled()) {
    return `${failure} from a bundle (${detail}): mark roomcast as external, see docs/frameworks.md`;
  }
  if (!(error as NodeJS.ErrnoException).code?.endsWith("MODULE_NOT_FOUND")) {
    return `${failure} (${detail}): install roomcast again on this machine, or build it from source, see docs/install.md`;
  }
  if (!PLATFORMS.test(platform)) {
    return `${failure} because no release has one for this platform: see docs/install.md`;
  }
  if (process.platform === "linux" && existsSync(join(__dirname, "..", "addons"))) {
    return `${failure} because this copy has only the addons of other platforms: build the application where you deploy it, see docs/frameworks.md`;
  }
  return (
    `${failure} because it is not installed: install the package roomcast-${platform} from where you got roomcast. If a GitHub ` +
    "release has it as a separate file, add that with `npm install --save-optional URL`. Otherwise build roomcast from source, see " +
    "docs/install.md. npm leaves an addon's package out with --omit=optional and when node_modules comes from another platform"
  );
}

/** A bundler moves this code out of its file. In an ES module, `__dirname` does not even exist, and webpack can make it relative. */
function isBundled(): boolean {
  return (
    typeof __dirname === "undefined" ||
    !isAbsolute(__dirname) ||
    !existsSync(join(__dirname, "addon-loader.js"))
  );
}

/** The path of this platform's addon in `addons`, if it is there. Both paths are computed in place, for file tracers. */
function findIncluded(): string | undefined {
  const glibc = join(__dirname, "..", "addons", `roomcast-${os.platform()}-${os.arch()}.node`);
  const musl = join(__dirname, "..", "addons", `roomcast-${os.platform()}-${os.arch()}-musl.node`);
  if (!existsSync(glibc) && !existsSync(musl)) {
    return undefined;
  }
  // Trying one after the other is unsafe: musl may load an addon for glibc, and crash in it later.
  const file = isGlibcMapped() || !getPlatform().endsWith("-musl") ? glibc : musl;
  return existsSync(file) ? file : undefined;
}

/** Spares most processes the diagnostic report of `getPlatform`. */
function isGlibcMapped(): boolean {
  try {
    return readFileSync("/proc/self/maps", "latin1").includes("/libc.so.6");
  } catch {
    return false;
  }
}

/**
 * File tracers evaluate calls of `os`, but no parameters, and `@vercel/nft` not even `process.platform`. So both names are computed in place.
 * Literal names would make bundlers try to parse the addon.
 */
function loadPlatformPackage(): unknown {
  try {
    checkVersion(require(`roomcast-${os.platform()}-${os.arch()}/package.json`));
    return require(`roomcast-${os.platform()}-${os.arch()}`);
  } catch (error) {
    if (!getPlatform().endsWith("-musl")) {
      throw error;
    }
  }
  checkVersion(require(`roomcast-${os.platform()}-${os.arch()}-musl/package.json`));
  return require(`roomcast-${os.platform()}-${os.arch()}-musl`);
}

/** A package that the project has added itself stays as it is when roomcast is updated. */
function checkVersion(addon: { version: string }): void {
  // Neither a bundle nor a package from Git has the manifest there.
  if (isBundled() || !existsSync(join(__dirname, "..", "package.json"))) {
    return;
  }
  const { version } = require(join(__dirname, "..", "package.json")) as { version: string };
  if (addon.version !== version) {
    throw new VersionMismatch(`it has version ${addon.version}, and roomcast has ${version}`);
  }
}
