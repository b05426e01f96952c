// What is published and what is built from source: the files, and that they work where npm installs them.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { cpSync, existsSync, readFileSync, readdirSync, renameSync, writeFileSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import library from "../dist/index.js";
import { getPlatform } from "../dist/native.js";
import { SECRET, startConnecting } from "./cluster.mjs";
import { PACKAGE, REPOSITORY, end, install, makeProject, pack, readJson, run } from "./support/project.mjs";

// To try packages for any platform: the folder that `pack.mjs` has made, the platform, and the command that runs its Node.js here.
const { PACKAGES, PLATFORM: platform = getPlatform(), NODE } = process.env;
const [program, ...before] = NODE?.split(" ") ?? [process.execPath];
const ofSource = { timeout: 250_000, skip: PACKAGES && "it is about the addon that was built here" };
const project = makeProject();
const modules = readdirSync(join(PACKAGE, "lib"), { recursive: true }).flatMap((name) => /^(.*)\.ts$/.exec(name)?.[1].replace("\\", "/") ?? []);
const built = [...modules.flatMap((name) => [`dist/${name}.d.ts`, `dist/${name}.js`]), "dist/client.global.js", "dist/client.mjs"];
const start = 'const { Node } = require("roomcast"); console.log(new Node({ id: "a", listen: "127.0.0.1:0" }).id)';
const server = `
  const { Node, createAdapter } = require("roomcast");
  const node = new Node({ id: process.argv[1], listen: "127.0.0.1:0", secret: "${SECRET}", seeds: process.argv.slice(2) });
  const io = new (require("socket.io").Server)(0, { adapter: createAdapter(node) });
  io.on("connection", (socket) => socket.on("say", (text) => io.emit("said", text)));
  const url = "http://127.0.0.1:" + io.httpServer.address().port;
  console.log(JSON.stringify({ url, seed: node.address, status: node.serveStatus("127.0.0.1:0") }));
`;

function node(code) {
  const { status, stdout, stderr } = end(program, [...before, "--input-type=commonjs", "-e", code], project);
  return { status, stdout, stderr };
}

/** Runs the command line. */
function roomcast(...args) {
  const foreign = [program, [...before, "node_modules/roomcast/dist/cli.js", ...args]];
  const { status, stdout, stderr } = end(...(NODE ? foreign : ["npx", ["roomcast", ...args]]), project);
  return { status, stdout, stderr };
}

/** Starts a server in the project. Returns its addresses. */
async function startServer(t, ...args) {
  const options = { cwd: project, stdio: ["ignore", "pipe", "inherit"] };
  const child = spawn(program, [...before, "--input-type=commonjs", "-e", server, ...args], options);
  t.after(() => {
    child.kill("SIGKILL");
    return once(child, "exit");
  });
  const [line] = await once(createInterface(child.stdout), "line");
  return JSON.parse(line);
}

async function startClient(t, { url }) {
  const client = startConnecting(url);
  t.after(() => client.disconnect());
  await once(client, "connect");
  return client;
}

function files(file) {
  // On Windows, some versions of tar take `C:` for the name of another machine.
  const paths = run("tar", ["-tf", basename(file)], dirname(file)).trim().split("\n");
  return paths.map((path) => path.replace("package/", "")).sort();
}

test("the packages to publish have the files that they need, and work where they are installed", { timeout: 250_000 }, async (t) => {
  const published = resolve(PACKAGES ?? join(project, "published"));
  if (!PACKAGES) {
    Object.assign(process.env, { GITHUB_SERVER_URL: "https://git.example", GITHUB_REPOSITORY: "owner/name" });
    run(process.execPath, [join(PACKAGE, "pack.mjs"), published]);
    for (const name of readdirSync(published)) {
      assert.equal(readJson(join(published, name, "package.json")).repository.url, "git+https://git.example/owner/name.git", name);
    }
  }
  const [main, addon] = ["roomcast", `roomcast-${platform}`].map((name) => join(published, name));
  const packed = pack(main, project);
  assert.deepEqual(files(packed), ["LICENSE", "README.md", ...built, "package.json"].sort());
  assert.deepEqual(readdirSync(addon).sort(), ["LICENSE", "THIRD-PARTY-LICENSES", "package.json", "roomcast.node"]);
  assert.match(readFileSync(join(addon, "THIRD-PARTY-LICENSES"), "utf8"), /^quinn \d.*Permission is hereby granted/ms);

  // npm takes an addon for another platform only as an optional dependency, and with these flags.
  const [os, cpu, libc = "glibc"] = platform.split("-");
  install(project, packed);
  install(project, "--save-optional", `--os=${os}`, `--cpu=${cpu}`, `--libc=${libc}`, PACKAGES ? pack(addon, project) : addon);
  assert.deepEqual(node(start), { status: 0, stdout: "a\n", stderr: "" });

  const one = await startServer(t, "one");
  const two = await startServer(t, "two", one.seed);
  const [ann, bob] = await Promise.all([one, two].map((server) => startClient(t, server)));
  ann.emit("say", "hello");
  assert.deepEqual(await once(bob, "said"), ["hello"]);

  const { stdout, ...rest } = roomcast("status", one.status);
  assert.match(stdout, /^one in cluster roomcast, .*: ready\n\nSERVER .*\none +live .*\ntwo +live /);
  assert.deepEqual(rest, { status: 0, stderr: "" });
  const { status, stderr } = roomcast("status", "127.0.0.1:1");
  assert.match(stderr, /^roomcast: http:\/\/127.0.0.1:1\/status does not answer: /);
  assert.deepEqual([status, roomcast("state").status], [1, 2]);
  if (PACKAGES) {
    return;
  }

  // Where the C library is musl, the package has another name.
  const musl = "process.report.getReport = () => ({ header: {} }); ";
  renameSync(addon, join(project, "node_modules/roomcast-linux-x64-musl"));
  assert.deepEqual(node(musl + start), { status: 0, stdout: "a\n", stderr: "" });

  const failed = node(start);
  assert.match(failed.stderr, new RegExp(`the addon of roomcast for ${platform} cannot be loaded .*: install the package roomcast-${platform}`));
});

test("what npm packs where the addon was built works without another package", ofSource, () => {
  const file = pack(PACKAGE, project);
  assert.deepEqual(files(file), ["README.md", ...built, "package.json", "roomcast.node"].sort());
  install(project, file);
  assert.deepEqual(node(start), { status: 0, stdout: "a\n", stderr: "" });
});

test("what npm installs from the repository is the same package", ofSource, () => {
  const [whole, own] = [REPOSITORY, PACKAGE].map((folder) => readJson(join(folder, "package.json")));
  for (const field of ["name", "version", "license", "engines", "dependencies", "peerDependencies", "peerDependenciesMeta"]) {
    assert.deepEqual(whole[field], own[field], field);
  }
  const clone = join(project, "clone");
  for (const path of ["package.json", ".gitignore", "src/nodejs/from-source.cjs"]) {
    cpSync(join(REPOSITORY, path), join(clone, path));
  }
  // As with --ignore-scripts.
  install(project, pack(clone, project));
  const program = `import { ${Object.keys(library)} } from "roomcast"`;
  const { stderr } = spawnSync(process.execPath, ["--input-type=module", "-e", program], { cwd: project, encoding: "utf8" });
  assert.match(stderr, /roomcast was installed .* without being built, .*: install Rust from/);

  // The addon comes after packing: to compress it takes ten seconds.
  writeFileSync(join(clone, "src/nodejs/roomcast.node"), "");
  cpSync(join(PACKAGE, "dist"), join(clone, "src/nodejs/dist"), { recursive: true });
  install(project, pack(clone, project));
  const addon = join(project, "node_modules/roomcast/src/nodejs/roomcast.node");
  assert.ok(existsSync(addon));
  cpSync(join(PACKAGE, "roomcast.node"), addon);
  assert.deepEqual(node(start), { status: 0, stdout: "a\n", stderr: "" });
  assert.match(roomcast("--help").stdout, /^Joins Socket.IO servers into one cluster/);
});
