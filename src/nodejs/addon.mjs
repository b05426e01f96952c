// Builds the addon for this machine and puts it where the package looks first. Needs Rust. `npm run addon dev` builds it without
// optimisation, which is quicker. Where npm runs this, the variable ROOMCAST_BUILD names the profile.

import { spawnSync } from "node:child_process";
import { copyFileSync, rmSync } from "node:fs";

const [profile = process.env.ROOMCAST_BUILD || "addon"] = process.argv.slice(2);
const file = "roomcast.node";
// Rust's own toolchain for musl makes no shared libraries without this.
const shared = `target.'cfg(target_env = "musl")'.rustflags = ["-Ctarget-feature=-crt-static"]`;
const args = ["build", "--config", shared, "--profile", profile, "-p", "roomcast-nodejs", "--message-format=json-render-diagnostics"];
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
