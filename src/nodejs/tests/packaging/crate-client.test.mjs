// The crate embeds a committed build of the browser client, so that Rust users need no npm.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

const ROOT = fileURLToPath(new URL("../../../..", import.meta.url));
const BUNDLER = "src/nodejs/bundle.mjs";
const COPY = "src/client";

test("the crate's browser client equals the build of the TypeScript sources", (t) => {
  const built = mkdtempSync(join(tmpdir(), "roomcast-client-"));
  t.after(() => rmSync(built, { recursive: true }));
  execFileSync(process.execPath, [BUNDLER, built], { cwd: ROOT });
  for (const file of ["client.mjs", "client.global.js"]) {
    const isCurrent = readFileSync(join(ROOT, COPY, file)).equals(readFileSync(join(built, file)));
    assert(
      isCurrent,
      `${COPY}/${file} is out of date: run \`node ${BUNDLER} ${COPY}\` in the root of the repository`,
    );
  }
});
