// Runs `programs/emitter.mjs` or `programs/backend.mjs` in a pod, and makes it emit and flush at a steady rate.

import { appendFileSync, writeFileSync } from "node:fs";
import { EMIT_TOKEN, until } from "./site.mjs";

/** The interval between messages, in milliseconds. A pending flush does not delay the next one. */
const PAUSE_MS = 500;
/** If a third of a Service's pods have failed, this many messages all avoid them with a probability of 1 in 190,000. */
const SAMPLE = 30;
/** A flush that takes longer than `flushMs` counts as hanging. */
const PROGRAMS = {
  emitter: {
    flushMs: 60_000,
    env: [
      { name: "ROOMCAST_SEEDS", value: "roomcast-peers:7946" },
      { name: "ROOMCAST_SECRET", valueFrom: { secretKeyRef: { name: "roomcast", key: "secret" } } },
    ],
  },
  backend: {
    // Until Kubernetes gives up on a node, every attempt can go to a failed pod.
    flushMs: 120_000,
    env: [
      { name: "EMIT_URL", value: "http://roomcast-emit:9001/emit" },
      { name: "EMIT_TOKEN", value: EMIT_TOKEN },
    ],
  },
};
const CONTAINER = {
  image: "roomcast-nodejs",
  imagePullPolicy: "Never",
  readinessProbe: { tcpSocket: { port: 3000 }, periodSeconds: 2 },
};

export class EmitterPod {
  #name;
  #site;
  #audience;
  #url;
  #timer;
  /** The flushes since the last call of `settle`. */
  #flushes = [];
  #faults = [];
  #total = 0;
  #succeeded = 0;
  #retries = 0;
  #longestMs = 0;

  /** Resolves after the first flush, so the emitter is linked by then. */
  static async start(name, site, audience, nodeName) {
    const file = `${site.folder}/${name}.json`;
    const metadata = { name, labels: { roomcast: "emitter" } };
    const command = ["/usr/local/bin/node", `${name}.mjs`];
    const containers = [{ ...CONTAINER, name, command, env: PROGRAMS[name].env }];
    const spec = { nodeName, restartPolicy: "Never", containers };
    writeFileSync(file, JSON.stringify({ apiVersion: "v1", kind: "Pod", metadata, spec }));
    await site.kubectl("create", "--filename", file);
    await site.kubectl("wait", `pod/${name}`, "--for=condition=Ready", "--timeout=120s");

    const pod = new EmitterPod();
    pod.#name = name;
    pod.#site = site;
    pod.#audience = audience;
    pod.#url = `http://${await site.kubectl("get", "pod", name, "--output=jsonpath={.status.podIP}")}:3000`;
    pod.#flushes.push(pod.#post());
    pod.#timer = setInterval(() => pod.#flushes.push(pod.#post()), PAUSE_MS);
    await pod.settle();
    return pod;
  }

  /** Waits for the flushes that have begun. The audience's next judgement expects their messages. */
  async settle() {
    for (const { began, ended, text, error, retries = 0 } of await Promise.all(this.#flushes.splice(0))) {
      this.#longestMs = Math.max(this.#longestMs, ended - began);
      this.#total += 1;
      this.#retries += retries;
      if (error) {
        this.#faults.push(`the ${this.#name}'s flush at ${new Date(began).toISOString()} failed: ${error}`);
      } else {
        this.#succeeded += 1;
        this.#audience.expectFlushed(text);
      }
    }
  }

  /** Waits until no message needs a retry. Kubernetes first marks a failed node's pods as unready, and then kube-proxy drops them. */
  async untilNoRetries() {
    const succeedAtOnce = async () => {
      const flushes = Array.from({ length: SAMPLE }, () => this.#post());
      this.#flushes.push(...flushes);
      return (await Promise.all(flushes)).every(({ retries }) => retries === 0);
    };
    await until(`the ${this.#name} reaches only ready pods`, succeedAtOnce, 2000, 90_000).catch((error) =>
      this.#faults.push(error.message),
    );
  }

  /** Removes the pod, and returns the faults and figures. */
  async finish() {
    clearInterval(this.#timer);
    await this.settle();
    appendFileSync(
      `${this.#site.folder}/${this.#name}.log`,
      `${await this.#site.kubectl("logs", `pod/${this.#name}`, "--timestamps")}\n`,
    );
    await this.#site.kubectl("delete", `pod/${this.#name}`);
    return {
      faults: this.#faults,
      figures: `${this.#succeeded} of ${this.#total} ${this.#name} flushes, ${this.#retries} retries, longest ${(this.#longestMs / 1000).toFixed(1)} s`,
    };
  }

  async #post() {
    const began = Date.now();
    const result = await fetch(this.#url, {
      method: "POST",
      signal: AbortSignal.timeout(PROGRAMS[this.#name].flushMs),
    })
      .then((response) => response.json())
      .catch((error) => ({ error: `no answer (${error.cause ?? error})` }));
    return { began, ended: Date.now(), ...result };
  }
}
