// Runs `roomcast status --check` against the pods, as a deploy script does. `CLI` is the path of the installed command.

import { spawn } from "node:child_process";
import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { run, until } from "./site.mjs";

/** The pause between two checks, in milliseconds. Each starts a process, so parallel checks would starve the pods on two cores. */
const PAUSE_MS = 400;
/** How long a server caches its report, in milliseconds. */
const CACHE_MS = 1000;
const POD_FIELDS =
  "{.metadata.uid},{.metadata.name},{.status.podIP},{.status.phase},{.status.containerStatuses[0].started},{.metadata.deletionTimestamp}";

/** Checks every pod in turn, from when it has an address until its process has ended. */
export class HealthLoop {
  #site;
  #watch;
  #loop;
  #isFinished = false;
  /** By UID, because a StatefulSet reuses names. */
  #pods = new Map();
  #failures = [];
  #answers = 0;

  constructor(site) {
    this.#site = site;
    const args = [
      "--namespace",
      site.namespace,
      "get",
      "pods",
      "--watch",
      "--output",
      `jsonpath=${POD_FIELDS}{"\\n"}`,
    ];
    this.#watch = spawn("kubectl", args, { stdio: ["ignore", "pipe", "inherit"] });
    createInterface(this.#watch.stdout).on("line", (line) => this.#update(line.split(",")));
    this.#loop = this.#run();
  }

  /** Ends the loop with a check that all pods are ready, and returns the faults and figures. */
  async finish() {
    this.#isFinished = true;
    await this.#loop;
    const hasWatched = this.#watch.kill();
    await sleep(CACHE_MS);
    const failures = [...this.#failures, ...(await checkAll(this.#site)).filter(({ error }) => error)];
    for (const failure of failures)
      appendFileSync(`${this.#site.folder}/failed-checks.jsonl`, `${JSON.stringify(failure)}\n`);
    const faults = failures.map(
      ({ name, at, error, report }) =>
        `the check of ${name} failed at ${at}: ${error} ${JSON.stringify(report?.problems ?? [])}`,
    );
    if (!hasWatched || this.#answers === 0) faults.push("the health check did not run throughout the scene");
    return { faults, figures: `${this.#answers} checks` };
  }

  #update([uid, name, ip, phase, started, deletedAt]) {
    if (!this.#pods.has(uid))
      this.#pods.set(uid, { name, askedAt: 0, unanswered: [], ended: new AbortController() });
    const pod = this.#pods.get(uid);
    pod.ip = ip;
    pod.hasStarted ||= started === "true";
    pod.isDeleted = deletedAt !== "";
    // Its address is gone, so a check would wait for its timeout.
    if (phase === "Succeeded" || phase === "Failed") pod.ended.abort();
  }

  async #run() {
    for (; !this.#isFinished; await sleep(PAUSE_MS)) {
      const running = [...this.#pods.values()].filter(({ ip, ended }) => ip && !ended.signal.aborted);
      const [pod] = running.sort((one, other) => one.askedAt - other.askedAt);
      if (pod) await this.#check(pod);
    }
  }

  async #check(pod) {
    const { name, ip, hasStarted, ended } = pod;
    pod.askedAt = Date.now();
    const result = await check(name, ip, [], ended.signal);
    if (result.report) {
      this.#answers += 1;
      pod.hasStarted = true;
      this.#failures.push(...pod.unanswered.splice(0));
      if (!result.report.healthy || (result.error && !result.isSilent)) this.#failures.push(result);
    } else if (result.isSilent && pod.isDeleted) {
      // Kubernetes reports an exit late. This counts as a failure if the pod answers again.
      pod.unanswered.push(result);
    } else if (!result.isSilent || hasStarted) {
      this.#failures.push(result);
    }
  }
}

/** The result of `--check` on each pod, expecting the servers of all replicas. */
export async function checkAll(site) {
  const flags = ["--expect", String(site.replicas * site.workers)];
  const pods = await site.pods();
  if (pods.length < site.replicas)
    throw new Error(`expected ${site.replicas} pods to check, but found ${pods.length}`);
  return Promise.all(pods.map(({ metadata, status }) => check(metadata.name, status.podIP, flags)));
}

/** Waits until the problems of an earlier scene have expired. */
export function untilHealthy(site) {
  return until(
    "the cluster is healthy again",
    async () => (await checkAll(site)).every(({ error }) => !error),
    2000,
  );
}

/** The result of `--check` on one pod. */
export async function check(name, ip, flags = [], signal) {
  const at = new Date().toISOString();
  try {
    const output = await run(
      process.execPath,
      [process.env.CLI, "status", `${ip}:9001`, "--json", "--check", ...flags],
      { signal },
    );
    return { name, at, report: JSON.parse(output) };
  } catch ({ code, message, stdout, stderr }) {
    const error = stderr?.trim() || message;
    const isSilent = code === "ABORT_ERR" || error.includes("does not answer");
    return { name, at, error, isSilent, report: stdout?.endsWith("}\n") ? JSON.parse(stdout) : undefined };
  }
}
