// The scenes that the pods go through, in order. A scene may return `{ note, faults, warnings, killedAt, mayBeLost }`, and lists the warnings that it
// expects. With `killedAt`, those of a crash are expected too. During a scene with `isOrderly`, the health check must never fail.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { checkAll } from "./health.mjs";
import { scaleUp } from "./scale-up.mjs";
import { SHORT_PAUSE, run, until } from "./site.mjs";

/** The warnings after a crash. The kubelet can restart a container before the others find its port closed. */
export const CRASH = [
  // The replay log still reaches back to the ends of earlier scenes. The clients' verdicts show whether that has concerned anybody.
  /replays can be incomplete.* cause=(second_end|inherited) /,
  /forwarded clients reconnect, because the other server has crashed/,
  /another server is dead.*its process (has ended|is stalled or was restarted)/,
  /messages to another server were lost: its clients have missed them, unless/,
];
/** After a server exits, clients get their next position within this time, in milliseconds. An earlier crash correctly yields `lost`. */
export const POSITION_MS = 2000;
/** Clients get their verdict within this time after a server has fallen silent, in milliseconds. */
export const SILENCE_MS = 30_000;
/** For this long, a crash fails the health check, in milliseconds. */
const CRASH_PROBLEM_MS = 60_000;
/** How long linked pods are kept from listening, in milliseconds: two periods of the readiness probe. */
const HOLD_MS = 4000;
/** Moves each example from port 3000, where clients and probes expect it, to 3001. */
const OTHER_PORT = {
  rust: { name: "ROOMCAST_HTTP", value: "0.0.0.0:3001" },
  nodejs: { name: "PORT", value: "3001" },
  python: { name: "UVICORN_PORT", value: "3001" },
};

export async function seconds(action) {
  const began = performance.now();
  await action();
  return `${((performance.now() - began) / 1000).toFixed(1)} s`;
}

function containerId({ containerStatuses }) {
  return containerStatuses[0].containerID.split("//")[1];
}

async function processId(status) {
  const tasks = await run("ctr", ["--namespace", "k8s.io", "tasks", "list"]);
  return Number(new RegExp(`^${containerId(status)}\\s+(\\d+)`, "m").exec(tasks)[1]);
}

/** The pod with the most clients. */
export async function busiest(site) {
  const [pods, clients] = [await site.pods(), await site.metric("clients")];
  assert.ok(Math.max(...clients) > 0, "no pod has a client");
  return pods[clients.indexOf(Math.max(...clients))];
}

/** The process of the worker that has a pod's UDP port. */
async function workerProcessId(status, port) {
  const sockets = await run("nsenter", [
    "--target",
    await processId(status),
    "--net",
    "ss",
    "-Huanp",
    `sport = :${port}`,
  ]);
  return Number(/pid=(\d+)/.exec(sockets)[1]);
}

/** Every pod's report must name the servers that `isKilled` selects by their ids, `count` in all. */
async function expectCrash(site, killedAt, count, isKilled) {
  for (const { error, report } of await checkAll(site)) {
    const named = new Set(
      report?.incidents
        .filter(({ kind, server }) => kind === "crashed" && isKilled(server))
        .map(({ server }) => server),
    );
    assert.equal(
      named.size,
      count,
      `the report does not name the killed servers: ${JSON.stringify(report ?? error)}`,
    );
    const fails =
      error && report.problems.some(({ kind, servers }) => kind === "crashed" && servers.some(isKilled));
    assert.ok(
      fails || Date.now() - killedAt >= CRASH_PROBLEM_MS,
      `the crash is not a problem: ${JSON.stringify(report)}`,
    );
  }
}

/** The kubelet kills the process 2 s after SIGTERM. On a busy machine, it may still be draining then. */
async function deleteByForce(site) {
  await sleep(POSITION_MS);
  const [{ metadata, status }, before] = [await busiest(site), await site.containers()];
  await site.kubectl("delete", "pod", metadata.name, "--force");
  await until(
    "a new container runs",
    async () => (await site.containers()).some((id) => !before.includes(id)),
    300,
  );
  await site.settled();
  const killedAt = site.killedAt(containerId(status));
  if (!killedAt) return {};
  // The pod's address goes with it, so the other servers may see only silence, as from a failed machine.
  await sleep(SILENCE_MS);
  const warnings = [/another server has gone silent during its shutdown/];
  return { killedAt, mayBeLost: true, warnings, note: "killed while it drained" };
}

/**
 * A rollout to pods that join the cluster, but refuse connections on the client port, as if they waited for a database. The examples
 * listen at once, so they get another port, and a redirect inside each pod opens the client port later.
 */
async function listenLate(site, { hasRollouts }, { env = [], ...server } = {}) {
  const old = await site.pods();
  const clients = await site.metric("clients", old);
  assert.ok(Math.max(...clients) > 0, "no old pod has a client");
  const names = (pods) => pods.map(({ metadata }) => metadata.name);
  await site.apply({ pause: SHORT_PAUSE, server: { ...server, env: [OTHER_PORT[site.language], ...env] } });
  let added;
  const areLinked = async () => {
    added = (await site.pods()).filter(
      ({ metadata, status }) =>
        !names(old).includes(metadata.name) && status.containerStatuses?.[0].state.running,
    );
    return added.length === 3 && site.areLinked(6, added).catch(() => false);
  };
  await until("three new pods are linked to the old ones", areLinked, 700);
  await sleep(HOLD_MS);
  const serving = (await site.pods()).filter(
    ({ metadata, status }) => !metadata.deletionTimestamp && status.containerStatuses[0].ready,
  );
  assert.deepEqual(names(serving), names(old), "no new pod is ready, and no old one ends");
  assert.deepEqual(await site.metric("clients", old), clients, "the old pods keep their clients");
  for (const { status } of added) {
    const iptables = ["--target", await processId(status), "--net", "iptables", "--wait", "--table", "nat"];
    const rule = [
      "--protocol",
      "tcp",
      "--dport",
      "3000",
      "--jump",
      "DNAT",
      "--to-destination",
      `${status.podIP}:3001`,
    ];
    for (const chain of ["PREROUTING", "OUTPUT"])
      await run("nsenter", [...iptables, "--append", chain, ...rule]);
  }
  await site.settled();
  assert.deepEqual(names(await site.pods()), names(added));
  // Later scenes need pods that listen by themselves.
  if (!hasRollouts) await site.rollOut();
}

/** The first scene, which runs before any client connects. */
export async function firstStart(site, { isShort, isReleased }) {
  const time = await seconds(async () => {
    await (isReleased ? site.applyReleased() : site.apply(isShort ? { pause: SHORT_PAUSE } : {}));
    await site.kubectl("rollout", "status", site.workload, "--timeout=120s");
  });
  if (site.workers > 1) await site.workersReady();
  await until("all pods are linked", () => site.areLinked(3), 300, 10_000);
  return { note: `ready after ${time}` };
}

export const SCENES = {
  // The old pods use the shipped manifests, with their long `preStop` pause.
  "shipped-rollout": {
    isOrderly: true,
    async play(site) {
      await site.apply({ pause: SHORT_PAUSE });
      return { note: `old pods gone after ${await seconds(() => site.settled())}` };
    },
  },
  // The example's own readiness probe holds the rollout back.
  "late-listener": {
    isOrderly: true,
    isShort: true,
    play: listenLate,
  },
  // Only the variable does, as in plain.yaml.
  "app-probe": {
    isOrderly: true,
    play(site, options) {
      const startupProbe = { tcpSocket: null, httpGet: { path: "/startupz", port: 9001 } };
      return listenLate(site, options, {
        startupProbe,
        env: [{ name: "ROOMCAST_APP_PROBE", value: "3000" }],
      });
    },
  },
  rollouts: {
    isOrderly: true,
    isShort: true,
    async play(site, { rollouts }) {
      for (let count = 0; count < rollouts; count++) await site.rollOut();
      return { note: `${rollouts} rollouts` };
    },
  },
  scaling: {
    isOrderly: true,
    async play(site) {
      for (const replicas of [6, 1, 3]) {
        await site.kubectl("scale", site.workload, `--replicas=${replicas}`);
        await site.settled(replicas);
        // Long enough for a false warning that the pod is alone, while the DNS still lists the others.
        if (replicas === 1) await sleep(15_000);
      }
    },
  },
  // Python's twelve workers would need twice as many clients to exceed the threshold for rebalancing.
  "scale-up": {
    languages: ["nodejs", "rust"],
    isOrderly: true,
    play: scaleUp,
  },
  "secret-rotation": {
    isOrderly: true,
    async play(site) {
      const secret = () => site.kubectl("get", "secret", "roomcast", "--output", "jsonpath={.data}");
      const commands = readFileSync("docs/kubernetes.md", "utf8")
        .split("```")
        .find((block) => block.includes("update() {"));
      const before = await secret();
      await run(
        "bash",
        [
          "-c",
          `kubectl() { command kubectl --namespace ${site.namespace} "$@"; }\n${commands.replace(/^sh/, "")}`,
        ],
        { cwd: site.folder },
      );
      const after = await secret();
      assert.ok(after !== before && !after.includes("also-accept"));
      await site.settled();
    },
  },
  "forced-delete": {
    play: deleteByForce,
  },
  "dns-down": {
    // New pods wait for the DNS, and log a warning about it.
    warnings: [
      /not ready: other servers may run, but none answers.*(the DNS gives no answer|no answer within)/,
    ],
    async play(site) {
      const scaleDns = (replicas) =>
        run("kubectl", [
          "--namespace",
          "kube-system",
          "scale",
          "deployment/coredns",
          `--replicas=${replicas}`,
        ]);
      await scaleDns(0);
      await run("kubectl", [
        "--namespace",
        "kube-system",
        "wait",
        "--for=delete",
        "pods",
        "--selector=k8s-app=kube-dns",
        "--timeout=60s",
      ]);
      await site.kubectl("rollout", "restart", site.workload);
      await sleep(20_000);
      const ready = (await site.pods()).filter(({ status }) => status.containerStatuses?.[0].ready);
      await scaleDns(1);
      assert.equal(ready.length, 3, "no new pod is ready without the DNS, and no old one ends");
      await site.settled();
    },
  },
  "cpu-limit": {
    warnings: [/this process stood still/, /the event loop was blocked/],
    async play(site) {
      await site.apply({ pause: SHORT_PAUSE, limits: { cpu: "200m" } });
      await site.settled();
      await sleep(10_000);
      await site.apply({ pause: SHORT_PAUSE });
      await site.settled();
    },
  },
  // After `cpu-limit`, because it fills the replay log. With 200m, an unoptimised build cannot take that over within the drain timeout.
  "paused-client": {
    languages: ["rust"],
    warnings: [/disconnected the client with the longest backlog/],
    async play(site) {
      const url = await site.url();
      const [paused, sender] = [0, 1].map(() =>
        io(url, { transports: ["websocket"], forceNew: true, reconnection: false }),
      );
      await paused.emitWithAck("join", "files");
      paused.io.engine.transport.ws.pause();
      // More than the memory limit of a pod.
      for (let count = 0; count < 400; count++) {
        await Promise.all([
          sender.emitWithAck("message", { room: "files", data: Buffer.alloc(900_000) }),
          sleep(40),
        ]);
      }
      const [evicted, peak] = [await site.metric("slow_clients_total"), await site.peakMemory()];
      paused.io.engine.transport.ws.terminate();
      sender.disconnect();
      assert.deepEqual(evicted.toSorted(), [0, 0, 1]);
      return { note: `360 MB sent, at most ${peak} MiB resident` };
    },
  },
  // The clients move from the Deployment to a StatefulSet, which stays for the scenes after this one.
  "stateful-set": {
    isOrderly: true,
    isShort: true,
    async play(site) {
      await site.apply({ pause: SHORT_PAUSE, kind: "StatefulSet" });
      await site.kubectl("rollout", "status", site.workload, "--timeout=120s");
      await site.kubectl("delete", "deployment/chat");
      await site.settled();
    },
  },
  "stateful-rollout": {
    isOrderly: true,
    async play(site) {
      await site.apply({ pause: 2 * SHORT_PAUSE });
      return { note: `${await seconds(() => site.settled())} with a pause of ${SHORT_PAUSE} s` };
    },
  },
  // After the orderly scenes, which would have to wait until the crash is no longer a problem.
  "killed-worker": {
    languages: ["python"],
    isShort: true,
    async play(site) {
      await sleep(POSITION_MS);
      const pod = await busiest(site);
      const workers = async () => (await site.samples("clients", [pod]))[0];
      const before = await workers();
      const { worker } = before.reduce((most, other) => (other.value > most.value ? other : most));
      // The worker on the first port has no port in its id.
      const port = /\.(\d{4})$/.exec(worker)?.[1] ?? 7946;
      const pid = await workerProcessId(pod.status, port);
      const killedAt = Date.now();
      process.kill(pid, "SIGKILL");
      await until(
        "a new worker has the port",
        async () => (await workerProcessId(pod.status, port).catch(() => pid)) !== pid,
        500,
      );
      await site.settled();
      const ids = (samples) => samples.map(({ worker }) => worker);
      assert.deepEqual(ids(await workers()), ids(before), "the new worker has the id of the old one");
      const { status } = (await site.pods()).find(({ metadata }) => metadata.uid === pod.metadata.uid);
      assert.deepEqual(status.conditions, pod.status.conditions, "the pod has stayed ready");
      assert.equal(containerId(status), containerId(pod.status));
      await expectCrash(site, killedAt, 1, (server) => server === worker);
      return { killedAt };
    },
  },
  "killed-container": {
    isShort: true,
    async play(site) {
      await sleep(POSITION_MS);
      const { metadata, status } = await busiest(site);
      const pid = await processId(status);
      const killedAt = Date.now();
      process.kill(pid, "SIGKILL");
      await site.kubectl(
        "wait",
        `pod/${metadata.name}`,
        "--for=jsonpath={.status.containerStatuses[0].restartCount}=1",
        "--timeout=120s",
      );
      await site.settled();
      await expectCrash(site, killedAt, site.workers, (server) => server.split(".")[0] === metadata.name);
      return { killedAt };
    },
  },
  "stateful-forced-delete": {
    isShort: true,
    play: deleteByForce,
  },
};
