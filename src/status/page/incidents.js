// Crashes, restarts, refusals and the causes of incomplete replays, and the age up to which trouble is highlighted.

// As long as `/cluster` reports a crash as a problem.
const RECENT_MS = 60_000;
// Different servers observe a crash and the restart that follows it, so their times can be out of order by this much.
const INCIDENT_SKEW_MS = 1000;
/** @type {Record<string, Grade | undefined>} */
const INCIDENT_GRADES = { crashed: "bad", stopped: "warn", refused: "warn", incomplete: "warn" };

/**
 * Updates the items in place, so that selected text stays selected.
 * @param {Topology} topology
 */
function showIncidents({ incidents, causes, now }) {
  const list = $("incidents");
  /**
   * Refusals and the restarts of a rollout must not push a crash out of sight.
   * @param {Pick<Incident, "kind">} incident
   */
  const rank = ({ kind }) => (kind === "crashed" ? 0 : kind === "restarted" ? 2 : 1);
  const explanations = causes.map(({ message, time_unix_ms }) => ({
    kind: "incomplete",
    message: `Replays can be incomplete: ${message}`,
    time_unix_ms,
  }));
  const sorted = [...incidents, ...explanations].sort((a, b) => rank(a) - rank(b));
  while (list.children.length > sorted.length) list.lastElementChild?.remove();
  while (list.children.length < sorted.length)
    list.append(
      element("li", {}, element("time"), element("span"), " ", element("span", { className: "soft" })),
    );
  sorted.forEach(({ kind, message, time_unix_ms }, at) => {
    const item = list.children[at];
    item.className = isRecent(time_unix_ms, now) ? (INCIDENT_GRADES[kind] ?? "") : "";
    [clock(time_unix_ms), message, timeAgo(time_unix_ms, now)].forEach((text, part) =>
      write(item.children[part], text),
    );
  });
  $("incidents-part").hidden = !sorted.length;
}

/**
 * The state that the whole page shows for a server: that of the report, with `crashed` for a server that has ended in a crash.
 * @param {ServerReport} server
 * @param {Incident[]} incidents The newest first.
 * @param {number} now
 * @returns {Pick<Server, "label" | "grade" | "crashedAt">}
 */
function conditionOf({ id, state }, incidents, now) {
  /** @param {string} kind */
  const last = (kind) =>
    incidents.find((incident) => incident.server === id && incident.kind === kind)?.time_unix_ms;
  const crashedAt = last("crashed");
  if (state === "ended" && crashedAt && crashedAt > (last("restarted") ?? 0) + INCIDENT_SKEW_MS) {
    return { label: "crashed", grade: isRecent(crashedAt, now) ? "bad" : "neutral", crashedAt };
  }
  return { label: stateName(state), grade: GRADES[state] ?? "warn", crashedAt };
}

/** @type {(time: number | null | undefined, now: number) => boolean} */
const isRecent = (time, now) => typeof time === "number" && now - time < RECENT_MS;

/** @type {(time: number, now: number) => string} */
const timeAgo = (time, now) => `${duration(Math.max(0, now - time))} ago`;
