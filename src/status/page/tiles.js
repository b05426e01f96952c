// The tiles: totals of the whole cluster.

/** @param {Topology} topology */
function showTiles({ servers, links, outcomes, queuedForAbsent, missing, isStale, now }) {
  const running = servers.filter(isRunning),
    reachable = servers.filter(isReachable),
    unreachable = servers.filter(isUnreachable);
  const live = reachable.filter((server) => !["no_answer", "suspect"].includes(server.state)).length;
  const otherStates = tally(
    servers
      .filter((server) => server.grade !== "good" && !missing.includes(server.id))
      .map((server) => server.label)
      .concat(missing.map(() => "missing"))
      .sort(),
  );
  const stateNote = otherStates.map(([label, servers]) => `${servers} ${label}`).join(", ");
  const [up, down, connecting, unknown] = ["up", "down", "connecting", "unknown"].map(
    (state) => links.filter((link) => link.state === state).length,
  );
  const linkNote = down
    ? `${number(down)} down`
    : unknown
      ? `${number(unknown)} not known`
      : connecting
        ? `${number(connecting)} connecting`
        : "";
  const answered = running.filter((server) => server.metrics).length;
  /**
   * A sum of metrics, which says so if it does not cover all servers.
   * @param {string} value
   * @param {string} note
   * @returns {[string, string]}
   */
  const measured = (value, note) =>
    answered
      ? [value, answered < running.length ? `${answered} of ${running.length} servers` : note]
      : [none, "not known"];
  /**
   * A total from the report. Adding up the servers would count a loss at both of its ends.
   * @param {"lost" | "dropped"} name
   * @returns {[string, string, boolean]}
   */
  const outcome = (name) => {
    if (!outcomes) return [none, "not known", false];
    if (name === "lost" && queuedForAbsent && queuedForAbsent === outcomes.lost)
      return [number(outcomes.lost), "all for absent servers", false];
    const last = outcomes[`last_${name}_unix_ms`];
    return [
      ...measured(number(outcomes[name]), last ? `last ${timeAgo(last, now)}` : "since start"),
      isRecent(last, now),
    ];
  };
  const coverage = unreachable.length
    ? `${reachable.length} of ${running.length} servers`
    : answered < running.length
      ? "partly last known"
      : "";
  const rates = `${compact(total(servers, "emits_per_second"))} / ${compact(total(servers, "delivered_per_second"))}`;
  /** @type {[name: string, value: string, note: string, isBad?: boolean][]} */
  const tiles = [
    [
      "Live servers",
      `${live} of ${running.length + missing.length}`,
      stateNote,
      live < running.length + missing.length || servers.some((server) => server.grade === "bad"),
    ],
    [
      "Links up",
      links.length < 1000 ? `${up} of ${links.length}` : number(up),
      linkNote || "in the cluster",
      down > 0,
    ],
    ["Clients", number(clientsOf(reachable)), coverage || forwardedNote(reachable) || "on all servers"],
    ["Rooms", number(sum(reachable.map((server) => server.rooms))), coverage || "sum over servers"],
    [
      "Backlog",
      ...measured(bytes(total(servers, "backlog_bytes")), count(total(servers, "backlog_frames"), "frame")),
    ],
    ["Dropped", ...outcome("dropped")],
    ["Lost in gaps", ...outcome("lost")],
    ["Messages out / in", ...measured(rates, "a second")],
  ];
  if (servers.some((server) => server.metrics?.keys !== undefined)) {
    const conflicts = total(servers, "key_conflicts");
    const [keys, note] = measured(number(total(servers, "keys")), "no conflicts");
    const hasConflict = servers.some((server) => server.hasKeyConflict);
    tiles.push(["Keys", keys, conflicts ? count(conflicts, "conflict") : note, hasConflict]);
  }
  const list = $("tiles");
  while (list.children.length > tiles.length) list.lastElementChild?.remove();
  while (list.children.length < tiles.length)
    list.append(element("div", {}, element("dt"), element("dd"), element("dd", { className: "note" })));
  tiles.forEach(([name, value, note, isBad], at) => {
    const tile = list.children[at];
    tile.className = isBad && !isStale ? "bad" : "";
    const texts = isStale ? [name, none, "not known"] : [name, value, note];
    texts.forEach((text, part) => write(tile.children[part], text));
  });
}

/** @param {number} rate */
const compact = (rate) =>
  rate < 1000 ? perSecond(rate) : rate.toLocaleString("en", { notation: "compact" });

/**
 * A server that has not responded has no metrics, so the sum can be a lower bound.
 *
 * @param {Server[]} servers
 * @returns {string}
 */
function forwardedNote(servers) {
  const counts = servers.map((server) => server.metrics?.forwarded_clients);
  const known = sum(counts.map((forwarded) => forwarded ?? 0));
  return known ? `${counts.includes(undefined) ? "at least " : ""}${number(known)} forwarded` : "";
}
