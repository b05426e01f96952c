//! Tests the image's content, for handwritten histories and for a simulated cluster.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::state::SpanState;
use super::*;
use crate::checker::violations;
use crate::cluster::{Cluster, Postmortem, Setup};
use crate::history::What;
use crate::network::Rule;

const BLANK: Play<'static> =
    Play { title: "test", servers: 3, is_polled: false, history: &[], violations: &[] };
/// A play of this length has one pixel for each 10 ms, and the time `ms` is at x = 80 + `ms` / 10.
const END_MS: u64 = 8600;

fn entry(ms: u64, server: usize, what: What) -> Entry {
    Entry { at: Duration::from_millis(ms), run: (server, 1), what }
}

fn event(ms: u64, server: usize, text: &str) -> Entry {
    entry(ms, server, What::Event(text.into()))
}

/// Servers that start and link at once, the entries, and a last one at [`END_MS`].
fn history(servers: usize, entries: impl IntoIterator<Item = Entry>) -> Vec<Entry> {
    let mut history = Vec::new();
    for server in 0..servers {
        history.push(entry(0, server, What::Started));
        history.extend(
            (0..servers).filter(|peer| *peer != server).map(|peer| entry(0, server, What::Linked((peer, 1)))),
        );
    }
    history.extend(entries);
    history.push(event(END_MS, 0, ""));
    history
}

/// The part of the image from the name of a server to the name of the next one.
fn lane(svg: &str, server: usize) -> &str {
    let mut parts = svg.split(r#"<text class="name""#);
    parts.nth(server + 2).unwrap().split(r#"<text class="muted""#).next().unwrap()
}

/// An attribute of the first element that contains `part`.
#[track_caller]
fn attribute(svg: &str, part: &str, name: &str) -> usize {
    let element = svg.lines().find(|line| line.contains(part)).expect(part);
    element.split(&format!(" {name}=\"")).nth(1).unwrap().split('"').next().unwrap().parse().unwrap()
}

#[track_caller]
fn assert_has(svg: &str, parts: &[&str]) {
    for part in parts {
        assert!(svg.contains(part), "{part:?} is missing in {svg}");
    }
}

#[test]
fn a_lane_shows_the_process_links_joins_and_losses_of_its_server() {
    let history = history(
        3,
        [
            entry(500, 0, What::Joined("lobby".into())),
            entry(1000, 2, What::Killed),
            event(2000, 0, "s2 is suspect"),
            event(3000, 0, r#"LinkDown { peer: s2, reason: "silence" }"#),
            entry(4000, 0, What::Dead(2)),
            entry(5000, 2, What::Started),
            entry(6000, 0, What::Linked((2, 2))),
            entry(6000, 0, What::Gap { peer: 2, numbers: 1..5, outgoing: true }),
        ],
    );
    let svg = render(&Play { history: &history, ..BLANK });
    assert_has(&svg, &["every promise was kept", ">8 s</text>", "prefers-color-scheme: dark"]);
    assert_has(
        lane(&svg, 0),
        &[
            "0.500 s: joined lobby",
            "2.000–3.000 s: s2 suspect",
            "3.000–4.000 s: s2 down (silence)",
            "4.000–6.000 s: s2 dead (silence)",
            r#"<rect class="dead" x="480""#,
            "from 6.000 s: s2 up",
            "6.000 s: s2 joined",
            "6.000 s: lost messages to s2",
        ],
    );
    assert!(!lane(&svg, 1).contains("dead") && !lane(&svg, 1).contains("#loss"));
    assert_has(lane(&svg, 2), &["0.000–1.000 s: running", r##"#killed" x="180""##, "from 5.000 s: running"]);
}

#[test]
fn a_broken_promise_is_marked_at_its_server_and_time() {
    let (began, room) = (Duration::from_secs(1), String::new());
    let emitted = What::Emitted { number: 1, began, room, queued: Vec::new(), dropped: Vec::new() };
    let delivered = |ms, server| entry(ms, server, What::Delivered { from: (0, 1), number: 1 });
    let deliveries = [delivered(1000, 0), delivered(1010, 1), delivered(1010, 2), delivered(4000, 1)];
    let history = history(3, [entry(1000, 0, emitted)].into_iter().chain(deliveries));
    let svg = render(&Play { history: &history, violations: &violations(&history, false), ..BLANK });
    assert_has(&svg, &[">failed<", ">s1 at 4.000 s: twice: (1, 1) got message 1 of (0, 1) again</text>"]);
    assert!(!svg.contains("every promise was kept"));
    let mark = "<title>4.000 s: twice";
    assert_eq!(attribute(&svg, mark, "x"), 480);
    let [top, bottom] = [1, 2].map(|server| attribute(lane(&svg, server), r#"class="running""#, "y"));
    assert!((top..bottom).contains(&attribute(&svg, mark, "y")));
}

#[test]
fn markup_and_control_characters_are_escaped() {
    let name = "<script>&\"\u{1b}";
    let history = history(
        3,
        [
            entry(1000, 0, What::Joined(name.into())),
            entry(2000, 0, What::Did(name.into())),
            event(3000, 0, &format!("LinkDown {{ peer: s1, reason: \"{name}\" }}")),
        ],
    );
    let violations = &[Violation { server: None, at: Duration::ZERO, text: name.into() }];
    let svg = render(&Play { title: name, history: &history, violations, ..BLANK });
    assert!(!svg.contains("<script") && !svg.contains('\u{1b}'));
    // The title and the violation appear twice.
    assert_eq!(svg.matches("&lt;script&gt;&amp;&quot;\u{fffd}").count(), 7);
}

#[test]
fn a_long_play_is_merged_into_a_bounded_size() {
    let draw = |steps: u64| {
        let step = |step| {
            let state = if step % 2 == 0 { "s1 is suspect" } else { "s1 is live" };
            [event(step * 100, 0, state), entry(step * 100, 0, What::Joined("room".into()))]
        };
        let violation = |step| Violation {
            server: Some(1),
            at: Duration::from_millis(step * 100),
            text: "miss ".repeat(60),
        };
        let violations: Vec<_> = (0..steps).map(violation).collect();
        render(&Play { history: &history(3, (0..steps).flat_map(step)), violations: &violations, ..BLANK })
    };
    let (long, longer) = (draw(2_000), draw(20_000));
    assert!(
        longer.len() < long.len() * 11 / 10 && longer.len() < 150_000,
        "{} and {}",
        long.len(),
        longer.len()
    );
    assert_has(
        &longer,
        &["within 23.255 s are merged", "joined room\nand 229 more", "and 19995 more, marked"],
    );
}

#[test]
fn a_failure_shorter_than_a_pixel_stays_visible() {
    let history = history(3, [event(1000, 0, "s1 is unreachable"), event(1001, 0, "s1 is live")]);
    let svg = render(&Play { history: &history, ..BLANK });
    assert_has(lane(&svg, 0), &["1.000–1.001 s: s1 down (unreachable)", r#"<rect class="down" x="180""#]);
}

#[test]
fn the_peers_of_a_large_cluster_share_a_row() {
    let dead = (10..20).map(|peer| entry(1000, 0, What::Dead(peer))).chain([entry(1000, 1, What::Dead(19))]);
    let svg = render(&Play { servers: 20, history: &history(20, dead), ..BLANK });
    assert_has(lane(&svg, 0), &["from 1.000 s: s10–s19 dead\nfrom 0.000 s: s1–s9 up"]);
    assert_eq!([0, 1].map(|server| attribute(lane(&svg, server), r#"class="dead""#, "height")), [7, 3]);
    assert_eq!(svg.matches(">peers<").count(), 20);
}

#[test]
fn links_of_programs_are_derived_from_member_states() {
    let history = [
        entry(0, 0, What::Started),
        entry(1000, 1, What::Started),
        event(1100, 0, "s1 is live"),
        event(2000, 1, "s0 is dead"),
        entry(3000, 1, What::Left),
        event(END_MS, 0, ""),
    ];
    let svg = render(&Play { is_polled: true, history: &history, ..BLANK });
    assert_has(lane(&svg, 0), &["1.100–3.000 s: s1 up", "from 3.000 s: s1 dead (left the cluster)"]);
    assert_has(lane(&svg, 1), &["1.000–2.000 s: s0 up", "2.000–3.000 s: s0 dead"]);
    assert!(!svg.contains("s2 up"));
}

#[test]
fn an_empty_history_has_lanes() {
    assert_has(&render(&BLANK), &[">s2</text>", ">0 s</text>", "</svg>"]);
}

/// Also ties the parser of notes to the methods of [`Cluster`] that write them.
#[test]
fn a_play_that_panics_leaves_its_faults_for_the_timeline() {
    const STEP: Duration = Duration::from_millis(100);
    let postmortem = Postmortem::default();
    let scenario = async |cluster: &mut Cluster| {
        cluster.isolate(0).await;
        cluster.sleep(STEP).await;
        cluster.heal().await;
        cluster.disturb(1, 2, Rule::cut()).await;
        cluster.freeze(1).await;
        cluster.sleep(STEP).await;
        cluster.thaw(1).await;
        cluster.disturb(1, 2, Rule { loss: 0.5, ..Rule::default() }).await;
        cluster.sleep(STEP).await;
        cluster.disturb(1, 2, Rule::default()).await;
        cluster.delay([0], [1], STEP).await;
        cluster.sleep(STEP).await;
        panic!("s2 is wrong");
    };
    let play = || Cluster::simulate_recorded(Setup::default(), &postmortem, scenario);
    assert!(catch_unwind(AssertUnwindSafe(play)).is_err());
    let failure = postmortem.take();
    let violations = &failure.explain("s2 is wrong");
    assert_eq!(violations, &[Violation { server: Some(2), at: failure.at, text: "s2 is wrong".into() }]);

    let model = Model::read(&Play { history: &failure.history, violations, ..BLANK });
    let labels: Vec<&str> = model.network.0.iter().map(|span| span.detail.as_str()).collect();
    assert_eq!(labels, ["split s0 | s1 s2", "cut s1→s2", "loss 0.5", "delay 100ms..100ms"]);
    let states = |track: &model::Track| track.0.iter().map(|span| span.state).collect::<Vec<_>>();
    assert_eq!(states(&model.lanes[1].process), [SpanState::Running, SpanState::Frozen, SpanState::Running]);
    assert_eq!(states(&model.lanes[2].paths[&1]), [SpanState::Cut, SpanState::Degraded]);
    assert!(!model.lanes[1].paths.contains_key(&2), "a rule has one direction");
}
