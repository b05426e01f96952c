// Adds the start and the end of each problem to the event log.

// A problem is resolved once this many consecutive reports lack it: servers behind a load balancer notice it at different times.
const RESOLVED_AFTER_REPORTS = 3;

class ProblemLog {
  /** @type {Map<string, Problem & { absences: number }>} */
  #open = new Map();

  /** @param {ClusterReport} report */
  add({ problems }) {
    for (const problem of this.#open.values()) problem.absences += 1;
    // The most serious one ends up on top.
    for (const problem of [...problems].reverse()) {
      const key = JSON.stringify([problem.kind, [...problem.servers].sort()]);
      if (!this.#open.has(key)) happened([Date.now(), gradeOf(problem), problem.message]);
      this.#open.set(key, { ...problem, absences: 0 });
    }
    for (const [key, ended] of this.#open) {
      if (ended.absences < RESOLVED_AFTER_REPORTS) continue;
      this.#open.delete(key);
      // These are not resolved: they only become old.
      if (["crashed", "key_conflict"].includes(ended.kind)) continue;
      // A problem that has spread to other servers, has only partly cleared, or has become a worse one is not resolved.
      const persists = problems.some(
        ({ kind, servers }) =>
          [ended.kind, "unreachable", "crashed", "not_ready"].includes(kind) &&
          servers.some((id) => ended.servers.includes(id)),
      );
      if (!persists) happened([Date.now(), "good", "no longer reported", ended.message]);
    }
  }
}
