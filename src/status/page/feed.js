// Polls `/cluster`, independently of `/status`, and knows whether the last report is still current.

const CLUSTER_POLL_MS = 1000;
// The server waits up to 3 s for silent peers.
const CLUSTER_TIMEOUT_MS = 8000;
// The age at which a report is stale: the polling interval, the server's cache and its longest wait, and a second to spare.
const STALE_MS = 6000;

class ClusterFeed {
  /** @type {ClusterReport | null} */
  report = null;
  /** When `report` arrived, on the clock of the browser. */
  receivedAt = 0;
  /** Why the last request failed; empty if it succeeded. */
  error = "";
  #answeredAt = 0;
  #isActive = false;
  #isWaiting = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #next;
  #url;
  #onAnswer;

  /**
   * @param {string} url
   * @param {(report: ClusterReport | null) => void} onAnswer Called after each request, with the report if it is a new one.
   */
  constructor(url, onAnswer) {
    this.#url = url;
    this.#onAnswer = onAnswer;
  }

  get isFresh() {
    return Math.abs(Date.now() - this.#answeredAt) < STALE_MS;
  }

  /** @param {boolean} isActive */
  setActive(isActive) {
    this.#isActive = isActive;
    this.#poll();
  }

  async #poll() {
    clearTimeout(this.#next);
    if (!this.#isActive || this.#isWaiting) return;
    this.#isWaiting = true;
    const report = await this.#fetch();
    this.#isWaiting = false;
    if (!this.#isActive) return;
    this.#next = setTimeout(() => this.#poll(), CLUSTER_POLL_MS);
    this.#onAnswer(report && this.#accept(report) ? report : null);
  }

  /** @returns {Promise<ClusterReport | null>} */
  async #fetch() {
    try {
      const answer = await fetch(this.#url, {
        cache: "no-store",
        signal: AbortSignal.timeout(CLUSTER_TIMEOUT_MS),
      });
      const report = answer.ok ? await answer.json().catch(() => null) : null;
      const isValid = Array.isArray(report?.servers) && Array.isArray(report.problems);
      this.error = isValid ? "" : answer.ok ? "invalid response" : `HTTP ${answer.status}`;
      return isValid ? report : null;
    } catch {
      this.error = "no response";
      return null;
    }
  }

  /** @param {ClusterReport} report */
  #accept(report) {
    const shown = this.report,
      now = Date.now();
    // A cached copy does not make the report any younger.
    if (shown?.node === report.node && shown.time_unix_ms === report.time_unix_ms) return false;
    this.#answeredAt = now;
    if (shown && areOnOppositeSides(shown, report) && now - this.receivedAt < STICKY_MS) return false;
    this.report = report;
    this.receivedAt = now;
    return true;
  }
}
