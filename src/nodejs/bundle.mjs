// Builds `roomcast/client` for browsers, as two self-contained files: the ES module `client.mjs`, and `client.global.js`, which defines the
// global `roomcast` from a script tag. `npm run build` runs it; `node bundle.mjs FOLDER` writes to another folder than `dist`.

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import ts from "typescript";

/** In dependency order. They end up in one scope, so their top-level names must differ, and imports cannot be renamed. */
const SOURCES = [
  "client/cursor.ts",
  "client/handshake.ts",
  "client/state.ts",
  "client/decoder.ts",
  "client/hooks.ts",
  "client.ts",
];
const EXPORTS = "{ isMark, keepUp, listPresence }";

const here = fileURLToPath(new URL(".", import.meta.url));
const folder = process.argv[2] ?? join(here, "dist");
const code = SOURCES.map(compile).join("");
mkdirSync(folder, { recursive: true });
// The default export is what bundlers and Node.js offer for the CommonJS file.
writeFileSync(join(folder, "client.mjs"), `${code}export ${EXPORTS};\nexport default ${EXPORTS};\n`);
writeFileSync(
  join(folder, "client.global.js"),
  `(() => {\n"use strict";\n${code}globalThis.roomcast = ${EXPORTS};\n})();\n`,
);

/**
 * Compiles a source file to JavaScript without imports and exports.
 *
 * @param {string} source
 * @returns {string}
 */
function compile(source) {
  const compilerOptions = {
    target: ts.ScriptTarget.ES2020,
    module: ts.ModuleKind.ES2020,
    removeComments: true,
    newLine: ts.NewLineKind.LineFeed,
  };
  const { outputText } = ts.transpileModule(readFileSync(join(here, "lib", source), "utf8"), {
    compilerOptions,
  });
  const script = outputText
    .replace(/^(import|export) \{[\w, ]*\} from "\.[^"]*";\n/gm, "")
    .replace(/^Object\.defineProperty\(exports, "default".*\n/m, "")
    .replace(/^export (?=const|class|function)/gm, "");
  const unsupported = /^(import|export)\b.*/m.exec(script);
  if (unsupported) {
    throw new Error(
      `${source}: expected only named imports of client files and exported declarations, found ${unsupported[0]}`,
    );
  }
  return script;
}
