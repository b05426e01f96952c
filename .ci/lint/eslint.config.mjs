// Lints the JavaScript and TypeScript of the whole repository: `just lint` runs it from the root.

import { readFileSync } from "node:fs";
import js from "@eslint/js";
import { defineConfig, globalIgnores } from "eslint/config";
import globals from "globals";
import ts from "typescript-eslint";

/** Files from before there was a linter. They are left as they are; no file is added here. */
export const OLDER = [
  "cluster-tests/js/{browser,clients,dashboard,ledger,page,picture}.mjs",
  "examples/nodejs/server.js",
  "src/nodejs/{addon,pack}.mjs",
  "src/nodejs/lib/{adapter,clients,emitter,index,native,node,options,packets}.ts",
  "src/nodejs/lib/{patience,records,rooms,serving,values,warnings}.ts",
  "src/nodejs/tests/{asked-server,child,cluster,rolling-server}.mjs",
  "src/nodejs/tests/{adapter,arrives,copies,costs,crash,ends,log,namespaces,pack,process}.test.mjs",
  "src/nodejs/tests/{recovery,rolling,rust,several,start}.test.mjs",
  "src/status/page/{page,picture,tables,words}.js",
];

/** Build output. `src/client` holds the committed output of `src/nodejs/bundle.mjs`. */
export const GENERATED = ["**/dist", "**/target", "src/client"];

/** The names with an underscore that the npm package's list of private members declares. */
const DECLARED = readFileSync(
  new URL("../../src/nodejs/lib/internals/types.ts", import.meta.url),
  "utf8",
).match(/\b_\w+/g);
const UNDECLARED = `/^(?!(${DECLARED.join("|")})$)_/`;

/** The ways around that list. `internals-uses.test.mjs` finds the private names without an underscore. */
const PRIVATE_USES = [
  ":matches(TSPropertySignature, TSMethodSignature)[key.name=/^_/]",
  `MemberExpression[property.name=${UNDECLARED}][object.type!="ThisExpression"]`,
  `MemberExpression[property.value=${UNDECLARED}]`,
  `ObjectPattern > Property[key.name=${UNDECLARED}]`,
].map((selector) => ({
  selector,
  message: "Declare private members in lib/internals/types.ts, so that they are checked at the start.",
}));

const SEARCH = "/^(includes|indexOf|match|matchAll|search)$/";
const CODE = "/^(code|fn)$|listener$|handler$|method$|callback$/i";

/** The usual ways to recognize code by its source, its name or the stack. */
const INSPECTIONS = [
  'MemberExpression[object.name="Function"][property.name="prototype"]',
  `MemberExpression[object.callee.name=/^(String|sourceOf)$/][property.name=${SEARCH}]`,
  `MemberExpression[object.callee.property.name="toString"][property.name=${SEARCH}]`,
  `CallExpression[callee.name="String"][arguments.0.name=${CODE}]`,
  `MemberExpression[object.name=${CODE}][property.name="toString"]`,
  'CallExpression[callee.property.name=/^(test|exec)$/][arguments.0.callee.name="sourceOf"]',
  'MemberExpression[object.property.name="constructor"][property.name="name"]',
  'BinaryExpression[right.value=/^[A-Z]/]:matches([left.property.name="name"], [left.expression.property.name="name"])',
  'MemberExpression[object.property.name="stack"]',
  'MemberExpression[object.type="NewExpression"][property.name="stack"]',
  "MemberExpression[property.name=/^(capture|prepare)StackTrace$/]",
  'MemberExpression[object.name="require"][property.name="cache"]',
].map((selector) => ({
  selector,
  message: "Declare this inspection in lib/internals/inspections.ts, and run it with `recognizes`.",
}));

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
  {
    files: ["src/nodejs/lib/**"],
    ignores: ["src/nodejs/lib/internals/types.ts"],
    rules: { "no-restricted-syntax": ["error", ...PRIVATE_USES, ...INSPECTIONS] },
  },
  {
    files: ["src/nodejs/lib/internals/{classes,recognize}.ts"],
    rules: { "no-restricted-syntax": ["error", ...PRIVATE_USES] },
  },
  // Functions here run in a page.
  { files: ["cluster-tests/js/**"], languageOptions: { globals: globals.browser } },
  // The scripts of the dashboard are one program.
  {
    files: ["src/status/page/**"],
    languageOptions: { sourceType: "script" },
    rules: { "no-undef": "off", "@typescript-eslint/no-unused-vars": ["error", { vars: "local" }] },
  },
);
