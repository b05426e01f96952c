//! Formats status reports as tables for the terminal (pure).

use super::escape;
use crate::status::{Assessment, ClusterReport, LinkReport, Outcomes, Report, ServerMetrics, ServerReport};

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

/// One server's view of the members, and its links to them. Scripts may depend on this format. Where the cluster's report knows a server
/// better, both tables show the same.
pub(super) fn own_table(report: &Report, cluster: Option<&ClusterReport>) -> String {
    let surveyed = |id: &str| cluster?.servers.iter().find(|server| server.id == id);
    let why_not_ready = surveyed(&report.node).map_or(&report.why_not_ready, |own| &own.why_not_ready);
    let ready = why_not_ready.as_ref().map_or("ready".to_owned(), |why| format!("not ready: {why}"));
    let mut lines = vec![
        format!("{} in cluster {}, version {}: {ready}", report.node, report.cluster, report.version),
        String::new(),
    ];
    let width = report.members.iter().map(|member| member.id.len()).max().unwrap_or(0).max(6);
    let mut row = |cells: [&str; 9]| {
        let [id, state, address, clients, rooms, link, queued, lost, version] = cells;
        lines.push(format!(
            "{id:width$}  {state:11}  {address:21}  {clients:>8}  {rooms:>8}  {link:10}  {queued:>8}  {lost:>8}  {version}"
        ));
    };
    row(["SERVER", "STATE", "ADDRESS", "CLIENTS", "ROOMS", "LINK", "QUEUED", "LOST", "VERSION"]);
    for member in &report.members {
        let is_of_member =
            |link: &&LinkReport| (&link.peer, link.incarnation) == (&member.id, member.incarnation);
        let link = report.links.iter().find(is_of_member);
        let own = (member.id == report.node).then_some(&report.version);
        let version = own.or_else(|| link?.version.as_ref());
        let of_link = |get: fn(&LinkReport) -> u64| link.map_or("-".to_owned(), |link| get(link).to_string());
        let server = surveyed(&member.id);
        let state = match server.map(|server| server.state.as_str()) {
            Some("ready" | "too_old") => "live",
            Some(state) => state,
            None => &member.state,
        };
        row([
            &member.id,
            state,
            &member.address,
            &server.map_or(member.clients, |server| server.clients).to_string(),
            &server.map_or(member.rooms, |server| server.rooms).to_string(),
            link.map_or("-", |link| &link.state),
            &of_link(|link| link.queue_frames),
            &of_link(|link| link.lost_sent + link.lost_received),
            version.map_or("-", String::as_str),
        ]);
    }
    for seed in &report.seeds {
        if let Some(error) = &seed.last_error {
            lines.extend([String::new(), format!("the last lookup of {} failed: {error}", seed.source)]);
        }
    }
    printable(&lines)
}

/// Each server's own report, and the cluster's problems. Failure domains appear only if one has a name.
pub(super) fn cluster_table(cluster: &ClusterReport) -> String {
    let has_domains = cluster.servers.iter().any(|server| server.failure_domain.is_some());
    let mut servers: Vec<_> = cluster.servers.iter().collect();
    if has_domains {
        servers.sort_by_cached_key(|server| domain(cluster, server));
    }
    let rows: Vec<_> =
        std::iter::once(COLUMNS.map(str::to_owned)).chain(servers.iter().copied().map(cells)).collect();
    let widths: [usize; COLUMNS.len()] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let align = |(column, cell): (usize, &String)| {
        let width = widths[column];
        if NUMBERS.contains(&column) { format!("{cell:>width$}") } else { format!("{cell:width$}") }
    };
    let mut lines = vec![String::new(), "as each server reports it:".to_owned(), String::new()];
    let domains = std::iter::once("DOMAIN").chain(servers.iter().map(|server| domain(cluster, server)));
    for (row, domain) in rows.iter().zip(domains) {
        let cells = row.iter().enumerate().map(align).chain(has_domains.then(|| domain.to_owned()));
        lines.push(cells.collect::<Vec<_>>().join("  "));
    }
    lines.extend(cluster.notes.iter().flat_map(|note| [String::new(), format!("note: {note}")]));
    let age = |unix_ms: u64| cluster.time_unix_ms.saturating_sub(unix_ms) / 1000;
    let Outcomes { lost, replays, .. } = &cluster.outcomes;
    if *lost > 0 || !replays.is_empty() {
        let verdicts: Vec<_> = replays.iter().map(|(verdict, count)| format!("{count} {verdict}")).collect();
        let verdicts = if verdicts.is_empty() { "none".to_owned() } else { verdicts.join(", ") };
        lines.extend([String::new(), format!("messages lost between servers: {lost}; replays: {verdicts}")]);
    }
    if let Some(queued @ 1..) = cluster.assessment.as_ref().map(|it| it.queued_for_absent) {
        lines.push(format!("  queued for servers that are gone or cut off: {queued}; clients with replay get these on another server, or are told to reload"));
    }
    if !cluster.incidents.is_empty() {
        lines.extend([String::new(), "in the last 10 minutes:".to_owned()]);
        lines.extend(
            cluster.incidents.iter().map(|it| format!("{:>5} s ago: {}", age(it.time_unix_ms), it.message)),
        );
    }
    if !cluster.incomplete_causes.is_empty() {
        lines.extend([String::new(), "replays can be incomplete because:".to_owned()]);
        for cause in &cluster.incomplete_causes {
            lines.push(format!("{:>5} s ago: {}", age(cause.time_unix_ms), cause.message));
        }
    }
    // Scripts read the first and the last lines, and a terminal shows the end.
    lines.extend(cluster.assessment.iter().flat_map(answers));
    lines.extend([
        String::new(),
        format!("the cluster is {}", if cluster.healthy { "healthy" } else { "not healthy:" }),
    ]);
    for problem in &cluster.problems {
        lines.push(format!("- {} (for {} s)", problem.message, age(problem.since_unix_ms)));
    }
    printable(&lines)
}

/// The sentences are indented behind a bullet, so that a script takes none for a server's row or for a problem.
fn answers(Assessment { headline, failures, clients, actions, .. }: &Assessment) -> Vec<String> {
    let failures: Vec<String> =
        std::iter::once(format!("{headline}.")).chain(failures.iter().cloned()).collect();
    let mut lines = vec![String::new()];
    for (question, sentences) in [
        ("what has failed?", &failures),
        ("are clients affected?", clients),
        ("what is there to do?", actions),
    ] {
        lines.push(question.to_owned());
        lines.extend(sentences.iter().map(|sentence| format!("  * {sentence}")));
    }
    lines
}

fn domain<'a>(cluster: &'a ClusterReport, server: &'a ServerReport) -> &'a str {
    let group = || cluster.domains.iter().find(|domain| domain.servers.contains(&server.id));
    server.failure_domain.as_deref().or_else(|| Some(group()?.name.as_str())).unwrap_or("-")
}

fn printable(lines: &[String]) -> String {
    lines.iter().map(|line| escape(line.trim_end()) + "\n").collect()
}

fn cells(server: &ServerReport) -> [String; COLUMNS.len()] {
    let metric = |text: fn(ServerMetrics) -> String| server.metrics.map(text);
    let mut peers: Vec<String> = server.links.iter().take(MAX_NAMES).map(|link| link.peer.clone()).collect();
    if server.links.len() > MAX_NAMES {
        peers.push(format!("+{}", server.links.len() - MAX_NAMES));
    }
    let has_counts = server.version.is_some() || server.clients > 0;
    let cells = [
        Some(server.id.clone()),
        Some(server.state.clone()),
        server.version.clone(),
        has_counts.then(|| server.clients.to_string()),
        has_counts.then(|| server.rooms.to_string()),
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
    use serde_json::json;

    use super::*;

    /// The table of a healthy cluster whose report has these fields.
    fn table_of(fields: serde_json::Value) -> String {
        let mut report = json!({
            "cluster": "chat", "node": "a", "time_unix_ms": 0, "healthy": true, "problems": [], "servers": [], "missing": [], "incidents": [],
            "incomplete_causes": [], "outcomes": {}, "domains": [], "notes": [],
        });
        report.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        cluster_table(&serde_json::from_value(report).unwrap())
    }

    #[test]
    fn text_from_the_server_is_escaped() {
        let mut report: Report = serde_json::from_str(include_str!("../tests/status.json")).unwrap();
        let lines = own_table(&report, None).lines().count();
        report.why_not_ready = Some("\x1b[2J\n".into());
        report.members[0].address = "\u{202e}\n".into();
        let text = own_table(&report, None);
        assert!(text.is_ascii() && !text.contains('\x1b') && text.lines().count() == lines, "{text}");
    }

    #[test]
    fn servers_are_grouped_only_by_named_failure_domains() {
        let table = |domains: [Option<&str>; 3]| {
            let server = |(id, domain)| json!({ "id": id, "failure_domain": domain, "address": "", "state": "ready", "clients": 0, "rooms": 0, "links": [] });
            let servers: Vec<_> = ["a", "b", "c"].into_iter().zip(domains).map(server).collect();
            table_of(json!({ "servers": servers, "notes": ["a risk"] }))
        };
        let named = table([Some("one"), Some("two\x1b"), Some("one")]);
        let rows = named.lines().skip(3).take(4);
        let ends: Vec<_> = rows.filter_map(|row| row.split(' ').next().zip(row.rsplit(' ').next())).collect();
        assert_eq!(ends, [("SERVER", "DOMAIN"), ("a", "one"), ("c", "one"), ("b", "two\\u001b")]);
        assert!(named.ends_with("note: a risk\n\nthe cluster is healthy\n"), "{named}");
        let unnamed = table([None; 3]);
        assert!(unnamed.contains("NO LINK TO\n") && unnamed.contains("note: a risk"), "{unnamed}");
    }

    #[test]
    fn the_three_answers_precede_the_last_line() {
        let text = table_of(json!({
            "assessment": { "headline": "A", "failures": ["B."], "clients": ["C."], "actions": ["D\x1b"] },
        }));
        let answers = "what has failed?\n  * A.\n  * B.\nare clients affected?\n  * C.\nwhat is there to do?\n  * D\\u001b\n";
        assert!(text.ends_with(&format!("{answers}\nthe cluster is healthy\n")), "{text}");
    }

    #[test]
    fn the_causes_of_incomplete_replays_are_listed_with_their_age() {
        let cause = json!({
            "kind": "silent", "servers": ["b"], "reported_by": ["a"], "message": "b is silent", "time_unix_ms": 2000, "until_unix_ms": 0,
        });
        let text = table_of(json!({ "time_unix_ms": 9000, "incomplete_causes": [cause] }));
        assert!(text.contains("replays can be incomplete because:\n    7 s ago: b is silent\n"), "{text}");
    }

    #[test]
    fn servers_of_other_versions_are_shown() {
        let versions = |status: &str| {
            let text = own_table(&serde_json::from_str(status).unwrap(), None);
            text.lines().skip(3).map(|line| line.split("  ").last().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let released = include_str!("../tests/status.json");
        assert_eq!(versions(released), ["0.11.0", "0.11.0"]);
        let newer = released
            .replace(
                r#""peer": "b", "version": "0.11.0""#,
                r#""peer": "b", "version": "9.3.0", "mood": {"good": [1]}"#,
            )
            .replace(r#""node": "a", "version": "0.11.0""#, r#""node": "a", "version": "9.2.0", "moods": 7"#);
        assert_eq!(versions(&newer), ["9.2.0", "9.3.0"]);
    }
}
