// Behind a load balancer, consecutive answers come from different servers. The page keeps one point of view instead of alternating.

// How long the page waits for another answer with its current point of view before it adopts a different one.
const STICKY_MS = 10_000;

/**
 * Whether two reports come from different sides of a split.
 * @param {ClusterReport} a
 * @param {ClusterReport} b
 */
function areOnOppositeSides(a, b) {
  return [
    [a, b],
    [b, a],
  ].every(([one, other]) => one.servers.some((server) => server.id === other.node && isUnreachable(server)));
}

/**
 * The state that `report` is compared with to find events. When the point of view changes, only joins and restarts are events:
 * two servers differ in their links and suspicions although nothing has happened.
 * @param {StatusReport | null} before
 * @param {StatusReport} report
 * @returns {Pick<StatusReport, "members" | "links">}
 */
function baseline(before, report) {
  if (before && before.node !== report.node) {
    const members = report.members.flatMap((member) => {
      const was = before.members.find(({ id }) => id === member.id);
      if (!was) return member.state === "live" ? [] : member;
      return was.incarnation < member.incarnation ? was : member;
    });
    return { members, links: report.links };
  }
  // A restarted server counts from 0.
  return before?.started_unix_ms === report.started_unix_ms ? before : { members: [], links: [] };
}
