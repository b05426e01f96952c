// File tracers and bundlers handle the package, whether it comes from the registry, a GitHub release or git.

import assert from "node:assert/strict";
import { readFileSync, readdirSync, renameSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import {
  ADDON_PACKAGE,
  FRAMEWORKS,
  deploy,
  installFromGit,
  installFromRelease,
  installPublished,
  makeApplication,
  needsFrameworks,
} from "../application.mjs";
import { PACKAGE, end, run } from "../../support/project.mjs";

const tool = createRequire(join(FRAMEWORKS, "package.json"));
const START = 'console.log(new roomcast.Node({ id: "a", listen: "127.0.0.1:0" }).id);';
const SERVER = `import roomcast from "roomcast"; ${START}`;

async function deployTraced(application) {
  const { fileList } = await tool("@vercel/nft").nodeFileTrace([join(application, "main.mjs")], {
    base: application,
  });
  return deploy(application, ".", fileList);
}

function bundle(application, options) {
  const paths = { absWorkingDir: application, entryPoints: ["main.js"], outfile: "out/main.js" };
  assert.deepEqual(
    tool("esbuild").buildSync({ ...paths, bundle: true, platform: "node", ...options }).warnings,
    [],
  );
}

test(
  "Nitro takes no CommonJS file for an ES module, although it also searches comments",
  needsFrameworks,
  () => {
    const files = readdirSync(join(PACKAGE, "dist"), { recursive: true }).filter((file) =>
      /\.m?js$/.test(file),
    );
    assert.deepEqual(
      files.filter((file) => tool("mlly").hasESMSyntax(readFileSync(join(PACKAGE, "dist", file), "utf8"))),
      ["client.mjs"],
    );
  },
);

test(
  "the addon for musl is traced",
  { skip: needsFrameworks.skip || (process.platform !== "linux" && "Linux") },
  async () => {
    const application = makeApplication([], {
      "main.mjs": `process.report.getReport = () => ({ header: {} }); ${SERVER}`,
    });
    renameSync(
      join(application, "node_modules", ADDON_PACKAGE),
      join(application, `node_modules/roomcast-linux-${process.arch}-musl`),
    );
    assert.equal(run(process.execPath, ["main.mjs"], await deployTraced(application)), "a\n");
  },
);

for (const [layout, install] of Object.entries({
  published: installPublished,
  "from a release": installFromRelease,
  "from git": installFromGit,
})) {
  test(`${layout}: a server starts from its traced files`, needsFrameworks, async () => {
    const application = makeApplication([], { "main.mjs": SERVER }, install);
    assert.equal(run(process.execPath, ["main.mjs"], await deployTraced(application)), "a\n");
  });

  test(
    `${layout}: a bundle works if roomcast is external, and otherwise asks for that`,
    needsFrameworks,
    async () => {
      const application = makeApplication([], { "main.js": SERVER }, install);
      bundle(application, { external: ["roomcast"] });
      assert.equal(run(process.execPath, ["out/main.js"], application), "a\n");
      bundle(application);
      const { stderr } = end(process.execPath, ["main.js"], await deploy(application, "out"));
      assert.match(stderr, /^Error: the addon of roomcast .* mark roomcast as external/m);
    },
  );

  test(`${layout}: the bundled client has its default and named exports`, needsFrameworks, () => {
    const main =
      'import client, { keepUp } from "roomcast/client"; console.log(typeof keepUp, client.keepUp === keepUp);';
    const application = makeApplication([], { "main.js": main }, install);
    for (const platform of ["browser", "node", "neutral"]) {
      bundle(application, { platform });
      assert.equal(run(process.execPath, ["out/main.js"], application), "function true\n", platform);
    }
  });
}
