//! The answers for situations that differ in one response.

use serde_json::{Value, json};

use crate::engine::stats::causes::tests::cause;
use crate::node::survey::assemble::{Responses, assemble};
use crate::node::survey::evidence::Response;
use crate::node::survey::report::Assessment;

const NOW_MS: u64 = 10_000_000;
const NO_RELOAD: &str = "No responding server has told a client to reload in the last 10 minutes.";

#[test]
fn a_healthy_cluster_needs_no_action() {
    let answers = assess(json!({}));
    assert_eq!(answers.headline, "No current failure");
    assert_eq!(answers.clients, [NO_RELOAD]);
    assert_eq!(answers.actions, ["Nothing."]);
}

#[test]
fn a_domain_is_named_only_if_all_its_servers_are_unreachable() {
    for (domains, headline) in [
        ([Some("two"), Some("two")], "Domain two is"),
        ([Some("two"), Some("three")], "Domains three and two are"),
        ([Some("two"), Some("one")], "Domain two and 1 other server are"),
        ([None, Some("one")], "Servers s2 and s3 are"),
    ] {
        let unlinked = [silent(2, domains[0]), silent(3, domains[1])];
        let answers = assess(json!({ "failure_domain": "one", "unlinked": unlinked }));
        assert_eq!(answers.headline, format!("{headline} unreachable (2 servers)"));
        assert!(
            answers.clients[1].starts_with("Unknown: clients that are still on s2 and s3"),
            "{answers:?}"
        );
    }
}

#[test]
fn messages_for_an_absent_server_are_no_loss_to_clients() {
    for (live_loss_age_ms, is_loss) in [(None, false), (Some(5), true)] {
        let answers = assess(json!({
            "unlinked": [silent(2, None)], "losses": [390, 0], "metrics": { "lost": 400 },
            "impact": { "replay_clients": 4, "lost_to_unlinked": 390, "live_loss_age_ms": live_loss_age_ms },
        }));
        assert_eq!(answers.queued_for_absent, 390);
        for sentences in [answers.failures, answers.clients] {
            assert_eq!(sentences.concat().contains("lost"), is_loss, "{sentences:?}");
        }
    }
}

#[test]
fn reloads_and_the_limits_of_the_report_are_named() {
    let reload =
        |age_ms: u64| json!({ "delivery": { "replays": { "lost": 1 }, "ages_ms": [null, null, age_ms] } });
    for (changes, expected, has_no_reload) in [
        (reload(7_000), "Clients on a were told to reload, most recently 7 s ago.", false),
        (reload(600_000), NO_RELOAD, true),
        (json!({ "impact": {} }), "Replay is off on a", false),
        (json!({ "phase": "draining" }), "Unknown: this server has closed its links.", false),
        (json!({ "impact": { "replay_clients": 4, "waiting_clients": 2 } }), "pending for 2 clients", true),
        (json!({ "clients": 5, "unlinked": [silent(2, None)] }), "1 client without replay", true),
    ] {
        let text = assess(changes).clients.concat();
        assert!(text.contains(expected) && text.contains(NO_RELOAD) == has_no_reload, "{text}");
    }
}

#[test]
fn only_an_early_crash_suggests_a_rollback() {
    for (age_ms, uptime_ms, headline, is_early) in [
        (1_000, 2_000, "1 server crashed", true),
        (1_000, 3_600_000, "1 server crashed", false),
        (200_000, 2_000, "1 server missing", true),
    ] {
        let incarnation = (NOW_MS - age_ms - uptime_ms) * 1000;
        let crash = json!({ "id": "b", "incarnation": incarnation, "end": "failed", "age_ms": age_ms });
        let answers = assess(json!({ "departures": [crash] }));
        assert_eq!(answers.headline, headline);
        assert!(
            answers.failures[0].starts_with("b ") && answers.failures[0].contains("crash"),
            "{answers:?}"
        );
        assert_eq!(answers.actions.concat().contains("roll back"), is_early, "{answers:?}");
    }
}

#[test]
fn a_key_conflict_is_a_problem_for_ten_minutes() {
    for (conflicts, age_ms, is_problem) in
        [(1, Some(599_000), true), (1, Some(600_000), false), (0, None, false)]
    {
        let metrics = json!({ "keys": 3, "key_conflicts": conflicts, "uptime_ms": 3_600_000 });
        let answers = assess(json!({ "metrics": metrics, "key_conflict_age_ms": age_ms }));
        assert_eq!(answers.headline == "Key state lost on 1 server", is_problem, "{answers:?}");
        assert_eq!(answers.clients.concat().contains("unsaved changes"), is_problem, "{answers:?}");
    }
}

#[test]
fn a_fence_explains_the_other_causes_of_its_event() {
    for (fence_age_ms, expected) in [(2_000, "because fenced (a)"), (90_000, "because second_end (b)")] {
        let causes = [cause("second_end", "b", 1_000), cause("fenced", "a", fence_age_ms)];
        let text = assess(json!({ "incomplete_causes": causes })).clients.concat();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn only_a_link_that_stays_down_on_both_sides_suggests_a_firewall() {
    let down = ("down", 9_000);
    for (second, is_suggested) in [(("silent", 9_000), false), (("down", 100), false), (down, true)] {
        let response = |own: u8, other: u8, (absence, age_ms): (&str, u64)| {
            let summary = json!({
                "address": format!("10.0.0.{own}:1"), "version": "1.0.0", "phase": "running", "clients": 0, "rooms": 0,
                "linked": [{
                    "id": format!("s{own}"), "address": format!("10.0.0.{own}:1"), "version": "1.0.0", "can_answer": true, "is_leaving": false,
                    "age_ms": 0, "silence_ms": 0, "clients": 0, "rooms": 0,
                }],
                "metrics": { "uptime_ms": 600_000 },
                "unlinked": [{ "id": format!("s{other}"), "address": format!("10.0.0.{other}:1"), "absence": absence, "age_ms": age_ms }],
            });
            (
                format!("s{own}"),
                Response { summary: serde_json::from_value(summary).unwrap(), relayed_by: None },
            )
        };
        let by_server = [response(1, 2, down), response(2, 1, second)].into();
        let responses =
            Responses { requester: "s1".into(), by_server, gossiped: [].into(), domains: [].into() };
        let actions = assemble("chat", &responses, NOW_MS).assessment.unwrap().actions;
        assert_eq!(actions.concat().contains("Allow UDP"), is_suggested, "{actions:?}");
    }
}

fn silent(host: u8, domain: Option<&str>) -> Value {
    json!({ "id": format!("s{host}"), "address": format!("10.0.0.{host}:1"), "absence": "down", "age_ms": 20_000, "failure_domain": domain })
}

/// The answers of server `a`, whose response differs from a healthy one by `changes`.
fn assess(changes: Value) -> Assessment {
    let mut summary = json!({
        "address": "10.0.0.1:1", "version": "0.7.0", "phase": "running", "clients": 4, "rooms": 1, "metrics": {}, "unlinked": [],
        "impact": { "replay_clients": 4 },
        "linked": [{
            "id": "a", "address": "10.0.0.1:1", "version": "0.7.0", "can_answer": true, "is_leaving": false, "age_ms": 0, "silence_ms": 0,
            "clients": 4, "rooms": 1,
        }],
    });
    summary.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let response = Response { summary: serde_json::from_value(summary).unwrap(), relayed_by: None };
    let by_server = [("a".to_owned(), response)].into();
    let responses = Responses { requester: "a".into(), by_server, gossiped: [].into(), domains: [].into() };
    assemble("chat", &responses, NOW_MS).assessment.unwrap()
}
