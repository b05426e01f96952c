// Measures the CPU time and the latency of operations.

/** @typedef {{ count: number, latency: number }} Batch A number of operations, and their median latency in µs. */

export class Meter {
  /** @type {Record<string, number>} */
  results = {};
  #cluster;
  #seconds;
  #warmUpSeconds;

  /** @param {import("./cluster.mjs").Cluster} cluster @param {number} seconds @param {number} warmUpSeconds */
  constructor(cluster, seconds, warmUpSeconds) {
    this.#warmUpSeconds = warmUpSeconds;
    this.#cluster = cluster;
    this.#seconds = seconds;
  }

  /** Measures one batch, for an operation that changes the size of its case. @param {string} name @param {() => Promise<Batch>} run */
  async once(name, run) {
    const before = this.#cluster.cpuTime();
    const { count, latency } = await run();
    this.results[`${name}: CPU time (µs)`] = (this.#cluster.cpuTime() - before) / count;
    this.results[`${name}: latency (µs)`] = latency;
  }

  /** Repeats a batch for the measuring time, after a warm-up. @param {string} name @param {() => Promise<Batch>} run */
  async repeat(name, run) {
    await fill(this.#warmUpSeconds, run);
    await this.once(name, () => fill(this.#seconds, run));
  }
}

/** @param {number} seconds @param {() => Promise<Batch>} run @returns {Promise<Batch>} */
async function fill(seconds, run) {
  const end = performance.now() + 1000 * seconds;
  const latencies = [];
  let count = 0;
  while (performance.now() < end) {
    const batch = await run();
    count += batch.count;
    latencies.push(batch.latency);
  }
  return { count, latency: median(latencies) };
}

/**
 * Runs `count` operations, `lanes` at a time. Each gets its index.
 * @param {number} count @param {number} lanes @param {(index: number) => Promise<unknown>} operation @returns {Promise<Batch>}
 */
export async function batch(count, lanes, operation) {
  const latencies = [];
  let next = 0;
  const lane = async () => {
    while (next < count) {
      const began = performance.now();
      await operation(next++);
      latencies.push(1000 * (performance.now() - began));
    }
  };
  await Promise.all(Array.from({ length: lanes }, lane));
  return { count, latency: median(latencies) };
}

/** @param {number[]} values */
export function median(values) {
  return values.toSorted((a, b) => a - b)[values.length >> 1];
}
