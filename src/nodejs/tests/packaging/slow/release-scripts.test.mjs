// The scripts that prepare and publish a GitHub release. Folders stand in for the release and for npm's registry.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import {
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  readdirSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { PACKAGE, REPOSITORY, end, readJson, run } from "../../support/project.mjs";

/** In two parts, so that `just set-repository` leaves it alone. */
const PLACEHOLDER = "<URL of " + "this repository>";
const SCRIPTS = ".ci/release";
/** The scripts, and the folder of the file that they source. */
const SOURCES = [SCRIPTS, "cluster-tests/scripts"];
const MANIFESTS = ["Cargo.toml", "package.json", "src/nodejs/package.json", "src/python/pyproject.toml"];
/** Fails the upload of the file named in `BREAK`. */
const GH = `#!/bin/sh
case $2 in
view) ls "$ASSETS" ;;
create) mkdir "$ASSETS" && touch "$ASSETS.draft" ;;
upload) [ "$(basename "$4")" != "$BREAK" ] && cp "$4" "$ASSETS" ;;
download) cp "$ASSETS/$5" "$7" ;;
edit) rm -f "$ASSETS.draft" ;;
*) exit 2 ;;
esac`;
/** The folder `REGISTRY` gets the manifests. Refuses the package named in `BREAK`, and a second upload. A file `.owner` names another owner. */
const NPM = `#!/bin/sh
case $1 in
view) ls "$REGISTRY/\${2%@*}" || ls "$REGISTRY/$2.earlier" ;;
publish) [ "$4" != "./$BREAK" ] && [ ! -e "$REGISTRY/$4" ] && cp "$4/package.json" "$REGISTRY/$4" ;;
whoami) [ -n "$LOGIN" ] && echo "$LOGIN" ;;
owner) cat "$REGISTRY/$3.owner" || { ls "$REGISTRY/$3"* >/dev/null && echo "ann <ann@example.com>"; } ;;
pkg) PATH=\${PATH#*:} exec npm "$@" ;;
*) exit 2 ;;
esac`;

const { version } = readJson(join(PACKAGE, "package.json"));
const scratch = mkdtempSync(join(tmpdir(), "roomcast-release-"));
after(() => rmSync(scratch, { recursive: true }));
writeFileSync(join(scratch, "gh"), GH, { mode: 0o755 });
writeFileSync(join(scratch, "npm"), NPM, { mode: 0o755 });

const makeFolder = () => mkdtempSync(join(scratch, "folder-"));
const read = (...path) => readFileSync(join(...path), "utf8");
const grep = (clone, text) => end("git", ["grep", "-lF", text], clone).stdout.split("\n").filter(Boolean);
const setRepository = (clone, url) => run(process.execPath, [`${SCRIPTS}/set-repository.mjs`, url], clone);
const dependenciesIn = (registry) => Object.keys(readJson(join(registry, "roomcast")).optionalDependencies);
const checkTag = (clone, ...args) => end(`${SCRIPTS}/check-tag.sh`, args, clone);

test("the repository's URL is filled in, and follows a move and a new version", () => {
  const clone = makeClone();
  const [first, second] = ["https://git.example/ann/room", "https://git.example/ann/roomcast"];
  const pages = grep(clone, PLACEHOLDER);
  setRepository(clone, `${first}.git`);
  assert.deepEqual(grep(clone, PLACEHOLDER), []);
  const filled = grep(clone, first);
  assert.deepEqual(
    [...pages, ...MANIFESTS].filter((file) => !filled.includes(file)),
    [],
  );
  assert.equal(setRepository(clone, `${first}/`), "");

  writeFileSync(join(clone, "others.md"), `${first}-demo ${first}.js ${first}.`);
  run("git", ["add", "."], clone);
  for (const file of MANIFESTS) {
    writeFileSync(join(clone, file), read(clone, file).replace(`"${version}"`, '"99.0.0"'));
  }
  setRepository(clone, second);
  assert.equal(read(clone, "others.md"), `${first}-demo ${first}.js ${second}.`);
  assert.deepEqual(grep(clone, second), [...filled, "others.md"].sort());
  assert.ok(
    read(clone, "docs/install.md").includes(`"${second}/releases/download/v99.0.0/roomcast-99.0.0.tgz"`),
  );
  assert.deepEqual(grep(clone, `/download/v${version}/`), []);
  assert.deepEqual(read(clone, "Cargo.toml").match(/^repository.*/gm), [`repository = "${second}"`]);
});

test("the README links to the site while the repository is on GitHub", () => {
  const clone = makeClone();
  for (const [url, links] of [
    ["https://github.com/ann/room", ["https://ann.github.io/room/"]],
    ["https://github.com/bob/cast", ["https://bob.github.io/cast/"]],
    ["https://git.example/bob/cast", null],
  ]) {
    setRepository(clone, url);
    assert.deepEqual(read(clone, "README.md").match(/(?<=\[The site\]\()[^)]+/g), links);
  }
});

test("the length of the repository's URL cannot change the formatting of a script", () => {
  for (const file of grep(REPOSITORY, PLACEHOLDER).filter((file) => /\.([cm]?js|ts)$/.test(file))) {
    const formatted = read(REPOSITORY, file).replace(/\/\/ prettier-ignore\n.*/g, "");
    assert.ok(!formatted.includes(PLACEHOLDER), `${file} needs a constant with \`// prettier-ignore\``);
  }
});

test("only the URL of a repository is accepted", () => {
  const clone = makeClone();
  for (const url of [
    "",
    "git@git.example:ann/room.git",
    "https://git.example/ann",
    "https://git.example/ann/room/tree/main",
    'https://git.example/a/b"',
  ]) {
    assert.throws(() => setRepository(clone, url), /expected one URL of the form/);
  }
  assert.equal(run("git", ["diff"], clone), "");
});

test("a tag has to match the version and the manual's URLs", () => {
  const [clone, url] = [makeClone(), "https://git.example/ann/room"];
  const unset = checkTag(clone, `v${version}`, url);
  setRepository(clone, url);
  const other = checkTag(clone, "v99.0.0", url);
  assert.deepEqual([unset.status, other.status, checkTag(clone, `v${version}`, url).status], [1, 1, 0]);
  assert.match(unset.stderr, /run `just set-repository /);
  assert.match(other.stderr, /the tag is v99.0.0, but Cargo.toml has/);
});

test("a second run completes a release, and replaces no file", () => {
  const release = join(makeFolder(), "release");
  assert.equal(attach(release, withChecksums({ a: "first", b: "first" }), "a.sha256").status, 1);
  assert.ok(existsSync(`${release}.draft`));
  assert.equal(attach(release, withChecksums({ a: "second", b: "second" })).status, 0);
  assert.ok(!existsSync(`${release}.draft`));
  assert.equal(attach(release, withChecksums({ b: "third", late: "third" })).status, 0);
  assert.deepEqual(Object.fromEntries(readdirSync(release).map((name) => [name, read(release, name)])), {
    ...withChecksums({ a: "first", b: "second", late: "third" }),
    COMMIT: run("git", ["rev-parse", "HEAD"], REPOSITORY),
  });
});

test("a damaged file, a deleted file and a moved tag are refused", () => {
  const release = join(makeFolder(), "release");
  assert.equal(attach(release, { ...withChecksums({ a: "first" }), a: "damaged" }).status, 1);
  assert.ok(!existsSync(release));
  attach(release, withChecksums({ a: "first" }));
  rmSync(join(release, "a"));
  assert.match(attach(release, withChecksums({ a: "second" })).stderr, /a was deleted from the release/);
  writeFileSync(join(release, "COMMIT"), "other\n");
  assert.match(attach(release, withChecksums({ b: "second" })).stderr, /has files of the commit other/);
  assert.deepEqual(readdirSync(release).sort(), ["COMMIT", "a.sha256"]);
});

test("if npm refuses the addon for Windows, roomcast is published without it, and a second run adds it", () => {
  const registry = makeFolder();
  const { status, stderr } = publish(registry, "roomcast-win32-x64");
  assert.match(stderr, /roomcast is published, but npm has refused: roomcast-win32-x64/);
  assert.deepEqual([status, dependenciesIn(registry)], [1, ["roomcast-linux-x64"]]);
  assert.equal(publish(registry).status, 0);
  assert.deepEqual(readdirSync(registry).sort(), ["roomcast", "roomcast-linux-x64", "roomcast-win32-x64"]);
});

test("an addon with an earlier version stays listed after a failure, for the second run", () => {
  const registry = makeFolder();
  writeFileSync(join(registry, "roomcast.earlier"), "");
  writeFileSync(join(registry, "roomcast-win32-x64.earlier"), "");
  assert.equal(publish(registry, "roomcast-win32-x64").status, 1);
  assert.ok("roomcast-win32-x64" in readJson(join(registry, "roomcast")).optionalDependencies);
});

test("the manual's first publication leaves out a name that npm refuses", () => {
  const [, command] = read(REPOSITORY, "docs/releasing.md").match(/`npm login`.*?```sh\n(.*?)```/s);
  const registry = makeFolder();
  const { status } = publish(registry, "roomcast-win32-x64", { command, login: "ann" });
  assert.deepEqual([status, dependenciesIn(registry)], [1, ["roomcast-linux-x64"]]);
});

for (const [who, login] of [
  ["a maintainer", "ann"],
  ["the workflow", ""],
]) {
  for (const [which, file] of [
    ["another", "roomcast-win32-x64.earlier"],
    ["the same", "roomcast-win32-x64"],
  ]) {
    test(`${who} leaves out a name that a stranger has published with ${which} version`, () => {
      const registry = makeFolder();
      writeFileSync(join(registry, file), "");
      writeFileSync(join(registry, "roomcast-win32-x64.owner"), "joanna <joanna@example.com>\n");
      if (!login) writeFileSync(join(registry, "roomcast.earlier"), "");
      const { status, stderr } = publish(registry, "roomcast-win32-x64", { login });
      assert.match(stderr, /roomcast-win32-x64 belongs to somebody else/);
      assert.deepEqual([status, dependenciesIn(registry)], [1, ["roomcast-linux-x64"]]);
    });
  }
}

test("roomcast is not published without an addon for Linux", () => {
  const registry = makeFolder();
  assert.equal(publish(registry, "roomcast-linux-x64").status, 1);
  assert.deepEqual(readdirSync(registry), []);
});

test("a failed clean-up does not change the result of a script", () => {
  for (const status of [0, 3]) {
    const script = `source ${SCRIPTS}/release-files.sh; trap 'clean_up false' EXIT; exit ${status}`;
    assert.equal(end("bash", ["-ec", script], REPOSITORY).status, status);
  }
});

/** A repository with the scripts, the manifests, and all files that need the URL. */
function makeClone() {
  const clone = makeFolder();
  for (const path of [
    ...SOURCES,
    ...MANIFESTS,
    "README.md",
    "docs/install.md",
    ...grep(REPOSITORY, PLACEHOLDER),
  ]) {
    cpSync(join(REPOSITORY, path), join(clone, path), { recursive: true });
  }
  run("sh", ["-c", "git init && git add ."], clone);
  return clone;
}

function withChecksums(files) {
  const sums = Object.entries(files).map(([name, text]) => [
    `${name}.sha256`,
    `${createHash("sha256").update(text).digest("hex")}  ${name}\n`,
  ]);
  return { ...files, ...Object.fromEntries(sums) };
}

function attach(release, files, broken = "") {
  const folder = makeFolder();
  for (const [name, text] of Object.entries(files)) {
    writeFileSync(join(folder, name), text);
  }
  const env = { ...process.env, PATH: `${scratch}:${process.env.PATH}`, ASSETS: release, BREAK: broken };
  return spawnSync(join(REPOSITORY, SCRIPTS, "attach-release.sh"), [folder], { env, encoding: "utf8" });
}

/** Runs a command in a stand-in for a checkout, which has the packages in `target/packages/npm`. */
function publish(
  registry,
  broken = "",
  { command = `${SCRIPTS}/publish-npm.sh target/packages/npm`, login = "" } = {},
) {
  const cwd = makeFolder();
  const folder = join(cwd, "target/packages/npm");
  for (const path of SOURCES) cpSync(join(REPOSITORY, path), join(cwd, path), { recursive: true });
  cpSync(join(REPOSITORY, "Cargo.toml"), join(cwd, "Cargo.toml"));
  const optionalDependencies = { "roomcast-linux-x64": version, "roomcast-win32-x64": version };
  for (const name of ["roomcast", ...Object.keys(optionalDependencies)]) {
    mkdirSync(join(folder, name), { recursive: true });
    const manifest = { name, version, ...(name === "roomcast" && { optionalDependencies }) };
    writeFileSync(join(folder, name, "package.json"), JSON.stringify(manifest));
  }
  const env = {
    ...process.env,
    PATH: `${scratch}:${process.env.PATH}`,
    REGISTRY: registry,
    BREAK: broken,
    LOGIN: login,
  };
  return spawnSync("sh", ["-c", command], { cwd, env, encoding: "utf8" });
}
