// The Node.js code in the documentation compiles unchanged in a user's project, as do programs written for the newest release.

import assert from "node:assert/strict";
import { cpSync, mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { API, ModuleKind, ModuleResolutionKind, ScriptTarget, formatDiagnostics } from "typescript/sync";
import { PACKAGE, REPOSITORY, install, makeProject, pack, run } from "../../support/project.mjs";

const PAGES = [
  "README.md",
  "src/nodejs/README.md",
  ...readdirSync(join(REPOSITORY, "docs"), { recursive: true }).map((page) => `docs/${page}`),
];
/** Their code needs frameworks or a host's SDK, so the tests `frameworks` and `hosts` check it. */
const RECIPES = ["docs/frameworks.md", "docs/hosts.md"];
/** The names that a snippet may use without declaring them. */
const AROUND = `
  declare const { Server }: typeof import("socket.io");
  declare const { createAdapter }: typeof import("roomcast");
  declare const { createServer }: typeof import("node:http");
  declare const io: import("socket.io").Server;
  declare const node: import("roomcast").Node;
  declare const emitter: import("roomcast").Emitter;
  declare const keys: import("roomcast").Keys;
  declare const users: { id: number; digest: string }[];
  declare function createClient(options: object): any;
  declare const pubClient: any, subClient: any;
  declare function redisAdapter(pubClient: any, subClient: any): (nsp: any) => any;
  declare const socket: { on(event: string, listener: (...data: any[]) => void): void; emit(event: string): void };
`;
/** Common compiler settings. `skipLibCheck` stays off, because it would only remove checks. */
const SETTINGS = [
  {
    module: ModuleKind.Node16,
    moduleResolution: ModuleResolutionKind.Node16,
    exactOptionalPropertyTypes: true,
  },
  { module: ModuleKind.ESNext, moduleResolution: ModuleResolutionKind.Bundler },
].map((options) => ({
  ...options,
  target: ScriptTarget.ES2022,
  lib: ["lib.es2022.d.ts"],
  types: ["node"],
  strict: true,
  noEmit: true,
}));

/** The snippets on a page: whole code blocks, and the new side of diffs. */
function codeOf(page) {
  const text = readFileSync(join(REPOSITORY, page), "utf8");
  const blocks = [...text.matchAll(/^```(\w+)\n(.*?)^```/gms)].map(([, language, code]) => ({
    language,
    code,
  }));
  const diffs = blocks.filter(({ language, code }) => language === "diff" && code.includes("createAdapter"));
  return [
    ...blocks
      .filter(({ language }) => /^([cm]?[jt]s|javascript|typescript)$/.test(language))
      .map(({ code }) => code),
    ...diffs.map(({ code }) => code.replace(/^-.*\n/gm, "").replace(/^[+ ]/gm, "")),
  ];
}

test(
  "the documentation's code and programs for the newest release compile in an ordinary project",
  { timeout: 250_000 },
  () => {
    const project = makeProject();
    run(process.execPath, [join(PACKAGE, "pack.mjs"), "published"], project);
    install(project, pack(join(project, "published/roomcast"), project));

    const folder = join(project, "code");
    mkdirSync(folder);
    writeFileSync(join(folder, "around.d.ts"), AROUND);
    cpSync(join(PACKAGE, "tests/manual/types.ts"), join(folder, "types.ts"));
    for (const name of readdirSync(join(PACKAGE, "tests/released")).filter((name) => name.endsWith(".ts"))) {
      cpSync(join(PACKAGE, "tests/released", name), join(folder, `released-${name}`));
    }
    const code = PAGES.filter((page) => page.endsWith(".md") && !RECIPES.includes(page)).flatMap((page) =>
      codeOf(page).map((code) => ({ page, code })),
    );
    assert.ok(code.length >= 7, `only ${code.length} pieces of code are found`);
    code.forEach(({ page, code }, index) => {
      writeFileSync(join(folder, `${index}-${page.replaceAll("/", "-")}.ts`), `${code}\nexport {};\n`);
    });

    const files = readdirSync(folder).map((name) => join(folder, name));
    using compiler = new API({ cwd: project });
    for (const options of SETTINGS) {
      const program = compiler.createProgram(files, options);
      // The declarations of other packages take most of the time, and no change here can break them.
      const own = program.getSourceFileNames().filter((file) => !/node_modules\/(?!roomcast\/)/.test(file));
      assert.ok(own.some((file) => file.endsWith("roomcast/dist/index.d.ts")));
      const errors = [
        ...program.getProgramDiagnostics(),
        ...program.getGlobalDiagnostics(),
        ...program.getSyntacticDiagnostics(own),
        ...program.getSemanticDiagnostics(own),
      ];
      assert.equal(formatDiagnostics(errors, program), "", JSON.stringify(options));
    }
  },
);
