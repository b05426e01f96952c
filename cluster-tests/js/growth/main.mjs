// `just bench-growth`: the cost of a workload at a usual size, and at ten times that. It needs Linux and `redis-server`.
//
//   --rounds N         the tables show the medians of this many rounds; 5 by default
//   --case REGEX       only the cases whose names match
//   --python PROGRAM   an interpreter with the package, instead of a new build
//   --rust PROGRAM     the example `returns`, instead of a new build

import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { stopAll } from "./processes.mjs";
import { followers, job, longList, rejoinLoop } from "./workloads.mjs";

const text = { type: "string" };
const { values: options } = parseArgs({
  options: { rounds: { ...text, default: "5" }, case: { ...text, default: "" }, python: text, rust: text },
});
const pathOf = (file) => fileURLToPath(new URL(`../../../${file}`, import.meta.url));
const build = (part) =>
  execFileSync(pathOf("cluster-tests/scripts/prepare-bench.sh"), [part], { encoding: "utf8" }).trim();

const SERVERS = {
  "Node.js": () => [process.execPath, pathOf("src/nodejs/tests/returns-server.mjs")],
  Python: () => [(options.python ??= build("python")), pathOf("src/python/tests/apps/returns.py")],
  Rust: () => [(options.rust ??= build("returns"))],
};
const CASES = [
  ["job, 4,000 messages of 5 kB, roomcast", (scale) => job(SERVERS["Node.js"](), "roomcast", 4000 * scale)],
  ["job, 4,000 messages of 5 kB, Redis emitter", (scale) => job(undefined, "redis", 4000 * scale)],
  ...Object.entries(SERVERS).flatMap(([language, command]) => [
    [
      `${language}, a loop over 100 rooms`,
      (scale) => rejoinLoop(command(), SERVERS["Node.js"](), 100 * scale),
    ],
    // Rust has no integer rooms.
    [
      `${language}, 2,000 followers, 100 online`,
      (scale) => followers(command(), 100 * scale, language === "Rust" ? String : Number),
    ],
  ]),
  ["emit port, a list of 500,000 numbers", (scale) => longList(SERVERS["Node.js"](), 500_000 * scale)],
].filter(([name]) => new RegExp(options.case).test(name));

const rounds = Number(options.rounds);
if (!Number.isInteger(rounds) || rounds < 1)
  throw new Error(`invalid --rounds ${options.rounds}: expected a positive integer`);
if (CASES.length === 0) throw new Error(`no case matches ${options.case}`);

const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];
const shown = (value) => Number(value.toPrecision(3)).toLocaleString("en");
console.log("| workload | | usual size | ten times | ratio |\n|---|---|---:|---:|---:|");
for (const [name, measure] of CASES) {
  const results = [[], []];
  for (let round = 0; round < rounds; round++) {
    results[0].push(await measure(1).finally(stopAll));
    results[1].push(await measure(10).finally(stopAll));
  }
  Object.keys(results[0][0]).forEach((row, index) => {
    const [usual, tenfold] = results.map((rounds) => median(rounds.map((result) => result[row])));
    console.log(
      `| ${index === 0 ? name : ""} | ${row} | ${shown(usual)} | ${shown(tenfold)} | ${(tenfold / usual).toFixed(1)} |`,
    );
  });
}
process.exit();
