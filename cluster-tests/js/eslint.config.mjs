// Lints the JavaScript and TypeScript of the whole repository: `just lint` runs it from the root.

import js from "@eslint/js";
import { defineConfig, globalIgnores } from "eslint/config";
import globals from "globals";
import ts from "typescript-eslint";

/** Files from before there was a linter. They are left as they are; no file is added here. */
const OLDER = [
  "cluster-tests/js/{browser,clients,dashboard,ledger,page,picture}.mjs",
  "examples/nodejs/server.js",
  "src/nodejs/{addon,pack}.mjs",
  "src/nodejs/lib/{adapter,clients,emitter,index,native,node,options,packets}.ts",
  "src/nodejs/lib/{patience,records,rooms,serving,values,warnings}.ts",
  "src/nodejs/tests/{asked-server,child,cluster,rolling-server}.mjs",
  "src/nodejs/tests/{adapter,arrives,copies,costs,crash,ends,log,namespaces,pack,process}.test.mjs",
  "src/nodejs/tests/{recovery,rolling,rust,several,start}.test.mjs",
  "src/nodejs/tests/released/api.ts",
  "src/status/page/{page,picture,tables,words}.js",
];

/** Build output. `src/client` holds the committed output of `src/nodejs/bundle.mjs`. */
const GENERATED = ["**/dist", "**/target", "src/client"];

export default defineConfig(
  globalIgnores([...GENERATED, ...OLDER]),
  js.configs.recommended,
  ts.configs.recommended,
  {
    languageOptions: { globals: globals.node },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: {
      // Much of Socket.IO has this type.
      "@typescript-eslint/no-explicit-any": "off",
      "@typescript-eslint/no-unused-vars": ["error", { argsIgnorePattern: "^_", varsIgnorePattern: "^_" }],
    },
  },
  { files: ["**/*.cjs"], rules: { "@typescript-eslint/no-require-imports": "off" } },
  // Functions here run in a page.
  { files: ["cluster-tests/js/**"], languageOptions: { globals: globals.browser } },
  // The scripts of the dashboard are one program.
  {
    files: ["src/status/page/**"],
    languageOptions: { sourceType: "script" },
    rules: { "no-undef": "off", "@typescript-eslint/no-unused-vars": ["error", { vars: "local" }] },
  },
);
