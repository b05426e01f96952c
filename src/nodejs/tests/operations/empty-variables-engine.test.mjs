// The engine takes an empty variable for an unset one.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { inspect } from "node:util";
import { startProgram } from "../support/program.mjs";

/** Starts workers with these values of TMPDIR in turn. Once they are one cluster, prints the number of their files in the working directory. */
const workers = (...folders) => `
  import { readdirSync } from "node:fs";
  if (cluster.isPrimary) {
    for (const TMPDIR of ${inspect(folders)}) {
      await once(cluster.fork({ TMPDIR, COUNT: Object.keys(cluster.workers).length + 1 }), "message");
    }
    const own = readdirSync(".").filter((name) => name.startsWith("roomcast-"));
    console.log(own.flatMap((name) => readdirSync(name)).filter((name) => name.endsWith(".worker")).length);
    Object.values(cluster.workers).forEach((worker) => worker.send("exit"));
  } else {
    const io = new Server(createServer(), { adapter: createAdapter() });
    process.on("message", () => process.exit());
    while (io.of("/").adapter.node.members().length < Number(process.env.COUNT)) await new Promise((resolve) => setTimeout(resolve, 20));
    process.send("joined");
  }`;

describe(
  "an empty variable",
  { skip: process.platform === "win32" && "a Unix system", concurrency: 3 },
  () => {
    test("TMPDIR leads to the default folder, and not to the working directory", async (t) => {
      const program = startProgram(t, workers("", undefined));
      await program.prints("0");
      assert.equal(await program.ended, 0);
    });

    test("with an unknown name causes no warning", async (t) => {
      const program = startProgram(t, "await new Node().drain();", {
        ROOMCAST_SEED: "",
        ROOMCAST_SECRETS: "x",
      });
      assert.equal(await program.ended, 0);
      assert.deepEqual(program.stderr.match(/(?<=nothing reads the environment variable )\w+/g), [
        "ROOMCAST_SECRETS",
      ]);
    });
  },
);
