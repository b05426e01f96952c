// Finds and loads the addon: beside package.json if it was built from source, otherwise in the package for this platform.

/* eslint-disable @typescript-eslint/no-require-imports -- the path of the addon is known only at run time */

import { existsSync } from "node:fs";
import { join } from "node:path";
// Compiles to a plain `require`, which file tracers understand.
import os = require("os");

/** Loads the addon, or throws an error that says how to install it. */
export function loadAddon(): unknown {
  try {
    const built = join(__dirname, "..", "roomcast.node");
    return existsSync(built) ? require(built) : loadPlatformPackage();
  } catch (error) {
    const platform = getPlatform();
    throw new Error(
      `the addon of roomcast for ${platform} cannot be loaded (${String(error).split("\n")[0]}): install the package ` +
        `roomcast-${platform}, which npm leaves out with --omit=optional and when node_modules comes from another platform, or ` +
        "build roomcast on this platform: its README says how. If you use a bundler, mark roomcast as external: see docs/frameworks.md",
      { cause: error },
    );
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

/**
 * File tracers evaluate calls of `os`, but no parameters, and `@vercel/nft` not even `process.platform`. So both names are computed in place.
 * Literal names would make bundlers try to parse the addon.
 */
function loadPlatformPackage(): unknown {
  try {
    return require(`roomcast-${os.platform()}-${os.arch()}`);
  } catch (error) {
    if (!getPlatform().endsWith("-musl")) {
      throw error;
    }
  }
  return require(`roomcast-${os.platform()}-${os.arch()}-musl`);
}
