// The files of `lib` import each other without a cycle. Type-only imports count: a feature declares a host interface instead.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { posix } from "node:path";
import { test } from "node:test";

const LIB = new URL("../../lib/", import.meta.url);
/** A relative path in `from "…"`, `import "…"`, `import("…")` or `require("…")`. */
const RELATIVE_IMPORT = /\b(?:from|import|require)\s*\(?\s*["'](\.[^"']*)["']/g;

test("lib has no import cycle", () => {
  const imports = readImports();
  assert.ok(imports.get("index.ts").includes("adapter.ts"), "the imports were not found");
  assert.equal(findCycle(imports)?.join(" -> "), undefined);
});

test("a cycle is reported with its files, and a shared import is not a cycle", () => {
  const graph = (edges) => new Map(Object.entries(edges));
  assert.deepEqual(findCycle(graph({ a: ["b"], b: ["c"], c: ["b"] })), ["b", "c", "b"]);
  assert.equal(findCycle(graph({ a: ["b", "c"], b: ["c"], c: [] })), undefined);
});

/** Maps each file to the files that it imports. */
function readImports() {
  const files = readdirSync(LIB, { recursive: true })
    .map((name) => name.replaceAll("\\", "/"))
    .filter((name) => name.endsWith(".ts"));
  const resolve = (file, specifier) => {
    const path = posix.join(posix.dirname(file), specifier);
    const target = [`${path}.ts`, posix.join(path, "index.ts")].find((name) => files.includes(name));
    return target ?? assert.fail(`${file} imports ${specifier}, which is not in lib`);
  };
  const importsOf = (file) =>
    Array.from(readFileSync(new URL(file, LIB), "utf8").matchAll(RELATIVE_IMPORT), ([, path]) =>
      resolve(file, path),
    );
  return new Map(files.map((file) => [file, importsOf(file)]));
}

/** Returns the first cycle that a depth-first search finds, with its first file repeated at the end. */
function findCycle(imports, files = imports.keys(), path = [], visited = new Set()) {
  for (const file of files) {
    if (path.includes(file)) {
      return [...path.slice(path.indexOf(file)), file];
    }
    if (!visited.has(file)) {
      visited.add(file);
      const cycle = findCycle(imports, imports.get(file), [...path, file], visited);
      if (cycle) {
        return cycle;
      }
    }
  }
}
