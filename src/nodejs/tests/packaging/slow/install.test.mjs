// The commands of the manual and of the Dockerfile install the package from git and from a release. The build and the registry are stubs.
// Only `ROOMCAST_SLOW=1` runs them, because the first run downloads the oldest and the newest npm.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import {
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  renameSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { rm } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { after, test } from "node:test";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";
import { PACKAGE, REPOSITORY, pack, readJson, run } from "../../support/project.mjs";

// `just set-repository` changes the length of this line.
// prettier-ignore
const REPOSITORY_URL = "<URL of this repository>";
/** Older than the npm 11.13.0 of Node.js 26.1, to cover all that `engines` allows. */
const OLDEST = "11.12.1";
const NEWEST = "12.2.3";

const folder = mkdtempSync(join(tmpdir(), "roomcast-install-"));
after(() => rm(folder, { recursive: true }));

const read = (file) => readFileSync(join(REPOSITORY, file), "utf8");
const installBlock = (page, text = "git+") =>
  [...read(page).matchAll(/^```\w*\n(.*?)^```/gms)].find(([, code]) => code.includes(text))[1];

test("the package's README and the installation page give the same commands", () => {
  const commands = (page) => installBlock(page, "/releases/").replace(/ +#.*/g, "");
  assert.equal(commands("src/nodejs/README.md"), commands("docs/install.md"));
});

// `skip` is not used, because `ROOMCAST_REQUIRE_ALL=1` treats a skipped test as a missing tool.
if (process.env.ROOMCAST_SLOW === "1") {
  test("no page restricts a project that already allows URLs and git", async () => {
    const pages = ["README.md", "docs/install.md", "docs/tutorial.md", "src/nodejs/README.md"];
    const lines = pages.flatMap((page) => read(page).match(/^.*>> \.npmrc.*/gm) ?? []);
    // The defaults of npm 11.
    const settings = "allow-remote=all\nallow-git=all\n";
    const project = makeFolder({ "package.json": "{}", ".npmrc": settings });
    await shell(lines.join("\n"), project, `${await getNpm(NEWEST)}:${process.env.PATH}`, "http://127.0.0.1");
    assert.equal(readFileSync(join(project, ".npmrc"), "utf8"), settings);
  });

  test(
    "the manual's commands for git, a later `npm ci` and the Dockerfile each build the package",
    { concurrency: true },
    async (t) => {
      const install = `repo=${makeRepository()}\n${installBlock("docs/install.md")}`;
      const registry = await startRegistry(t);
      await Promise.all(
        [OLDEST, NEWEST].map((version) =>
          t.test(`npm ${version}`, () => installsWith(version, install, registry)),
        ),
      );
    },
  );

  test(
    "the manual's commands, a later `npm ci` and the Dockerfile each install a release's file",
    { concurrency: true },
    async (t) => {
      const install = installBlock("docs/install.md", "/releases/").replace(
        REPOSITORY_URL,
        await serveRelease(t),
      );
      const registry = await startRegistry(t);
      await Promise.all(
        [OLDEST, NEWEST].map((version) =>
          t.test(`npm ${version}`, () => installsWith(version, install, registry)),
        ),
      );
    },
  );
}

async function installsWith(version, install, registry) {
  const path = `${await getNpm(version)}:${process.env.PATH}`;
  const sh = (script, cwd) => shell(script, cwd, path, registry);
  const isBuilt = async (project) =>
    assert.equal(await sh(`node -p 'require("roomcast")'`, project), "built\n");

  // The last line of this `.npmrc` has no line break.
  const project = makeFolder({ "package.json": "{}", ".npmrc": "save-exact=true" });
  assert.equal(await sh("npm --version", project), `${version}\n`);
  await sh(install, project);
  await isBuilt(project);
  assert.match(readFileSync(join(project, ".npmrc"), "utf8"), /^save-exact=true$/m);

  const clone = copy(project, ["package.json", "package-lock.json", ".npmrc"]);
  await sh("npm ci", clone);
  await isBuilt(clone);

  const [, files, command] = /^COPY (package.*) \.\/\n(?:#.*\n)*RUN (.*)/m.exec(
    read("examples/docker/nodejs.Dockerfile"),
  );
  const withoutRust = makeFolder({ "package.json": "{}" });
  await sh(install.replace("npm install", "$& --package-lock-only"), withoutRust);
  const image = copy(withoutRust, files.split(" "));
  await sh(command, image);
  await isBuilt(image);
}

/** Creates a repository with the real manifest and `prepare` script, and a stub for the build. Returns its URL. */
function makeRepository() {
  const real = ["package.json", ".gitignore", "src/nodejs/prepare.mjs", "src/nodejs/from-source.cjs"];
  const scripts = { build: "sh build.sh", addon: "echo built > roomcast.node" };
  const repository = makeFolder({
    ...Object.fromEntries(real.map((file) => [file, read(file)])),
    "src/nodejs/package.json": JSON.stringify({ scripts }),
    "src/nodejs/build.sh": "mkdir dist && cp index.js dist && touch dist/cli.js",
    "src/nodejs/index.js":
      'module.exports = require("fs").readFileSync(`${__dirname}/../roomcast.node`, "utf8").trim();',
  });
  const git = "git -c user.name=test -c user.email=test@example.org -c commit.gpgsign=false";
  run("sh", ["-c", `${git} init && ${git} add . && ${git} commit --no-verify -m stub`], repository);
  return pathToFileURL(repository).href;
}

/** Serves a release whose package has the real manifest, and a stub for the code. Returns the repository's URL. */
async function serveRelease(t) {
  const { version } = readJson(join(PACKAGE, "package.json"));
  const files = makeFolder({ "linux-x64/roomcast.node": "", "linux-x64/THIRD-PARTY-LICENSES": "" });
  run(process.execPath, [join(PACKAGE, "pack.mjs"), "registry", "linux-x64"], files);
  run(process.execPath, [join(PACKAGE, "pack-release.mjs"), "registry", "release"], files);
  writeFileSync(join(files, "release/roomcast/dist/index.js"), 'module.exports = "built";');
  pack(join(files, "release/roomcast"), files);
  const server = spawn(process.execPath, [
    join(REPOSITORY, "cluster-tests/js/serve-release.mjs"),
    files,
    `v${version}`,
  ]);
  t.after(() => server.kill());
  const [url] = await once(createInterface(server.stdout), "line");
  return url;
}

/** Serves an empty package for each dependency, in the lowest version that the manifest allows. Returns its URL. */
async function startRegistry(t) {
  const { dependencies, peerDependencies } = readJson(join(REPOSITORY, "package.json"));
  const files = new Map();
  const server = createServer(({ url }, response) =>
    response.writeHead(files.has(url) ? 200 : 404).end(files.get(url)),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const url = `http://127.0.0.1:${server.address().port}`;
  for (const [name, range] of Object.entries({ ...dependencies, ...peerDependencies })) {
    const version = range.replace("^", "");
    const source = makeFolder({ "package/package.json": JSON.stringify({ name, version }) });
    run("tar", ["-czf", "package.tgz", "package"], source);
    const path = `/${name}/-/${name}-${version}.tgz`;
    files.set(path, readFileSync(join(source, "package.tgz")));
    const versions = { [version]: { name, version, dist: { tarball: url + path } } };
    files.set(`/${name}`, JSON.stringify({ name, "dist-tags": { latest: version }, versions }));
  }
  return url;
}

/** Returns a folder for `PATH` with this version of npm. */
async function getNpm(version) {
  const bin = makeFolder({});
  symlinkSync(join(await download(`npm@${version}`), "bin/npm-cli.js"), join(bin, "npm"));
  return bin;
}

/** Unpacks a package from the real registry into `target`, unless it is already cached. Returns its folder. */
async function download(spec) {
  const to = join(REPOSITORY, "target/npm-versions", spec);
  if (!existsSync(to)) {
    mkdirSync(dirname(to), { recursive: true });
    // The rename keeps an interrupted download from counting as complete.
    const cwd = mkdtempSync(`${to}-`);
    await promisify(execFile)(
      "sh",
      ["-c", `npm pack --prefer-offline --loglevel=error ${spec} && tar -xzf *.tgz`],
      { cwd },
    );
    renameSync(join(cwd, "package"), to);
    await rm(cwd, { recursive: true });
  }
  return to;
}

/** Runs commands as a new user: with npm's default settings and an empty cache. Returns their standard output. */
async function shell(script, cwd, PATH, registry) {
  const HOME = makeFolder({ ".npmrc": `registry=${registry}\naudit=false\nupdate-notifier=false\n` });
  const env = { PATH, HOME, npm_config_globalconfig: join(HOME, "none") };
  const { stdout } = await promisify(execFile)("sh", ["-ec", script], { cwd, env });
  return stdout;
}

function copy(from, files) {
  const to = makeFolder({});
  for (const file of files) {
    cpSync(join(from, file), join(to, file));
  }
  return to;
}

function makeFolder(files) {
  const made = mkdtempSync(join(folder, "folder-"));
  for (const [file, text] of Object.entries(files)) {
    mkdirSync(dirname(join(made, file)), { recursive: true });
    writeFileSync(join(made, file), text);
  }
  return made;
}
