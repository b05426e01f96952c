// Runs the scenes against each example, and prints one line per scene. `kubernetes/e2e.sh` runs it inside its cluster.

import { parseArgs } from "node:util";
import { Audience } from "./audience.mjs";
import { HealthLoop, untilHealthy } from "./health.mjs";
import { NODE_SCENES } from "./node-scenes.mjs";
import { CRASH, SCENES, firstStart } from "./scenes.mjs";
import { Site } from "./site.mjs";

/** The maximum number of faults printed per scene. */
const SHOWN = 12;

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    short: { type: "boolean" },
    nodes: { type: "boolean" },
    rollouts: { type: "string" },
    "power-offs": { type: "string", default: "2" },
    language: { type: "string", multiple: true },
  },
});
const powerOffs = Number(values["power-offs"]);
if (!Number.isInteger(powerOffs) || powerOffs < 1) {
  console.error(`invalid --power-offs ${values["power-offs"]}: expected a whole number, at least 1`);
  process.exit(2);
}
const offered = values.nodes ? NODE_SCENES : SCENES;
const unknown = positionals.find((name) => !(name in offered));
if (unknown) {
  console.error(
    `there is no scene ${unknown} ${values.nodes ? "with" : "without"} --nodes; expected one of ${Object.keys(offered).join(", ")}`,
  );
  process.exit(2);
}
const isSelected = ([name, { isShort }]) =>
  positionals.length > 0 ? positionals.includes(name) : isShort || !values.short;
const inRounds = ([name, scene]) =>
  Array.from({ length: name === "power-off" ? powerOffs : 1 }, (_, round) => [name, { ...scene, round }]);
const scenes = Object.entries(offered).filter(isSelected).flatMap(inRounds);
const has = (scene) => scenes.some(([name]) => name === scene);
const rollouts = Number(values.rollouts ?? (values.short ? 1 : 20));
const options = {
  isShort: !has("shipped-rollout"),
  isReleased: has("from-release"),
  rollouts,
  hasRollouts: has("rollouts") && rollouts > 0,
};

function report(site, name, faults, ...notes) {
  console.log(
    `${faults.length > 0 ? "FAILED" : "ok    "} ${site.language.padEnd(6)} ${name.padEnd(22)} ${notes.filter(Boolean).join("; ")}`,
  );
  faults.slice(0, SHOWN).forEach((fault) => console.log(`         ${fault}`));
  if (faults.length > SHOWN) console.log(`         and ${faults.length - SHOWN} more`);
  if (faults.length > 0) process.exitCode = 1;
}

for (const language of values.language) {
  const site = new Site(language);
  await site.create();
  const { note } = await firstStart(site, options);
  report(site, "first-start", site.takeWarnings(), note);
  const audience = await Audience.start(language, await site.url());
  // A warning can be logged after its scene has ended: a loss is reported when the link has been down for 15 s.
  const expected = [];
  let wasOrderly = true;
  for (const [name, { play, isOrderly, flushes = false, round, warnings = [] }] of scenes.filter(
    ([, { languages }]) => languages?.includes(language) ?? true,
  )) {
    if (isOrderly && !wasOrderly) await untilHealthy(site);
    wasOrderly = isOrderly;
    const loop = isOrderly ? new HealthLoop(site) : undefined;
    audience.flushes = flushes;
    const judgeSoFar = async (stage) => {
      const { faults, figures } = await audience.judge();
      report(site, `${name}, ${stage}`, faults, figures);
    };
    const {
      note,
      killedAt,
      mayBeLost,
      faults: sceneFaults = [],
      warnings: sceneWarnings = [],
    } = (await play(site, { ...options, round, audience, judgeSoFar })) ?? {};
    const [{ faults, figures }, health] = await Promise.all([
      audience.judge(killedAt, mayBeLost),
      loop?.finish(),
    ]);
    faults.push(...sceneFaults, ...(health?.faults ?? []));
    const patterns = [
      ...warnings,
      ...sceneWarnings,
      ...(killedAt ? CRASH : []),
      ...(mayBeLost ? [/replays can be incomplete/] : []),
    ];
    expected.push(...patterns.map((pattern) => ({ pattern, until: Date.now() + 20_000 })));
    const isExpected = (line) =>
      expected.some(({ pattern, until }) => pattern.test(line) && Date.parse(line.split(" ")[1]) < until);
    const restarts = (await site.pods()).reduce(
      (sum, { status }) =>
        sum + Number(status.containerStatuses[0].lastState.terminated?.reason === "OOMKilled"),
      0,
    );
    report(
      site,
      name,
      [
        ...faults,
        ...site.takeWarnings().filter((line) => !isExpected(line)),
        ...(restarts > 0 ? ["a pod ran out of memory"] : []),
      ],
      figures,
      health?.figures,
      note,
    );
  }
  audience.stop();
  await site.kubectl("delete", site.workload, "--wait=false");
}
process.exit();
