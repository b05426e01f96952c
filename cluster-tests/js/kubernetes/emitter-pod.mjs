// Runs `programs/emitter.mjs` in a pod, and makes it emit and flush at a steady rate.

import { appendFileSync, writeFileSync } from "node:fs";

/** The interval between messages, in milliseconds. A pending flush does not delay the next one. */
const PAUSE_MS = 500;
/** A flush that takes longer counts as hanging, in milliseconds. */
const FLUSH_MS = 60_000;
const CONTAINER = {
  name: "emitter",
  image: "roomcast-nodejs",
  imagePullPolicy: "Never",
  command: ["/usr/local/bin/node", "emitter.mjs"],
  env: [
    { name: "ROOMCAST_SEEDS", value: "roomcast-peers:7946" },
    { name: "ROOMCAST_SECRET", valueFrom: { secretKeyRef: { name: "roomcast", key: "secret" } } },
  ],
  readinessProbe: { tcpSocket: { port: 3000 }, periodSeconds: 2 },
};

export class EmitterPod {
  #site;
  #audience;
  #url;
  #timer;
  /** The flushes since the last call of `settle`. */
  #flushes = [];
  #faults = [];
  #succeeded = 0;
  #longestMs = 0;

  /** Resolves after the first flush, so the emitter is linked by then. */
  static async start(site, audience, nodeName) {
    const file = `${site.folder}/emitter.json`;
    const metadata = { name: "emitter", labels: { roomcast: "emitter" } };
    const spec = { nodeName, restartPolicy: "Never", containers: [CONTAINER] };
    writeFileSync(file, JSON.stringify({ apiVersion: "v1", kind: "Pod", metadata, spec }));
    await site.kubectl("create", "--filename", file);
    await site.kubectl("wait", "pod/emitter", "--for=condition=Ready", "--timeout=120s");

    const pod = new EmitterPod();
    pod.#site = site;
    pod.#audience = audience;
    pod.#url = `http://${await site.kubectl("get", "pod/emitter", "--output=jsonpath={.status.podIP}")}:3000`;
    pod.#flushes.push(pod.#post());
    pod.#timer = setInterval(() => pod.#flushes.push(pod.#post()), PAUSE_MS);
    await pod.settle();
    return pod;
  }

  /** Waits for the flushes that have begun. The audience's next judgement expects their messages. */
  async settle() {
    for (const { began, ended, text, error } of await Promise.all(this.#flushes.splice(0))) {
      this.#longestMs = Math.max(this.#longestMs, ended - began);
      if (error) {
        this.#faults.push(`the emitter's flush at ${new Date(began).toISOString()} failed: ${error}`);
      } else {
        this.#succeeded += 1;
        this.#audience.expectFlushed(text);
      }
    }
  }

  /** Removes the pod, and returns the faults and figures. */
  async finish() {
    clearInterval(this.#timer);
    await this.settle();
    appendFileSync(
      `${this.#site.folder}/emitter.log`,
      `${await this.#site.kubectl("logs", "pod/emitter", "--timestamps")}\n`,
    );
    await this.#site.kubectl("delete", "pod/emitter");
    const total = this.#succeeded + this.#faults.length;
    return {
      faults: this.#faults,
      figures: `${this.#succeeded} of ${total} emitter flushes, longest ${(this.#longestMs / 1000).toFixed(1)} s`,
    };
  }

  async #post() {
    const began = Date.now();
    const result = await fetch(this.#url, { method: "POST", signal: AbortSignal.timeout(FLUSH_MS) })
      .then((response) => response.json())
      .catch((error) => ({ error: `no answer (${error.cause ?? error})` }));
    return { began, ended: Date.now(), ...result };
  }
}
