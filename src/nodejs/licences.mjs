// The licences of the crates in the addon, which have to come with it.

import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync } from "node:fs";
import { dirname, join } from "node:path";

/**
 * For the system that this runs on. Each text stands once, below the crates that have it.
 * @param {string[]} selection The arguments of cargo that select the packages and their features.
 * @returns {string}
 */
export function readLicences(selection = ["--package=roomcast-nodejs"]) {
  /** @type {(...args: string[]) => string} */
  const cargo = (...args) =>
    execFileSync("cargo", args, { cwd: new URL(".", import.meta.url), encoding: "utf8", maxBuffer: 1 << 28 });
  const tree = cargo("tree", ...selection, "--edges=normal,no-proc-macro", "--prefix=none");
  const linked = new Set(tree.match(/^\S+ v\S+/gm));
  const { packages } = JSON.parse(cargo("metadata", "--format-version=1", "--filter-platform=host-tuple"));
  /** @type {Map<string, string[]>} */
  const texts = new Map();
  for (const { name, version, license, source, authors, manifest_path: manifest } of packages) {
    if (source && linked.has(`${name} v${version}`)) {
      const files = readdirSync(dirname(manifest), { withFileTypes: true }).filter(
        (file) => file.isFile() && /^(licen[cs]e|copying|notice)/i.test(file.name),
      );
      const own = files.map((file) => readFileSync(join(dirname(manifest), file.name), "utf8").trim());
      for (const text of own.length > 0
        ? own
        : [`The crate has no file with this licence. Its authors: ${authors.join(", ")}`]) {
        texts.set(text, [...(texts.get(text) ?? []), `${name} ${version} (${license})`]);
      }
    }
  }
  return Array.from(texts, ([text, crates]) => `${"=".repeat(80)}\n${crates.join("\n")}\n\n${text}\n`).join(
    "\n",
  );
}
