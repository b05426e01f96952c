// Each inspection matches its pinned library. After a change of the library, it warns once and takes its fallback.

import assert from "node:assert/strict";
import cluster from "node:cluster";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { INSPECTIONS, VERSIONS } from "../../dist/internals/inspections.js";
import { PACKAGE, REPOSITORY, readJson } from "../support/project.mjs";

const IS_SLOW = process.env.ROOMCAST_SLOW === "1";
const FRAMEWORKS = join(REPOSITORY, "cluster-tests/frameworks");
/** Only the slow run installs it. */
const ADMIN_UI = IS_SLOW ? join(FRAMEWORKS, "node_modules/@socket.io/admin-ui") : "";
/** `shutdown-pm2.test.mjs` covers PM2. */
const NAMES = Object.keys(INSPECTIONS).filter(
  (name) => name !== "pm2Fork" && (ADMIN_UI || name !== "adminListener"),
);
const QUICK = ["write", "stickyListener"];

const ALL_FEATURES = { isBatched: true, isDirect: true, isSticky: true };
const UNBATCHED = { isBatched: false, isDirect: false };
/** The features that a mismatch turns off. `passing.test.mjs` has the fallback of `upgradeListener`. */
const FALLBACKS = {
  broadcast: UNBATCHED,
  apply: UNBATCHED,
  computeExceptSids: UNBATCHED,
  writeToEngine: UNBATCHED,
  write: UNBATCHED,
  sendPacket: UNBATCHED,
  flush: UNBATCHED,
  transportSend: UNBATCHED,
  adminListener: UNBATCHED,
  sendFrame: { isDirect: false },
  webSocketSend: { isDirect: false },
  stickyListener: { isSticky: false },
};
/** Edits that keep the library working. Any other pattern gets a space after its first dot. */
const EDITS = {
  adminListener: ["if (data) {", "if (data !== undefined) {"],
  stickyListener: ["sticky:connection", "sticky:opened"],
  wsServer: ["class WebSocketServer ", "const WebSocketServer = class Renamed "],
  streamsAdapter: ["RedisStreamsAdapter", "Renamed"],
};

/**
 * @param {import("node:test").TestContext} t
 * @param {string[]} change the package, a text in its source, and the replacement
 * @param {Record<string, string>} env
 * @returns {Promise<{ recognized: string[], features: Record<string, boolean>, reasons: string[], warnings: string[] }>}
 */
function inspect(t, change = [], env = {}) {
  cluster.setupPrimary({
    exec: fileURLToPath(new URL("inspected-worker.mjs", import.meta.url)),
    execArgv: [`--import=${new URL("../fixtures/changed-library.mjs", import.meta.url)}`],
  });
  const worker = cluster.fork({ CHANGE: JSON.stringify(change), ADMIN_UI, ...env });
  const exited = once(worker, "exit");
  t.after(() => (worker.process.kill("SIGKILL"), exited));
  return new Promise((resolve, reject) => {
    worker.on("message", (message) => message.recognized && resolve(message));
    worker.on("exit", () => reject(new Error("the worker has exited without a report")));
  });
}

test("each inspection matches its pinned library, without a warning", async (t) => {
  assert.deepEqual(await inspect(t), {
    recognized: NAMES,
    features: ALL_FEATURES,
    reasons: [],
    warnings: [],
  });
});

test("an application's wrapper is not taken for a changed library", async (t) => {
  const { reasons, warnings } = await inspect(t, [], { WRAPS: "1" });
  assert.deepEqual([reasons, warnings], [['the function "traced" wraps socket.conn.write'], []]);
});

for (const name of IS_SLOW ? NAMES : QUICK) {
  const { library, subject, pattern, evidence, fallback } = INSPECTIONS[name];
  if (evidence === "none") continue;
  test(`a change to ${subject} of ${library} warns once`, async (t) => {
    const edit = EDITS[name] ?? [pattern, pattern.replace(".", ". ")];
    const { recognized, features, reasons, warnings } = await inspect(t, [library, ...edit]);
    assert.deepEqual(
      recognized,
      NAMES.filter((other) => other !== name),
    );
    assert.equal(warnings.length, 1);
    assert.ok(warnings[0].includes(`${subject} of ${library}, so ${fallback}`), warnings[0]);
    assert.deepEqual(features, { ...ALL_FEATURES, ...FALLBACKS[name] });
    assert.deepEqual(
      reasons,
      features.isBatched ? [] : ["roomcast does not recognize the code of a library"],
    );
  });
}

// The run with the newest versions has no lock file.
if (existsSync(join(PACKAGE, "package-lock.json"))) {
  test("the table names the versions of the lock files", () => {
    const locks = [PACKAGE, FRAMEWORKS].map((folder) => readJson(join(folder, "package-lock.json")).packages);
    for (const name of Object.keys(VERSIONS).filter((name) => !["pm2", "Node.js"].includes(name))) {
      const { version } = locks.map((packages) => packages[`node_modules/${name}`]).find(Boolean);
      assert.equal(VERSIONS[name].at(-1), version, name);
    }
  });
}
