//! Wire compatibility of surveys with releases: the current code must write the bytes in `src/tests/recorded.txt`, and read them to the same values.

use super::ServerMetrics;
use super::exchange::{Message, respond};
use super::summary::{Delivery, Impact, Linked, Phase, Summary, digest};
use crate::engine::rebalance;
use crate::engine::stats::causes::RecentCause;
use crate::engine::stats::rejections::Rejection;
use crate::gossip::departures::Departure;
use crate::gossip::table::{Absence, Unlinked};
use crate::peers::close::ExitKind;
use crate::quic::wire::recorded::Recording;

#[test]
fn queries_and_responses_match_the_released_bytes() {
    let mut recording = Recording::of("survey message");
    let mut check = |name: &str, message: Message| {
        let recorded = recording.check_bytes(name, serde_json::to_vec(&message).unwrap());
        let read: Message = serde_json::from_slice(&recorded).unwrap();
        assert_eq!(read, message);
        read.summary.map(|summary| serde_json::from_value::<Summary>(summary).unwrap())
    };
    let query =
        |digest| Message { survey: 7, from: "a".into(), to: "b".into(), digest: Some(digest), summary: None };
    let same_links = digest(&linked());
    assert_eq!(check("query", query(same_links)), None);
    assert_eq!(check("response", respond(query(0), summary())), Some(summary()));
    let healthy = Summary {
        phase: Phase::Running,
        not_ready: None,
        losses: None,
        drops: None,
        slowest: None,
        unlinked: Vec::new(),
        ..summary()
    };
    let response = respond(query(same_links), healthy.clone());
    assert_eq!(check("healthy response", response), Some(Summary { linked: None, ..healthy }));
}

#[test]
fn states_match_the_released_bytes() {
    let mut recording = Recording::of("survey states");
    let phases = [Phase::Starting, Phase::Leaving, Phase::Draining, Phase::Running];
    let recorded = recording.check_bytes("phases", serde_json::to_vec(&phases).unwrap());
    assert_eq!(serde_json::from_slice::<Vec<Phase>>(&recorded).unwrap(), phases);
    let absences = [Absence::Connecting, Absence::Leaving, Absence::Ended, Absence::Silent, Absence::Down];
    let recorded = recording.check_bytes("absences", serde_json::to_vec(&absences).unwrap());
    assert_eq!(serde_json::from_slice::<Vec<Absence>>(&recorded).unwrap(), absences);
}

#[test]
fn departures_refusals_and_delivery_match_the_released_bytes() {
    let mut recording = Recording::of("survey details");
    let address = "10.0.0.9:7946".parse().unwrap();
    let departure = |end| Departure {
        id: "c".into(),
        incarnation: 25,
        address: (end == ExitKind::Vanished).then_some(address),
        end,
        age_ms: 26,
        restart_age_ms: (end == ExitKind::Vanished).then_some(27),
        was_leaving: false,
    };
    let summary = Summary {
        incarnation: Some(1_797_000_000_000_000),
        awaits_application: true,
        blocked_ms: 28,
        departures: [
            ExitKind::Unknown,
            ExitKind::Vanished,
            ExitKind::Failed,
            ExitKind::Stopped,
            ExitKind::Drained,
        ]
        .map(departure)
        .into(),
        refusals: vec![Rejection { address, reason: "why".into(), age_ms: 29 }],
        delivery: Delivery {
            loss_peers: vec!["a".into()],
            lost_at_both_ends: 30,
            replays: [("complete".into(), 31), ("lost".into(), 32)].into(),
            ages_ms: [Some(33), None, Some(34)],
        },
        linked: None,
        ..summary()
    };
    let recorded = recording.check_bytes("summary", serde_json::to_vec(&summary).unwrap());
    assert_eq!(serde_json::from_slice::<Summary>(&recorded).unwrap(), summary);
}

#[test]
fn failure_domains_and_seed_errors_match_the_released_bytes() {
    let mut recording = Recording::of("survey domains");
    let mut summary = Summary {
        failure_domain: Some("grün".into()),
        is_fenced: true,
        seed_error: Some("no server".into()),
        linked: None,
        ..summary()
    };
    summary.unlinked[0].failure_domain = Some("blau".into());
    let recorded = recording.check_bytes("summary", serde_json::to_vec(&summary).unwrap());
    assert_eq!(serde_json::from_slice::<Summary>(&recorded).unwrap(), summary);
}

#[test]
fn causes_slow_paths_and_impact_match_the_released_bytes() {
    let mut recording = Recording::of("survey impact");
    let mut summary = Summary {
        incomplete_causes: vec![RecentCause {
            kind: "inherited".into(),
            message: "why".into(),
            servers: vec!["c".into()],
            is_shared: true,
            age_ms: 35,
            until_age_ms: 36,
        }],
        slow_paths: vec!["a listener".into()],
        impact: Impact {
            replay_clients: Some(37),
            waiting_clients: 38,
            lost_to_unlinked: 39,
            live_loss_age_ms: Some(40),
        },
        linked: None,
        ..summary()
    };
    summary.metrics.forwarded_clients = Some(41);
    let recorded = recording.check_bytes("summary", serde_json::to_vec(&summary).unwrap());
    assert_eq!(serde_json::from_slice::<Summary>(&recorded).unwrap(), summary);
}

#[test]
fn the_rebalancing_status_matches_the_released_bytes() {
    let mut recording = Recording::of("survey rebalancing");
    let status = |closed| rebalance::Status { text: "why".into(), closed };
    let summary = Summary { rebalancing: Some(status(Some(42))), linked: None, ..summary() };
    let recorded = recording.check_bytes("summary", serde_json::to_vec(&summary).unwrap());
    assert_eq!(serde_json::from_slice::<Summary>(&recorded).unwrap(), summary);
    let recorded = recording.check_bytes("status between runs", serde_json::to_vec(&status(None)).unwrap());
    assert_eq!(serde_json::from_slice::<rebalance::Status>(&recorded).unwrap(), status(None));
}

fn summary() -> Summary {
    Summary {
        address: "[fd00::7]:7946".parse().unwrap(),
        version: "0.3.0".into(),
        phase: Phase::Starting,
        not_ready: Some(("why".into(), 1)),
        clients: 2,
        rooms: 3,
        metrics: ServerMetrics {
            uptime_ms: 4,
            forwarded_clients: None,
            keys: None,
            key_conflicts: None,
            emits_per_second: 5.5,
            delivered_per_second: 6.0,
            backlog_frames: 7,
            backlog_bytes: 8,
            backlog_age_ms: 9,
            lost: 10,
            dropped: 11,
            memory_bytes: 12,
            memory_limit_bytes: 13,
            resident_bytes: Some(14),
        },
        losses: Some((15, 16)),
        drops: Some((17, 18)),
        slowest: Some(("a".into(), 19)),
        unlinked: vec![Unlinked {
            id: Some("c".into()),
            address: "10.0.0.9:7946".parse().unwrap(),
            absence: Absence::Silent,
            age_ms: 20,
            error: Some("timed out".into()),
            failure_domain: None,
        }],
        linked: Some(linked()),
        incarnation: None,
        awaits_application: false,
        blocked_ms: 0,
        departures: Vec::new(),
        refusals: Vec::new(),
        delivery: Delivery::default(),
        failure_domain: None,
        is_fenced: false,
        seed_error: None,
        incomplete_causes: Vec::new(),
        slow_paths: Vec::new(),
        impact: Impact::default(),
        rebalancing: None,
        key_routing: None,
        key_conflict_age_ms: None,
        status_address: None,
    }
}

fn linked() -> Vec<Linked> {
    let server = |id: &str| Linked {
        id: id.into(),
        address: "10.0.0.7:7946".parse().unwrap(),
        version: "0.3.0".into(),
        can_answer: true,
        is_leaving: false,
        age_ms: 21,
        silence_ms: 22,
        clients: 23,
        rooms: 24,
    };
    vec![server("b"), server("a")]
}
