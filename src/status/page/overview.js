// Combines `/cluster` and `/status`, and updates every part of the page that describes the whole cluster.

class Overview {
  #sides = new Sides();
  #table = new ServerTable();
  #charts = new Charts();
  #problems = new ProblemLog();
  #states = new StateLog();
  #own = new OwnServer();
  #feed;
  /** @type {StatusReport | null} */
  #status = null;
  #statusAt = 0;
  #hasStatusFailed = false;
  #isPaused = false;
  #wasFresh = false;

  /** @param {string} url The address of `/cluster`. */
  constructor(url) {
    this.#feed = new ClusterFeed(url, (report) => {
      if (report) this.#charts.add(report);
      // The first status fills the log with past events, which would bury the problems.
      if (report && this.#status) this.#problems.add(report);
      this.#draw();
    });
    // A report also becomes stale while both requests hang.
    setInterval(() => this.#wasFresh && !this.#feed.isFresh && this.#draw(), 250);
  }

  /**
   * Starts or stops polling. A hidden page does not poll either.
   * @param {boolean} isPaused
   */
  setPaused(isPaused) {
    const { report } = this.#feed;
    if (isPaused && !this.#isPaused)
      showBanner(
        "neutral",
        "Paused",
        `The page shows the state at ${clock(Date.now())}.`,
        this.#wasFresh ? report : null,
      );
    if (isPaused) this.#charts.interrupt();
    this.#isPaused = isPaused;
    this.#feed.setActive(!isPaused && !document.hidden);
    this.#draw();
  }

  /** @param {StatusReport | null} status `null` if the request has failed. */
  setStatus(status) {
    const isFirst = !this.#status;
    this.#status = status ?? this.#status;
    if (status) this.#statusAt = Date.now();
    this.#hasStatusFailed = !status;
    // Otherwise the next report draws it, which halves the work with 100 servers.
    if (!this.#wasFresh || !status || isFirst) this.#draw();
  }

  #draw() {
    if (this.#isPaused) return;
    const { report, error, receivedAt } = this.#feed;
    // One failed request is no outage: behind a load balancer, it can hit a server that has just ended.
    const isOutage = this.#hasStatusFailed && (error || Date.now() - receivedAt > 2 * CLUSTER_POLL_MS);
    const fresh = this.#feed.isFresh && !isOutage ? report : null;
    const local =
      !fresh && this.#status && !(this.#hasStatusFailed && report) ? localReport(this.#status) : null;
    const source = local ?? report;
    this.#wasFresh = fresh !== null;
    if (!fresh) {
      this.#charts.interrupt();
      const reason = `${report ? `No cluster report since ${clock(receivedAt)}` : "No cluster report yet"}${error && ` (${error})`}.`;
      const scope = local ? ` The page shows only the view of ${local.node}.` : "";
      showBanner(error ? "warn" : "neutral", "Health unknown", reason + scope, null);
    }
    this.#charts.draw(fresh !== null);
    if (!source) return;
    // Trouble keeps ageing while the report is stale.
    const now = fresh?.time_unix_ms ?? Date.now() + (report ? report.time_unix_ms - receivedAt : 0);
    const topology = topologyOf(source, this.#status, now);
    if (!fresh && this.#hasStatusFailed) markAsLastKnown(topology);
    showOutage(topology, local ? this.#statusAt : receivedAt);
    if (fresh) showHealth(fresh, topology);
    if (fresh) this.#states.add(topology);
    if (this.#status) this.#own.show(this.#status, topology);
    showTiles(topology);
    showIncidents(topology);
    showOutcomes(topology);
    showDomains(topology);
    this.#sides.show(topology);
    this.#table.show(topology);
  }
}
