// The signal handlers of the manual survive the second signal that npm passes on. The slow tests also run them in their frameworks.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startProgram } from "../support/program.mjs";
import { REPOSITORY } from "../support/project.mjs";

const DOCS = readdirSync(join(REPOSITORY, "docs")).filter((name) => name.endsWith(".md"));
const FILES = [
  ...DOCS.map((name) => `docs/${name}`),
  "README.md",
  "src/nodejs/README.md",
  "examples/nodejs/server.js",
];
/** A function with the variables before it, and the line that makes it a signal handler. */
const HANDLER = /^(?: *let .*\n)*( *)async function \w+\(\) \{\n(?:\1 .*\n)+\1\}\n *process\.\w+\("SIG.*/gm;
/** Stands in for the frameworks. The shutdown lasts until the cue. */
const SURROUNDINGS = `
  const done = async () => {};
  const closeInSlices = async () => { console.log("closing"); await cue(); };
  const io = { close: done }, app = { io, close: done, teardown: done }, nitro = { hooks: { callHook: done } };
  setInterval(() => {}, 1000);`;

const pages = FILES.map((file) => ({ file, text: readFileSync(join(REPOSITORY, file), "utf8") }));

test("these tests find every signal handler of the manual", () => {
  assert.ok(pages.some(({ text }) => text.match(HANDLER)));
  for (const { file, text } of pages) {
    assert.doesNotMatch(text.replace(HANDLER, ""), /\.(on|once)\(["']SIG/, file);
  }
});

describe("a second signal", { skip: process.platform === "win32" && "a Unix system", concurrency: 3 }, () => {
  for (const { file, text } of pages) {
    for (const [index, handler] of (text.match(HANDLER) ?? []).entries()) {
      test(`does not disturb handler ${index + 1} of ${file}`, async (t) => {
        // The block lets the stand-in hide the real `closeInSlices`.
        const program = startProgram(t, `{ ${SURROUNDINGS}\n${handler}\n } console.log("up");`);
        await program.prints("up");
        program.signal("SIGINT");
        await program.prints("closing");
        program.signal("SIGINT");
        program.signal("SIGTERM");
        await sleep(200);
        assert.deepEqual(program.lines(), ["up", "closing"]);
        assert.equal(await Promise.race([program.ended, sleep(0, "running")]), "running");
        program.cue();
        assert.equal(await program.ended, 0);
      });
    }
  }
});
