// The table of all servers, each with the figures that it reports about itself.

// A cell names this many peers, and counts the rest.
const NAMED_PEERS = 2;

class ServerTable {
  /** @type {Map<string, string>} */
  #shortNames = new Map();
  #now = 0;
  /** @type {Table<Server>} */
  #table = new Table(
    $("members"),
    "As each server reports itself; servers with problems first. Both ends of a link list its losses.",
    [
      {
        name: "Server",
        head: true,
        cell: (server) => [
          server.id,
          [server.domain && `in ${server.domain}`, server.own && "this server"].filter(Boolean).join(", "),
        ],
      },
      { name: "State", cell: (server) => [stateAndConflict(server), this.#stateNote(server)] },
      { name: "Version", cell: (server) => server.version ?? none },
      { name: "Links down", cell: (server, cell) => this.#linksDown(server, cell) },
      {
        name: "Clients",
        number: true,
        cell: (server) => [
          number(server.clients),
          count(server.rooms, "room") +
            (server.metrics || !isRunning(server) ? "" : ", last known") +
            (server.metrics?.forwarded_clients
              ? `, forwards ${number(server.metrics.forwarded_clients)}`
              : "") +
            keysNote(server.metrics),
        ],
      },
      metricColumn("Out / in", (metrics) => [
        `${compact(metrics.emits_per_second)} / ${compact(metrics.delivered_per_second)}`,
        "a second",
      ]),
      metricColumn("Backlog", (metrics) => [
        bytes(metrics.backlog_bytes),
        metrics.backlog_age_ms < 1000 ? "" : `${duration(metrics.backlog_age_ms)} old`,
      ]),
      { name: "Lost / dropped", number: true, cell: (server, cell) => this.#losses(server, cell) },
      metricColumn("Message memory", ({ memory_bytes, memory_limit_bytes, resident_bytes }) => [
        `${bytes(memory_bytes)} of ${bytes(memory_limit_bytes)}`,
        resident_bytes ? `process: ${bytes(resident_bytes)}` : "",
      ]),
      {
        name: "Incarnation",
        wide: true,
        cell: (server) => [`${server.member?.incarnation ?? none}`, server.address],
      },
    ],
  );

  /** @param {Topology} topology */
  show({ servers, now }) {
    this.#now = now;
    this.#shortNames = abbreviations(servers);
    /** @param {Server} server */
    const rank = (server) =>
      server.grade === "bad" ? 0 : !isRunning(server) ? 3 : isTroubled(server) ? 1 : 2;
    this.#table.show([...servers].sort((a, b) => rank(a) - rank(b)).map((server) => [server.id, server]));
  }

  /** @param {Server} server */
  #stateNote({ label, lastLabel, why_not_ready, isBlocked, isFenced, relayed_by, metrics, crashedAt }) {
    if (lastLabel) return `was ${lastLabel}`;
    const notes = [
      why_not_ready ?? (metrics && `up ${duration(metrics.uptime_ms)}`),
      isFenced && "fenced",
      isBlocked && "event loop blocked",
      relayed_by && `answers via ${this.#shortNames.get(relayed_by) ?? relayed_by}`,
      crashedAt && `${label === "crashed" ? "" : "last crash "}${timeAgo(crashedAt, this.#now)}`,
    ];
    return notes.filter(Boolean).join(", ");
  }

  /**
   * @param {Server} server
   * @param {HTMLElement} cell
   */
  #losses({ metrics, outcomes }, cell) {
    const times = [outcomes?.last_lost_unix_ms, outcomes?.last_dropped_unix_ms];
    cell.classList.toggle(
      "bad",
      times.some((time) => isRecent(time, this.#now)),
    );
    if (!metrics) return none;
    const { complete, incomplete } = verdictsOf(outcomes?.replays ?? {});
    const replays =
      complete || incomplete
        ? `${number(complete)} of ${count(complete + incomplete, "replay")} complete`
        : "";
    return [`${number(metrics.lost)} / ${number(metrics.dropped)}`, replays];
  }

  /**
   * @param {Server} server
   * @param {HTMLElement} cell
   */
  #linksDown({ cutFrom, links, metrics }, cell) {
    const text = trouble(cell, cutFrom.length);
    if (!cutFrom.length) return metrics ? text : none;
    const named = cutFrom
      .slice(0, NAMED_PEERS)
      .map((id) => this.#shortNames.get(id))
      .join(", ");
    const rest = cutFrom.length > NAMED_PEERS ? ` and ${cutFrom.length - NAMED_PEERS} more` : "";
    const error = links.find((link) => link.error && cutFrom.includes(link.peer))?.error;
    return [text, `to ${named}${rest}${error ? `: ${error}` : ""}`];
  }
}

/** @param {Server} server */
function stateAndConflict({ label, grade, hasKeyConflict }) {
  const state = stateOf(label, grade);
  return hasKeyConflict ? element("span", {}, state, " ", stateOf("key conflict", "bad")) : state;
}

/**
 * Empty unless the server uses keys.
 * @param {Server["metrics"]} metrics
 */
function keysNote(metrics) {
  if (metrics?.keys === undefined) return "";
  return `, holds ${count(metrics.keys, "key")}, ${count(metrics.key_conflicts ?? 0, "conflict")}`;
}

/**
 * A column that is empty for servers that have not answered.
 * @param {string} name
 * @param {(metrics: ServerMetrics) => string[]} content
 * @returns {Column<Server>}
 */
function metricColumn(name, content) {
  return { name, number: true, cell: ({ metrics }) => (metrics ? content(metrics) : none) };
}
