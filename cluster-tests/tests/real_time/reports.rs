//! Summaries of a cluster report, for assertions. The simulated suite includes this file too.

use roomcast::status::ClusterReport;

/// Each problem as its kind and its servers.
pub(crate) fn problems(report: &ClusterReport) -> Vec<String> {
    assert_eq!(report.healthy, report.problems.is_empty());
    report.problems.iter().map(|problem| format!("{} {}", problem.kind, problem.servers.join(" "))).collect()
}

pub(crate) fn states(report: &ClusterReport) -> Vec<&str> {
    report.servers.iter().map(|server| server.state.as_str()).collect()
}
