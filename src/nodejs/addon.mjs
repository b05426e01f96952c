// Builds the addon for this machine and puts it where the package looks first. Needs Rust. `npm run addon dev` builds it without
// optimisation, which is quicker. Where npm runs this, the variable ROOMCAST_BUILD names the profile.
//
// `node addon.mjs published linux-arm64 FILE` builds it for another Linux. Needs cargo-zigbuild and the target in Rust.

import { spawnSync } from "node:child_process";
import { copyFileSync, readFileSync, rmSync } from "node:fs";

// With the oldest glibc that Rust supports, the addon loads on every Linux that has one.
const TARGETS = {
  "linux-x64": "x86_64-unknown-linux-gnu.2.17",
  "linux-arm64": "aarch64-unknown-linux-gnu.2.17",
  "linux-x64-musl": "x86_64-unknown-linux-musl",
  "linux-arm64-musl": "aarch64-unknown-linux-musl",
};
const [profile = process.env.ROOMCAST_BUILD || "addon", platform, file = "roomcast.node"] = process.argv.slice(2);
if (platform && !TARGETS[platform]) {
  console.error(`the addon for ${platform} cannot be built on another platform: only for ${Object.keys(TARGETS).join(", ")}`);
  process.exit(1);
}
const build = platform ? ["zigbuild", "--target", TARGETS[platform]] : ["build"];
// Rust's own toolchain for musl makes no shared libraries without this.
const shared = `target.'cfg(target_env = "musl")'.rustflags = ["-Ctarget-feature=-crt-static"]`;
const args = [...build, "--config", shared, "--profile", profile, "-p", "roomcast-nodejs", "--message-format=json-render-diagnostics"];
const { error, status, stdout } = spawnSync("cargo", args, { stdio: ["ignore", "pipe", "inherit"], maxBuffer: 1 << 28 });
if (error) {
  console.error(`roomcast is built from source here, and cargo does not start (${error.message}): install Rust from https://rustup.rs`);
}
if (status !== 0) {
  process.exit(1);
}
const messages = stdout.toString().split("\n").filter((line) => line.startsWith("{")).map((line) => JSON.parse(line));
// A server may have the old file loaded: it ends when that is overwritten.
rmSync(file, { force: true });
copyFileSync(messages.find(({ target }) => target?.name === "roomcast_nodejs").filenames[0], file);
const tooNew = platform && readFileSync(file, "latin1").match(/GLIBC_2\.\d+/g)?.find((version) => version.split(".")[1] > 17);
if (tooNew) {
  console.error(`the addon for ${platform} needs ${tooNew}, and has to load with 2.17`);
  process.exit(1);
}
