// The banner: the health of the cluster in one line, the three answers, and the problems.

const SEVERE_PROBLEMS = ["fenced", "crashed", "unreachable", "link_down", "key_conflict", "losses", "drops"];

/** @param {Problem} problem @returns {Grade} */
const gradeOf = (problem) => (SEVERE_PROBLEMS.includes(problem.kind) ? "bad" : "warn");

/**
 * Shows a current report.
 * @param {ClusterReport} report
 * @param {Topology} topology
 */
function showHealth(report, topology) {
  const { healthy, problems } = report;
  if (healthy && !problems.length) {
    const crashes = topology.incidents.filter((incident) => incident.kind === "crashed").length;
    const past = crashes ? ` ${count(crashes, "crash", "crashes")} in the last 10 minutes.` : "";
    showBanner("good", "Healthy", (rolloutSummary(topology.servers) || "No problems.") + past, report);
    return;
  }
  const grade = problems.some((problem) => gradeOf(problem) === "bad") ? "bad" : "warn";
  showBanner(grade, report.assessment.headline, rolloutSummary(topology.servers), report);
}

/**
 * @param {Grade} grade
 * @param {string} title
 * @param {string} detail
 * @param {ClusterReport | null} report The source of the answers and the listed problems.
 */
function showBanner(grade, title, detail, report) {
  $("banner").dataset.grade = grade;
  write($("banner-sign"), SIGNS[grade]);
  write($("banner-title"), title);
  write($("banner-detail"), detail);
  const problems = report?.problems ?? [],
    now = report?.time_unix_ms ?? 0;
  const names = abbreviations(report?.servers ?? []);
  showAnswers(report?.assessment, names);
  listProblems($("more-problems"), problems, now, names);
  write($("more-title"), `${count(problems.length, "problem")} in detail`);
  $("more").hidden = !problems.length;
}

/**
 * Mixed versions and servers in transition; empty if there are none.
 * @param {Server[]} servers
 */
function rolloutSummary(servers) {
  const versions = versionsOf(servers);
  const states = tally(
    servers
      .filter((server) => server.grade === "neutral" && server.label !== "crashed")
      .map((server) => server.state)
      .sort(),
  );
  const mix = versions.map(([version, servers]) => `${version} on ${count(servers, "server")}`).join(", ");
  const changes = states
    .map(([state, servers]) => `${servers} ${state === "too_old" ? "unable to report" : state}`)
    .join(", ");
  return [versions.length > 1 ? `Mixed versions: ${mix}.` : "", changes && `Servers: ${changes}.`]
    .join(" ")
    .trim();
}

/**
 * Updates the items in place, so that selected text stays selected.
 * @param {HTMLElement} list
 * @param {Problem[]} problems
 * @param {number} now On the clock of the reporting server.
 * @param {Map<string, string>} names Replacements for the server names in the messages.
 */
function listProblems(list, problems, now, names) {
  while (list.children.length > problems.length) list.lastElementChild?.remove();
  while (list.children.length < problems.length)
    list.append(element("li", {}, element("span"), " ", element("span", { className: "soft" })));
  problems.forEach(({ kind, message, since_unix_ms }, at) => {
    const [text, age] = list.children[at].children;
    write(text, abbreviate(message, names));
    text.setAttribute("title", message);
    write(
      age,
      ["crashed", "key_conflict"].includes(kind)
        ? timeAgo(since_unix_ms, now)
        : `for ${duration(Math.max(0, now - since_unix_ms))}`,
    );
  });
}
