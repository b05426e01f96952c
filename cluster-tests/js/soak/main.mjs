// `just bench soak`: does the memory of a server level off? Two servers stay for the whole run, while users, emitters and a third server
// come and go. A rest follows, in which the retention of messages and members ends. Linux only.
//
// Speed is not measured, so the users are official clients with `keepUp`, and not the load generator of the other benchmarks.

import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { Churn } from "./churn.mjs";
import { Cluster, LANGUAGES } from "./cluster.mjs";
import { Counts } from "./counts.mjs";

const HELP = `just bench soak [options]

  --language NAME  ${LANGUAGES.join(", ")}; default is rust
  --minutes N      the duration of the load; default is 60
  --rest N         the minutes of rest after it; default is 16, which outlasts the retention of messages and members
  --pace N         multiplies all rates; default is 1
  --worker FILE    a built bench-worker, for Rust; by default it is built
  --python FILE    an interpreter that has roomcast and uvicorn, for Python; by default it is built`;
const MINUTE_MS = 60_000;

const { values: options } = parseArgs({
  options: {
    language: { type: "string", default: "rust" },
    minutes: { type: "string", default: "60" },
    rest: { type: "string", default: "16" },
    pace: { type: "string", default: "1" },
    worker: { type: "string" },
    python: { type: "string" },
    help: { type: "boolean" },
  },
});
const minutes = Number(options.minutes);
const rest = Number(options.rest);
const pace = Number(options.pace);
if (options.help || !LANGUAGES.includes(options.language) || !(minutes > 0 && rest >= 0 && pace > 0)) {
  console.log(HELP);
  process.exit(options.help ? 0 : 2);
}

const counts = new Counts();
const cluster = await Cluster.start(options, counts);
const churn = new Churn(cluster, counts, pace);
const begun = performance.now();
/** The columns of the table, by their minute. */
const columns = new Map([minutes / 4, minutes / 2, minutes].map((minute) => [minute, `${minute} min`]));
if (rest > 0) columns.set(minutes + rest, `after ${rest} min of rest`);
const wholeMinutes = Array.from({ length: Math.floor(minutes + rest) }, (_, index) => index + 1);
/** @type {Record<string, number>[]} */
const samples = [];

for (const minute of [...new Set([...wholeMinutes, ...columns.keys()])].sort((a, b) => a - b)) {
  await sleep(Math.max(0, begun + minute * MINUTE_MS - performance.now()));
  const memory = await cluster.memory();
  const figures = Object.entries(memory).map(([name, value]) => `${name} ${format(value)}`);
  console.log(`minute ${minute}: ${figures.join("; ")} | ${minute > minutes ? "rest" : counts}`);
  if (columns.has(minute)) samples.push(memory);
  if (minute === minutes) await churn.stop();
}

console.log(
  `\n| ${options.language} | ${[...columns.values()].join(" | ")} |\n|---|${"---:|".repeat(columns.size)}`,
);
for (const name of new Set(samples.flatMap(Object.keys))) {
  console.log(`| ${name} | ${samples.map((sample) => format(sample[name])).join(" | ")} |`);
}
console.log(`\nIn all: ${counts}.`);
// The servers end when their standard input closes.
process.exit();

/** @param {number | undefined} value */
function format(value) {
  return value?.toFixed(value < 100 ? 2 : 1) ?? "";
}
