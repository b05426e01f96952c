// The declarations work with the oldest TypeScript that the README names. Only `ROOMCAST_SLOW=1` runs this test, because it installs that version.

import assert from "node:assert/strict";
import { cpSync, mkdtempSync, readdirSync, symlinkSync, writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { PACKAGE, run } from "../support/project.mjs";

const OLDEST = "4.5.5";

if (process.env.ROOMCAST_SLOW === "1") {
  test(`the declarations and the programs for released versions compile with TypeScript ${OLDEST}`, (t) => {
    const project = mkdtempSync(join(tmpdir(), "roomcast-typescript-"));
    t.after(() => rm(project, { recursive: true }));
    writeFileSync(join(project, "package.json"), "{}");
    run("npm", ["install", "--no-audit", "--no-fund", "--prefer-offline", `typescript@${OLDEST}`], project);
    symlinkSync(PACKAGE, join(project, "node_modules/roomcast"));
    for (const name of ["@types", "@socket.io", "socket.io", "socket.io-adapter", "socket.io-client"]) {
      symlinkSync(join(PACKAGE, "node_modules", name), join(project, "node_modules", name));
    }
    cpSync(join(PACKAGE, "tests/released"), project, { recursive: true });
    const files = readdirSync(project)
      .filter((name) => name.endsWith(".ts"))
      .map((name) => join(project, name));

    const ts = createRequire(join(project, "package.json"))("typescript");
    const settings = {
      module: "esnext",
      moduleResolution: "node",
      target: "es2021",
      lib: ["es2021"],
      types: ["node"],
      esModuleInterop: true,
      strict: true,
    };
    const { options } = ts.convertCompilerOptionsFromJson(settings, project);
    const host = { ...ts.createCompilerHost(options), getCurrentDirectory: () => project };
    const program = ts.createProgram(files, options, host);
    // Other packages have their own requirements, and a project with this compiler has older versions of them.
    const own = program.getSourceFiles().filter(({ fileName }) => !fileName.includes("/node_modules/"));
    for (const entry of ["index", "client", "testing/index"]) {
      assert.ok(
        own.some(({ fileName }) => fileName.endsWith(`dist/${entry}.d.ts`)),
        entry,
      );
    }
    assert.equal(
      ts.formatDiagnostics(
        own.flatMap((file) => ts.getPreEmitDiagnostics(program, file)),
        host,
      ),
      "",
    );
  });
}
