// `node set-repository.mjs URL`, in the root of a clone, writes the repository's URL into all tracked files and the manifests, and the
// current version into the URLs of a release's files. Run it again after a move, or a change of the version.
// For a repository on GitHub, it also links the README to the site on GitHub Pages.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

/** In two parts, so that this script does not rewrite itself. */
const PLACEHOLDER = "<URL of " + "this repository>";
const MANIFEST = "src/nodejs/package.json";

const url = (process.argv[2] ?? "").replace(/(\.git)?\/*$/, "");
// The URL ends up in shell commands and string literals.
if (process.argv.length !== 3 || !/^https:\/\/[\w.-]+(:\d+)?\/[\w.-]+\/[\w.-]+$/.test(url)) {
  console.error("expected one URL of the form https://github.com/OWNER/REPOSITORY");
  process.exit(2);
}

const { version, repository } = JSON.parse(readFileSync(MANIFEST, "utf8"));
const previous = repository?.url.replace(/^git\+|\.git$/g, "") ?? url;
// Not the start of another repository's name.
const outdated = new RegExp(`${PLACEHOLDER}|${escape(previous)}(?![\\w-]|\\.(?!git\\b)\\w)`, "g");
const download = new RegExp(`(?<=${escape(url)}/releases/download/)v([^/\\s]+)/\\S*`, "g");

const search = ["grep", "-lzIF", "-e", PLACEHOLDER, "-e", previous, "--", ".", ":!*/released/*"];
for (const file of execFileSync("git", search, { encoding: "utf8" }).split("\0").filter(Boolean)) {
  edit(file, (text) =>
    text.replace(outdated, url).replace(download, (path, old) => path.replaceAll(old, version)),
  );
}

edit("README.md", linkSite);
edit("Cargo.toml", (text) => addToTable(text, "repository", `"${url}"`));
edit("src/python/pyproject.toml", (text) => addToTable(text, "urls", `{ Repository = "${url}" }`));
for (const [file, directory] of [["package.json"], [MANIFEST, "src/nodejs"]]) {
  const repository = { type: "git", url: `git+${url}.git`, directory };
  edit(file, (text) => `${JSON.stringify({ ...JSON.parse(text), repository }, null, 2)}\n`);
}

/** @type {(file: string, change: (text: string) => string) => void} */
function edit(file, change) {
  const text = readFileSync(file, "utf8");
  const changed = change(text);
  if (changed !== text) {
    writeFileSync(file, changed);
    console.log(file);
  }
}

/** @type {(readme: string) => string} */
function linkSite(readme) {
  const [, , host, owner, name] = url.split("/");
  const link = `[The site](https://${owner}.github.io/${name}/) has these pages with search, and the API references.\n\n`;
  return readme.replace(
    /(?<=^## Documentation\n\n)(\[The site\].*\n\n)?/m,
    host === "github.com" ? link : "",
  );
}

/**
 * Adds a key below the package's description, unless the file has it.
 * @type {(toml: string, key: string, value: string) => string}
 */
function addToTable(toml, key, value) {
  return toml.includes(`\n${key} = `) ? toml : toml.replace(/^description = .*/m, `$&\n${key} = ${value}`);
}

/** @type {(url: string) => string} */
function escape(url) {
  return url.replaceAll(".", "\\.");
}
