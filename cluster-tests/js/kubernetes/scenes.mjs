// The scenes that the pods go through, in order. A scene may return `{ note, killedAt, mayBeLost }`, and lists the warnings that it
// expects. With `killedAt`, those of a crash are expected too.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { io } from "socket.io-client";
import { SHORT_PAUSE, run, until } from "./site.mjs";

/** The warnings after a crash. The kubelet can restart a container before the others find its port closed. */
export const CRASH = [
  /another server is dead.*its process (has ended|is stalled or was restarted)/,
  /messages to another server were lost: its clients have missed them, unless/,
];
/** After a server exits, clients get their next position within this time, in milliseconds. An earlier crash correctly yields `lost`. */
const POSITION_MS = 2000;
/** Clients get their verdict within this time after a server has fallen silent, in milliseconds. */
const SILENCE_MS = 30_000;

async function seconds(action) {
  const began = performance.now();
  await action();
  return `${((performance.now() - began) / 1000).toFixed(1)} s`;
}

function containerId({ containerStatuses }) {
  return containerStatuses[0].containerID.split("//")[1];
}

/** The pod with the most clients. */
async function busiest(site) {
  const [pods, clients] = [await site.pods(), await site.metric("clients")];
  return pods[clients.indexOf(Math.max(...clients))];
}

/** The kubelet kills the process 2 s after SIGTERM. On a busy machine, it may still be draining then. */
async function deleteByForce(site) {
  await sleep(POSITION_MS);
  const [{ metadata, status }, before] = [await busiest(site), await site.containers()];
  await site.kubectl("delete", "pod", metadata.name, "--force");
  await until("a new container runs", async () => (await site.containers()).some((id) => !before.includes(id)), 300);
  await site.settled();
  const killedAt = site.killedAt(containerId(status));
  if (!killedAt) return {};
  // The pod's address goes with it, so the other servers may see only silence, as from a failed machine.
  await sleep(SILENCE_MS);
  return { killedAt, mayBeLost: true, note: "killed while it drained" };
}

/** The first scene, which runs before any client connects. */
export async function firstStart(site, { isShort }) {
  const time = await seconds(async () => {
    await site.apply(isShort ? { pause: SHORT_PAUSE } : {});
    await site.kubectl("rollout", "status", site.workload, "--timeout=120s");
  });
  await until("all pods are linked", async () => (await site.metric('members{state="live"}')).every((members) => members === 3), 300, 10_000);
  return { note: `ready after ${time}` };
}

export const SCENES = {
  // The old pods use the shipped manifests, with their long `preStop` pause.
  "shipped-rollout": {
    async play(site) {
      await site.apply({ pause: SHORT_PAUSE });
      return { note: `old pods gone after ${await seconds(() => site.settled())}` };
    },
  },
  rollouts: {
    isShort: true,
    async play(site, { rollouts }) {
      for (let count = 0; count < rollouts; count++) await site.rollOut();
      return { note: `${rollouts} rollouts` };
    },
  },
  scaling: {
    async play(site) {
      for (const replicas of [6, 1, 3]) {
        await site.kubectl("scale", site.workload, `--replicas=${replicas}`);
        await site.settled(replicas);
        // Long enough for a false warning that the pod is alone, while the DNS still lists the others.
        if (replicas === 1) await sleep(15_000);
      }
    },
  },
  "killed-container": {
    isShort: true,
    async play(site) {
      await sleep(POSITION_MS);
      const { metadata, status } = await busiest(site);
      const tasks = await run("ctr", ["--namespace", "k8s.io", "tasks", "list"]);
      const [, pid] = new RegExp(`^${containerId(status)}\\s+(\\d+)`, "m").exec(tasks);
      const killedAt = Date.now();
      process.kill(Number(pid), "SIGKILL");
      await site.kubectl("wait", `pod/${metadata.name}`, "--for=jsonpath={.status.containerStatuses[0].restartCount}=1", "--timeout=120s");
      await site.settled();
      return { killedAt };
    },
  },
  "forced-delete": {
    play: deleteByForce,
  },
  "dns-down": {
    // New pods wait for the DNS, and log a warning about it.
    warnings: [/not ready: other servers may run, but none answers.*(the DNS gives no answer|no answer within)/],
    async play(site) {
      const scaleDns = (replicas) => run("kubectl", ["--namespace", "kube-system", "scale", "deployment/coredns", `--replicas=${replicas}`]);
      await scaleDns(0);
      await run("kubectl", ["--namespace", "kube-system", "wait", "--for=delete", "pods", "--selector=k8s-app=kube-dns", "--timeout=60s"]);
      await site.kubectl("rollout", "restart", site.workload);
      await sleep(20_000);
      const ready = (await site.pods()).filter(({ status }) => status.containerStatuses?.[0].ready);
      await scaleDns(1);
      assert.equal(ready.length, 3, "no new pod is ready without the DNS, and no old one ends");
      await site.settled();
    },
  },
  "secret-rotation": {
    async play(site) {
      const secret = () => site.kubectl("get", "secret", "roomcast", "--output", "jsonpath={.data}");
      const commands = readFileSync("docs/kubernetes.md", "utf8").split("```").find((block) => block.includes("update() {"));
      const before = await secret();
      await run("bash", ["-c", `kubectl() { command kubectl --namespace ${site.namespace} "$@"; }\n${commands.replace(/^sh/, "")}`], { cwd: site.folder });
      const after = await secret();
      assert.ok(after !== before && !after.includes("also-accept"));
      await site.settled();
    },
  },
  "paused-client": {
    languages: ["rust"],
    warnings: [/disconnected the client with the longest backlog/],
    async play(site) {
      const url = await site.url();
      const [paused, sender] = [0, 1].map(() => io(url, { transports: ["websocket"], forceNew: true, reconnection: false }));
      await paused.emitWithAck("join", "files");
      paused.io.engine.transport.ws.pause();
      // More than the memory limit of a pod.
      for (let count = 0; count < 400; count++) {
        await Promise.all([sender.emitWithAck("message", { room: "files", data: Buffer.alloc(900_000) }), sleep(40)]);
      }
      const [evicted, peak] = [await site.metric("slow_clients_total"), await site.peakMemory()];
      paused.io.engine.transport.ws.terminate();
      sender.disconnect();
      assert.deepEqual(evicted.toSorted(), [0, 0, 1]);
      return { note: `360 MB sent, at most ${peak} MiB resident` };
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
  // The clients move from the Deployment to a StatefulSet, which stays for the scenes after this one.
  "stateful-set": {
    isShort: true,
    async play(site) {
      await site.apply({ pause: SHORT_PAUSE, kind: "StatefulSet" });
      await site.kubectl("rollout", "status", site.workload, "--timeout=120s");
      await site.kubectl("delete", "deployment/chat");
      await site.settled();
    },
  },
  "stateful-rollout": {
    async play(site) {
      await site.apply({ pause: 2 * SHORT_PAUSE });
      return { note: `${await seconds(() => site.settled())} with a pause of ${SHORT_PAUSE} s` };
    },
  },
  "stateful-forced-delete": {
    isShort: true,
    play: deleteByForce,
  },
};
