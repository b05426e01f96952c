// Builds `roomcast/client` for browsers, as two self-contained files: the ES module `client.mjs`, and `client.global.js`, which defines the
// global `roomcast` from a script tag. `npm run build` runs it; `node bundle.mjs FOLDER` writes to another folder than `dist`.

import { readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { build } from "esbuild";

const EXPORTS = "{ keepUp, listPresence }";
const folder = resolve(process.argv[2] ?? join(import.meta.dirname, "dist"));

/** Removes the statement of `client.ts` that only works in CommonJS. */
const withoutCommonJs = {
  name: "without-commonjs",
  setup: ({ onLoad }) =>
    onLoad({ filter: /[\\/]client\.ts$/ }, ({ path }) => ({
      contents: readFileSync(path, "utf8").replace(/^Object\.defineProperty\(exports, "default".*/m, ""),
      loader: "ts",
    })),
};

await bundle("client.global.js", "iife", `globalThis.roomcast = ${EXPORTS};`);
// The default export is what bundlers and Node.js offer for the CommonJS file.
await bundle("client.mjs", "esm", `export ${EXPORTS}; export default ${EXPORTS};`);

/**
 * @param {string} file
 * @param {import("esbuild").Format} format
 * @param {string} ending - the code that makes the exports available
 */
function bundle(file, format, ending) {
  return build({
    stdin: { contents: `import ${EXPORTS} from "./lib/client"; ${ending}`, resolveDir: import.meta.dirname },
    // The output names the sources by their paths from this folder.
    absWorkingDir: import.meta.dirname,
    outfile: join(folder, file),
    bundle: true,
    format,
    target: "es2020",
    tsconfigRaw: { compilerOptions: { alwaysStrict: true, useDefineForClassFields: false } },
    plugins: [withoutCommonJs],
  });
}
