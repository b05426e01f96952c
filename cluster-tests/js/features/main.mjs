// `just bench features`: the CPU time of all servers for one operation of a feature, and its latency. Linux only.

import { execFileSync } from "node:child_process";
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { CASES } from "./cases.mjs";
import { Cluster } from "./cluster.mjs";
import { Meter, median } from "./meter.mjs";

/** @typedef {{ case: string, system: string, round: number, seconds: number, results: Record<string, number> }} Measurement */

const HELP = `just bench features [options]

  --case PATTERN     only the cases that match this regular expression
  --rounds N         default is 1
  --seconds N        the measuring time of a repeated operation; default is 0.4
  --record FILE      appends each measurement as a line of JSON, and repeats none that the file has
  --nodejs FOLDER    a built copy of src/nodejs; by default it is built
  --baseline FOLDER  another one, which runs in turns with it
  --python FILE      an interpreter that has roomcast and uvicorn; by default it is built
  --worker FILE      a built bench-worker, for Rust; by default it is built

The cases:
${CASES.map((it) => `  ${nameOf(it)}`).join("\n")}`;
/** The warm-up, as a multiple of the measuring time. V8 optimises a function only after thousands of calls. */
const WARM_UPS = { "Node.js": 3, Python: 0.25, Rust: 0.25 };
const ROOT = join(import.meta.dirname, "../../..");

const { values: options } = parseArgs({
  options: {
    case: { type: "string", default: "" },
    rounds: { type: "string", default: "1" },
    seconds: { type: "string", default: "0.4" },
    record: { type: "string" },
    nodejs: { type: "string" },
    baseline: { type: "string" },
    python: { type: "string" },
    worker: { type: "string" },
    help: { type: "boolean" },
  },
});
const rounds = Number(options.rounds);
const seconds = Number(options.seconds);
const cases = CASES.filter((it) => new RegExp(options.case).test(nameOf(it)));
if (options.help || cases.length === 0 || !(rounds >= 1 && seconds > 0)) {
  console.log(HELP);
  process.exit(options.help ? 0 : 2);
}

/** @type {Record<string, (folder?: string) => string[]>} */
const COMMANDS = {
  "Node.js": (folder = (options.nodejs ??= prepare("nodejs"))) => [
    process.execPath,
    join(folder, "bench/server.mjs"),
  ],
  Python: () => [(options.python ??= prepare("python")), join(ROOT, "src/python/bench/server.py"), "asgi"],
  Rust: () => [(options.worker ??= prepare("worker", "clients")), "serve"],
};

/** @type {Measurement[]} */
const recorded = (options.record && existsSync(options.record) ? readFileSync(options.record, "utf8") : "")
  .split("\n")
  .filter(Boolean)
  .map((line) => JSON.parse(line));

for (const it of cases) {
  const systems = options.baseline && it.language === "Node.js" ? [...it.systems, "baseline"] : it.systems;
  const measurements = [];
  for (let round = 1; round <= rounds; round++) {
    for (const system of systems) {
      const wanted = { case: nameOf(it), system, round, seconds };
      const earlier = recorded.find((other) =>
        Object.entries(wanted).every(([key, value]) => other[key] === value),
      );
      const measurement = earlier ?? { ...wanted, results: await measure(it, system) };
      if (options.record && !earlier) appendFileSync(options.record, `${JSON.stringify(measurement)}\n`);
      measurements.push(measurement);
    }
  }
  print(measurements);
}

/** @param {import("./cases.mjs").Case} it @param {string} column A system, or "baseline". */
async function measure(it, column) {
  const [system, folder] = column === "baseline" ? [it.systems[0], options.baseline] : [column];
  await using cluster = new Cluster();
  await cluster.start(COMMANDS[it.language](folder), system, it.servers);
  const meter = new Meter(cluster, seconds * it.slowness, seconds * it.slowness * WARM_UPS[it.language]);
  await it.measure(cluster, meter, system);
  return meter.results;
}

/** Prints the medians of one case. @param {Measurement[]} measurements */
function print(measurements) {
  const table = {};
  for (const [system, own] of Map.groupBy(measurements, (it) => it.system)) {
    for (const name of Object.keys(own[0].results)) {
      const [operation, quantity] = name.split(": ");
      const value = median(own.map((it) => it.results[name]));
      (table[operation] ??= {})[`${system}: ${quantity}`] = Number(value.toPrecision(3));
    }
  }
  console.log(measurements[0].case);
  console.table(table);
}

/** @param {import("./cases.mjs").Case} it */
function nameOf({ language, feature }) {
  return `${language}, ${feature}`;
}

/** Builds a program, and returns its path. @param {string[]} args */
function prepare(...args) {
  const script = join(ROOT, "cluster-tests/scripts/prepare-bench.sh");
  return execFileSync(script, args, { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] }).trim();
}
