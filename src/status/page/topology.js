// Derives the state of every server and every link from the reports.

/**
 * @param {View} report
 * @param {StatusReport | null} status Adds round trips and incarnations.
 * @param {number} now On the clock of the reporting server.
 * @returns {Topology}
 */
function topologyOf(report, status, now) {
  const {
    problems,
    incidents = [],
    incomplete_causes: causes = [],
    outcomes,
    notes = [],
    missing = [],
  } = report;
  const domains = domainsOf(report);
  const newest = versionsOf(report.servers)[0]?.[0];
  // Behind a load balancer, the two reports can come from different sides of a split.
  const local = report.servers.some((server) => server.id === status?.node && isUnreachable(server))
    ? null
    : status;
  const servers = report.servers
    .map((server) => {
      const member = local?.members.find(({ id }) => id === server.id);
      const link = local?.links.find(
        ({ peer, incarnation }) => peer === server.id && incarnation === member?.incarnation,
      );
      const outdated = server.version !== null && server.version !== newest;
      const [isBlocked, isFenced, hasKeyConflict] = ["blocked", "fenced", "key_conflict"].map(
        (wanted) =>
          problems?.some(({ kind, servers }) => kind === wanted && servers.includes(server.id)) ?? false,
      );
      const domain = server.failure_domain ?? domains.get(server.id) ?? "";
      const condition = conditionOf(server, incidents, now);
      return {
        ...server,
        ...condition,
        own: server.id === local?.node,
        outdated,
        isBlocked,
        isFenced,
        hasKeyConflict,
        domain,
        member,
        link,
        cutFrom: /** @type {string[]} */ ([]),
      };
    })
    .sort(byDomain);
  const running = servers.filter(isRunning);
  const listed = new Map(
    running.map((server) => [server, new Map(server.links.map((link) => [link.peer, link.state]))]),
  );
  /** @type {Link[]} */
  const links = [];
  running.forEach((from, at) => {
    for (const to of running.slice(at + 1)) {
      const reported = [listed.get(from)?.get(to.id), listed.get(to)?.get(from.id)].flatMap(
        (state) => state ?? [],
      );
      const isKnown = [from, to].some((end) => end.metrics || end.id === report.node);
      let state = linkState([from.state, to.state], reported, isKnown);
      // The report excuses a missing link to a server that has just restarted.
      if (state === "down" && report.healthy) state = "connecting";
      if (state) links.push({ from, to, state });
      if (state !== "down") continue;
      from.cutFrom.push(to.id);
      to.cutFrom.push(from.id);
    }
  });
  const queuedForAbsent = report.assessment?.queued_for_absent ?? 0;
  return {
    servers,
    links,
    incidents,
    causes,
    outcomes,
    queuedForAbsent,
    notes,
    missing,
    isStale: false,
    now,
  };
}

/**
 * @param {string[]} ends The states of the two servers.
 * @param {string[]} reported The states that the ends report for the link. They report none for a link that is up.
 * @param {boolean} isKnown Whether either end has answered.
 * @returns {Link["state"] | null} `null` for a link that a leaving server has closed.
 */
function linkState(ends, reported, isKnown) {
  if (!isKnown) return "unknown";
  if (ends.includes("unreachable")) return "down";
  if (!reported.length) return "up";
  if (ends.includes("leaving")) return null;
  return ends.includes("starting") || reported.every((state) => state === "connecting")
    ? "connecting"
    : "down";
}

/**
 * The cluster as one server sees it: the fallback while `/cluster` does not answer.
 * @param {StatusReport} status
 * @returns {View}
 */
function localReport({ node, version, draining, why_not_ready, members, links, domains, notes }) {
  const ownState = draining ? "leaving" : why_not_ready ? "not_ready" : "ready";
  const notUp = links
    .filter(
      (link) =>
        link.state !== "up" &&
        members.some(({ id, incarnation }) => id === link.peer && incarnation === link.incarnation),
    )
    .map(({ peer, state, links }) => ({
      peer,
      state: state === "syncing" || !links ? "connecting" : state,
      error: null,
    }));
  const servers = members.map(({ id, address, failure_domain, state, clients, rooms }) => ({
    id,
    address,
    failure_domain,
    clients,
    rooms,
    state: id === node ? ownState : state === "dead" ? "ended" : state,
    version: id === node ? version : (links.find((link) => link.peer === id)?.version ?? null),
    why_not_ready: id === node ? why_not_ready : null,
    relayed_by: null,
    metrics: null,
    links: id === node ? notUp : [],
  }));
  return { node, servers, domains, notes };
}

/**
 * The versions in use, newest first, each with its number of servers.
 * @param {ServerReport[]} servers
 */
function versionsOf(servers) {
  const versions = servers.filter(isRunning).flatMap((server) => server.version ?? []);
  return tally(versions).sort(([a], [b]) => b.localeCompare(a, "en", { numeric: true }));
}

/**
 * Each distinct value, with the number of its occurrences.
 * @param {string[]} values
 * @returns {[string, number][]}
 */
function tally(values) {
  const counts = new Map();
  for (const value of values) counts.set(value, (counts.get(value) ?? 0) + 1);
  return [...counts];
}

/**
 * The sum of a metric over the servers that have answered.
 * @param {ServerReport[]} servers
 * @param {keyof ServerMetrics} metric
 */
const total = (servers, metric) => sum(servers.map((server) => server.metrics?.[metric] ?? 0));

/** @param {ServerReport[]} servers */
const clientsOf = (servers) => sum(servers.map((server) => server.clients));

/** @param {ServerReport} server */
const isRunning = (server) => server.state !== "ended";

/** @param {ServerReport} server */
const isUnreachable = (server) => server.state === "unreachable";

/** @param {ServerReport} server */
const isReachable = (server) => isRunning(server) && !isUnreachable(server);

/** @param {string} state */
const stateName = (state) => state.replaceAll("_", " ");

/** @param {number} value */
const perSecond = (value) => number(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
