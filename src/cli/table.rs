//! Formats status reports as tables for the terminal (pure).

use super::escape;
use crate::status::{ClusterReport, LinkReport, Report, ServerMetrics, ServerReport};

const COLUMNS: [&str; 11] = [
    "SERVER",
    "HEALTH",
    "VERSION",
    "CLIENTS",
    "ROOMS",
    "OUT/S",
    "IN/S",
    "BACKLOG",
    "LOST",
    "MEMORY",
    "NO LINK TO",
];
/// The right-aligned columns.
const NUMBERS: std::ops::Range<usize> = 3..10;
/// The maximum number of server names in a cell.
const MAX_NAMES: usize = 3;

/// One server's view of the members, and its links to them. Scripts may depend on this format.
pub(super) fn own_table(report: &Report) -> String {
    let ready = report.why_not_ready.as_ref().map_or("ready".to_owned(), |why| format!("not ready: {why}"));
    let mut text =
        format!("{} in cluster {}, version {}: {ready}\n\n", report.node, report.cluster, report.version);
    let width = report.members.iter().map(|member| member.id.len()).max().unwrap_or(0).max(6);
    let mut row = |cells: [&str; 9]| {
        let [id, state, address, clients, rooms, link, queued, lost, version] = cells;
        text += &format!(
            "{id:width$}  {state:11}  {address:21}  {clients:>8}  {rooms:>8}  {link:10}  {queued:>8}  {lost:>8}  {version}\n"
        );
    };
    row(["SERVER", "STATE", "ADDRESS", "CLIENTS", "ROOMS", "LINK", "QUEUED", "LOST", "VERSION"]);
    for member in &report.members {
        let is_of_member =
            |link: &&LinkReport| (&link.peer, link.incarnation) == (&member.id, member.incarnation);
        let link = report.links.iter().find(is_of_member);
        let own = Some(&report.version).filter(|_| member.id == report.node);
        let version = own.or_else(|| link?.version.as_ref());
        let of_link = |get: fn(&LinkReport) -> u64| link.map_or("-".to_owned(), |link| get(link).to_string());
        row([
            &member.id,
            &member.state,
            &member.address,
            &member.clients.to_string(),
            &member.rooms.to_string(),
            link.map_or("-", |link| &link.state),
            &of_link(|link| link.queue_frames),
            &of_link(|link| link.lost_sent + link.lost_received),
            version.map_or("-", String::as_str),
        ]);
    }
    for seed in &report.seeds {
        if let Some(error) = &seed.last_error {
            text += &format!("\nthe seed {} is not found: {error}\n", seed.source);
        }
    }
    text
}

/// Each server's own report, and the cluster's problems.
pub(super) fn cluster_table(cluster: &ClusterReport) -> String {
    let rows: Vec<_> =
        std::iter::once(COLUMNS.map(str::to_owned)).chain(cluster.servers.iter().map(cells)).collect();
    let widths: [usize; COLUMNS.len()] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let align = |(column, cell): (usize, &String)| {
        let width = widths[column];
        if NUMBERS.contains(&column) { format!("{cell:>width$}") } else { format!("{cell:width$}") }
    };
    let mut lines = vec![String::new(), "as each server reports it:".to_owned(), String::new()];
    lines.extend(rows.iter().map(|row| row.iter().enumerate().map(align).collect::<Vec<_>>().join("  ")));
    lines.extend([
        String::new(),
        format!("the cluster is {}", if cluster.healthy { "healthy" } else { "not healthy:" }),
    ]);
    for problem in &cluster.problems {
        let seconds = cluster.time_unix_ms.saturating_sub(problem.since_unix_ms) / 1000;
        lines.push(format!("- {} (for {seconds} s)", problem.message));
    }
    lines.iter().map(|line| escape(line.trim_end()) + "\n").collect()
}

fn cells(server: &ServerReport) -> [String; COLUMNS.len()] {
    let metric = |text: fn(ServerMetrics) -> String| server.metrics.map(text);
    let mut peers: Vec<String> = server.links.iter().take(MAX_NAMES).map(|link| link.peer.clone()).collect();
    if server.links.len() > MAX_NAMES {
        peers.push(format!("+{}", server.links.len() - MAX_NAMES));
    }
    let cells = [
        Some(server.id.clone()),
        Some(server.state.clone()),
        server.version.clone(),
        // Known from gossip as long as the version is.
        server.version.as_ref().map(|_| server.clients.to_string()),
        server.version.as_ref().map(|_| server.rooms.to_string()),
        metric(|metrics| format!("{:.0}", metrics.emits_per_second)),
        metric(|metrics| format!("{:.0}", metrics.delivered_per_second)),
        metric(|metrics| metrics.backlog_frames.to_string()),
        metric(|metrics| metrics.lost.to_string()),
        metric(|metrics| format!("{}M", metrics.resident_bytes.unwrap_or(metrics.memory_bytes) >> 20)),
        (!peers.is_empty()).then(|| peers.join(",")),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_other_versions_are_shown() {
        let versions = |status: &str| {
            let text = own_table(&serde_json::from_str(status).unwrap());
            text.lines().skip(3).map(|line| line.split("  ").last().unwrap().to_owned()).collect::<Vec<_>>()
        };
        // A recorded response from a server of the first release.
        let released = include_str!("../tests/status.json");
        assert_eq!(versions(released), ["0.1.0", "-"]);
        let newer = released
            .replace(r#""peer": "b""#, r#""peer": "b", "version": "0.3.0", "mood": {"good": [1]}"#)
            .replace(r#""node": "a", "version": "0.1.0""#, r#""node": "a", "version": "0.2.0", "moods": 7"#);
        assert_eq!(versions(&newer), ["0.2.0", "0.3.0"]);
    }
}
