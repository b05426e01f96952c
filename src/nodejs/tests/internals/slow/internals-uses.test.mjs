// `any` and brackets hide a private member from the compiler. Each such name in `lib` must be in the table that is checked at the start.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import * as ts from "typescript/ast";
import { API, TypeFlags } from "typescript/sync";
import { MEMBERS } from "../../../dist/internals/members.js";

const path = (relative) => fileURLToPath(new URL(relative, import.meta.url)).replaceAll("\\", "/");
const LIBRARIES = /node_modules\/(socket\.io|engine\.io|socket\.io-adapter)\/(?!dist\/cluster-adapter)/;
/** Members of other objects that have the name of a private one. */
const HOMONYMS = [
  "shutdown/connections.ts: destroy",
  "adapter.ts: maxDisconnectionDuration",
  "incoming.ts: session",
  "alongside/legacy-hooks.ts: parser",
];

function* walk(node) {
  yield node;
  const children = [];
  node.forEachChild((child) => void children.push(child));
  for (const child of children) yield* walk(child);
}

/** The names that no class of the libraries makes public. */
function privateNames(files) {
  const members = files
    .flatMap((file) => [...walk(file)])
    .filter((node) => ts.isClassElement(node) && node.name?.text);
  const isPrivate = (node) =>
    node.name.text.startsWith("_") ||
    ts.getCombinedModifierFlags(node) & ts.ModifierFlags.NonPublicAccessibilityModifier;
  const names = new Set(members.map(({ name }) => name.text));
  members.filter((node) => !isPrivate(node)).forEach(({ name }) => names.delete(name.text));
  return names;
}

/** The object and the name, if a node reads or writes a member. */
function accessOf(node) {
  if (ts.isPropertyAccessExpression(node)) return [node.expression, node.name.text];
  if (ts.isElementAccessExpression(node) && ts.isStringLiteral(node.argumentExpression))
    return [node.expression, node.argumentExpression.text];
  return ts.isBindingElement(node) && ts.isObjectBindingPattern(node.parent)
    ? [node.parent, (node.propertyName ?? node.name).text]
    : [];
}

test("lib uses no private member that the table lacks", () => {
  using compiler = new API();
  const program = compiler.createProgram(
    [path("../../../lib/index.ts"), path("../../../node_modules/socket.io/dist/index.d.ts")],
    compiler.parseConfigFile(path("../../../tsconfig.json")).options,
  );
  const { checker } = program.getProject();
  const sources = (isWanted) =>
    program
      .getSourceFileNames()
      .filter(isWanted)
      .map((file) => program.getSourceFile(file));
  const names = privateNames(sources((file) => LIBRARIES.test(file)));
  const used = new Set();
  for (const file of sources((file) => file.startsWith(path("../../../lib/")))) {
    for (const node of walk(file)) {
      const [object, name] = accessOf(node);
      if (
        names.has(name) &&
        (ts.isElementAccessExpression(node) || checker.getTypeAtLocation(object).flags & TypeFlags.Any)
      ) {
        used.add(`${file.fileName.slice(path("../../../lib/").length)}: ${name}`);
      }
    }
  }
  assert.ok(used.has("serving.ts: acks"), "the uses were not found");
  const listed = Object.values(MEMBERS).flatMap(Object.keys);
  assert.deepEqual(
    [...used].filter((use) => !listed.includes(use.split(" ")[1]) && !HOMONYMS.includes(use)),
    [],
  );
});
