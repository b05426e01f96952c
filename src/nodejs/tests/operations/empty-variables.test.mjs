// An empty variable counts as unset, in the package and in the code that users copy.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";
import { startProgram } from "../support/program.mjs";
import { REPOSITORY } from "../support/project.mjs";

describe(
  "the variables of PM2",
  { skip: process.platform === "win32" && "a Unix system", concurrency: 3 },
  () => {
    for (const [env, expected] of [
      [{ pm_id: "", exec_mode: "", instances: "2" }, null],
      [{ exec_mode: "fork_mode", instances: "", NODE_APP_INSTANCE: "" }, null],
      [{ exec_mode: "fork_mode", instance_var: "", NODE_APP_INSTANCE: "1" }, ["other instances of this PM2"]],
    ]) {
      test(`count as unset if they are empty in ${JSON.stringify(env)}`, async (t) => {
        const program = startProgram(
          t,
          'closeOnSignal(new Server(createServer(), { adapter: createAdapter() })); process.emit("SIGTERM");',
          env,
        );
        assert.equal(await program.ended, 0);
        assert.deepEqual(program.stderr.match(/other instances of this PM2|PM2 kills/g), expected);
      });
    }
  },
);

test("no default in the package, the manual or the examples applies only to a missing variable", () => {
  const sources = ["docs", "examples", "src/nodejs/lib"].flatMap((folder) =>
    readdirSync(join(REPOSITORY, folder), { recursive: true }).map((name) => join(folder, name)),
  );
  const files = [...sources, "README.md", "src/nodejs/README.md", "src/python/README.md"];
  for (const file of files.filter(
    (name) => /\.(md|m?js|ts|py)$/.test(name) && !name.includes("node_modules"),
  )) {
    const text = readFileSync(join(REPOSITORY, file), "utf8");
    assert.equal(
      text.match(
        /process\.env\.\w+ (\?\?|[!=]== undefined).*|= [^=\n]*\} = process\.env|(environ\.get|getenv)\("\w+", .*/g,
      ),
      null,
      file,
    );
  }
});
