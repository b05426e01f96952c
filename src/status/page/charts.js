// Charts of the last minutes. The history exists only in the page.

const HISTORY_MS = 5 * 60_000;
// The time axis grows from this length to `HISTORY_MS`.
const SHORTEST_AXIS_MS = 60_000;
// In the units of the `viewBox`, which is stretched to the available space.
const CHART_WIDTH = 300,
  CHART_HEIGHT = 50;

/**
 * @typedef {object} Sample
 * @property {number} at On the clock of the browser, because the clocks of the servers differ.
 * @property {boolean} followsGap
 * @property {Record<Series, number>} values
 */
/** @typedef {"out" | "in" | "clients" | "backlog"} Series */

/** @type {Array<{ id: string, series: Series[], format: (value: number) => string }>} */
const CHARTS = [
  { id: "messages", series: ["out", "in"], format: perSecond },
  { id: "clients", series: ["clients"], format: number },
  { id: "backlog", series: ["backlog"], format: bytes },
];

class Charts {
  /** @type {Sample[]} */
  #samples = [];
  #isInterrupted = false;

  /** @param {ClusterReport} report */
  add({ servers }) {
    const at = Date.now();
    const followsGap = this.#isInterrupted || at - (this.#samples.at(-1)?.at ?? 0) > STALE_MS;
    const values = {
      out: total(servers, "emits_per_second"),
      in: total(servers, "delivered_per_second"),
      clients: clientsOf(servers.filter(isReachable)),
      backlog: total(servers, "backlog_bytes"),
    };
    this.#samples = [...this.#recent(at), { at, followsGap, values }];
    this.#isInterrupted = false;
  }

  /** Ends the lines: the next sample follows a gap. */
  interrupt() {
    this.#isInterrupted = true;
  }

  /** @param {boolean} isFresh Whether the last sample is the current value. */
  draw(isFresh) {
    const now = Date.now(),
      samples = this.#recent(now),
      last = isFresh ? samples.at(-1) : undefined;
    const span = Math.max(SHORTEST_AXIS_MS, Math.ceil((now - (samples[0]?.at ?? now)) / 60_000) * 60_000);
    write($("charts-title"), span > 60_000 ? `Last ${span / 60_000} minutes` : "Last minute");
    for (const { id, series, format } of CHARTS) {
      const peak = Math.max(0, ...samples.flatMap((sample) => series.map((name) => sample.values[name])));
      const lines = series.map((name) => {
        write($(`now-${name}`), last ? format(last.values[name]) : none);
        const steps = samples.map(({ at, followsGap, values }, index) => {
          const point = coordinates({
            x: CHART_WIDTH * (1 - (now - at) / span),
            y: CHART_HEIGHT * (1 - (0.9 * values[name]) / (peak || 1)),
          });
          // A segment without length shows an isolated sample as a dot.
          return followsGap || index === 0 ? `M${point}h0` : `L${point}`;
        });
        return svg("path", { class: `series ${name}`, d: steps.join("") });
      });
      write($(`peak-${id}`), samples.length ? `peak ${format(peak)}` : "");
      $(`chart-${id}`).replaceChildren(...lines);
    }
  }

  /** @param {number} now */
  #recent(now) {
    return this.#samples.filter(({ at }) => at <= now && now - at <= HISTORY_MS);
  }
}
