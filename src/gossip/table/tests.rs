//! Tests of individual rules, then random histories that are checked against a model.

use std::collections::HashMap;

use arbtest::arbitrary::{Result, Unstructured};

use super::MemberState::{Dead, Leaving, Live, Suspect, Unreachable};
use super::*;
use crate::tests::cases;

const LINGER: u64 = 60_000;

pub(super) fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(super) fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

pub(super) fn servers() -> MemberTable {
    MemberTable::new(
        LocalNode::new(id("me"), Incarnation(5), false, std::time::Duration::ZERO),
        crate::gossip::member::MembershipConfig::default().timeouts(),
        0,
        0,
    )
}

pub(super) fn instance(name: &str, incarnation: u64, port: u16) -> Instance {
    gossiped(name, incarnation, port, true).instance()
}

pub(super) fn gossiped(name: &str, incarnation: u64, port: u16, alive: bool) -> GossipEntry {
    let record = MemberRecord { id: name.into(), incarnation, addr: at(port) };
    GossipEntry { alive, ..GossipEntry::from_record(record).unwrap() }
}

/// The events that an input causes.
fn events(servers: &mut MemberTable, input: Input, ms: u64) -> Vec<Event> {
    let now = Now { ms, addr: at(0), is_linked: &|_| false, peers: &Vec::new, can_dial: &|_| true };
    let event = |output| if let Output::Event(event) = output { Some(event) } else { None };
    servers.handle(input, &now).into_iter().filter_map(event).collect()
}

fn gossip(view: Vec<GossipEntry>) -> Input {
    Input::Gossip { view, is_waking: false }
}

fn link_down(instance: Instance, end: Option<EndSignal>) -> Input {
    let error =
        if end == Some(EndSignal::Goodbye) { LinkError::Left } else { LinkError::Lost(String::new()) };
    Input::LinkDown { instance, error, was_useful: true, is_port_closed: end == Some(EndSignal::ClosedPort) }
}

/// The events that an input causes, as text.
fn take(servers: &mut MemberTable, input: Input, now_ms: u64) -> Vec<String> {
    let describe = |event| match event {
        Event::MemberJoined { id, incarnation, addr } => {
            format!("{id}@{incarnation} joined at {}", addr.port())
        }
        Event::MemberRestarted { id, incarnation, addr } => {
            format!("{id}@{incarnation} restarted at {}", addr.port())
        }
        Event::MemberState { id, incarnation, state } => format!("{id}@{incarnation} {}", state.name()),
        Event::MemberLeft { id, incarnation } => format!("{id}@{incarnation} left"),
        other => panic!("{other:?}"),
    };
    events(servers, input, now_ms).into_iter().map(describe).collect()
}

pub(super) fn apply_gossip(servers: &mut MemberTable, view: &[GossipEntry], now_ms: u64) -> Vec<String> {
    take(servers, gossip(view.to_vec()), now_ms)
}

pub(super) fn up(
    servers: &mut MemberTable,
    name: &str,
    incarnation: u64,
    port: u16,
    now_ms: u64,
) -> Vec<String> {
    take(servers, Input::LinkUp(instance(name, incarnation, port)), now_ms)
}

pub(super) fn down(servers: &mut MemberTable, name: &str, incarnation: u64, now_ms: u64) -> Vec<String> {
    take(servers, link_down(instance(name, incarnation, 1), None), now_ms)
}

fn end(servers: &mut MemberTable, end: EndSignal, now_ms: u64) -> Vec<String> {
    take(servers, link_down(instance("a", 1, 1), Some(end)), now_ms)
}

fn tick(servers: &mut MemberTable, now_ms: u64) -> Vec<String> {
    take(servers, Input::Tick, now_ms)
}

const NOTHING: [&str; 0] = [];

fn state(servers: &MemberTable, name: &str) -> Option<MemberState> {
    servers.get(&id(name)).map(|member| member.state)
}

fn dialled(servers: &MemberTable) -> Vec<String> {
    let newest = |id: &NodeId| servers.newest(id).unwrap();
    servers.to_dial(0, 0).iter().map(|(id, _)| format!("{id}@{}", newest(id))).collect()
}

#[test]
fn a_silent_link_makes_a_member_suspect_until_data_arrives() {
    let mut servers = servers();
    let silent = |servers: &mut MemberTable, incarnation, silent| {
        take(servers, Input::Silent(instance("a", incarnation, 1), silent), 10);
        tick(servers, 10).len()
    };
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    up(&mut servers, "a", 1, 1, 0);
    assert_eq!(silent(&mut servers, 2, true), 0, "another incarnation");
    assert_eq!((silent(&mut servers, 1, true), state(&servers, "a")), (1, Some(Suspect)));
    assert_eq!(silent(&mut servers, 1, true), 0, "known");
    // The detector changes nothing, because the link may work again.
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 20);
    assert_eq!(state(&servers, "a"), Some(Suspect));
    assert_eq!((silent(&mut servers, 1, false), state(&servers, "a")), (1, Some(Live)));
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 30);
    silent(&mut servers, 1, true);
    down(&mut servers, "a", 1, 40);
    assert_eq!((silent(&mut servers, 1, false), state(&servers, "a")), (0, Some(Suspect)), "it has no link");
    up(&mut servers, "a", 1, 1, 50);
    assert_eq!(state(&servers, "a"), Some(Live), "a new link is not quiet");
}

#[test]
fn an_unconfirmed_gossip_entry_is_dialled_and_a_link_makes_it_a_member() {
    let mut servers = servers();
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 0), NOTHING);
    assert_eq!((servers.iter().count(), dialled(&servers)), (0, vec!["a@1".to_owned()]));
    assert_eq!(up(&mut servers, "a", 1, 1, 10), ["a@1 joined at 1"]);
    let member = servers.get(&id("a")).unwrap();
    assert_eq!((member.state, member.linked, member.since_ms), (Live, true, 10));
    assert!(dialled(&servers).is_empty());
    // The detector has too few samples, which does not mean that the server is gone.
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 20), NOTHING);
    assert_eq!(apply_gossip(&mut servers, &[], 30), NOTHING);
    // An unconfirmed incarnation leaves nothing behind.
    apply_gossip(&mut servers, &[gossiped("b", 1, 2, false)], 40);
    apply_gossip(&mut servers, &[], 50);
    assert!(dialled(&servers).is_empty());
}

#[test]
fn a_server_is_declared_dead_when_both_link_and_failure_detector_fail() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    assert_eq!(state(&servers, "a"), Some(Live));
    up(&mut servers, "a", 1, 1, 1);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 2), NOTHING, "its link works");
    assert_eq!(apply_gossip(&mut servers, &[], 3), NOTHING);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 3);
    assert_eq!(state(&servers, "a"), Some(Live));
    down(&mut servers, "a", 1, 4);
    assert_eq!(state(&servers, "a"), Some(Suspect));
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 5);
    assert_eq!((state(&servers, "a"), dialled(&servers)), (Some(Dead), vec!["a@1".to_owned()]));
    // The link counts while the detector collects new samples.
    up(&mut servers, "a", 1, 1, 6);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 7);
    assert_eq!(state(&servers, "a"), Some(Live));
}

#[test]
fn an_unlinked_server_whose_heartbeat_stalls_is_declared_dead() {
    let mut servers = servers();
    let gossip_heartbeat = |servers: &mut MemberTable, heartbeat, now_ms| {
        apply_gossip(servers, &[GossipEntry { heartbeat, ..gossiped("a", 1, 1, true) }], now_ms);
        state(servers, "a").unwrap()
    };
    up(&mut servers, "a", 1, 1, 0);
    assert_eq!(
        [gossip_heartbeat(&mut servers, 1, 0), gossip_heartbeat(&mut servers, 1, 20_000)],
        [Live, Live],
        "its link works"
    );
    gossip_heartbeat(&mut servers, 2, 21_000);
    down(&mut servers, "a", 1, 23_000);
    assert_eq!(
        [gossip_heartbeat(&mut servers, 2, 24_999), gossip_heartbeat(&mut servers, 2, 25_000)],
        [Suspect, Dead]
    );
    assert_eq!(gossip_heartbeat(&mut servers, 3, 26_000), Unreachable);
    up(&mut servers, "a", 1, 1, 40_000);
    down(&mut servers, "a", 1, 40_001);
    assert_eq!(gossip_heartbeat(&mut servers, 3, 40_002), Suspect, "gossip has had no time yet");
}

#[test]
fn a_server_that_dies_right_after_its_start_is_gone_as_soon_as_any_other() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    let first = [GossipEntry { heartbeat: 5, ..gossiped("a", 1, 1, false) }];
    apply_gossip(&mut servers, &first, 100);
    down(&mut servers, "a", 1, 3_000);
    apply_gossip(&mut servers, &first, 4_099);
    assert_eq!(state(&servers, "a"), Some(Suspect));
    apply_gossip(&mut servers, &first, 4_100);
    assert_eq!(state(&servers, "a"), Some(Dead));
}

#[test]
fn a_server_without_a_first_link_is_dead_only_when_its_heartbeat_stalls() {
    let mut servers = servers();
    let gossip_at = |servers: &mut MemberTable, heartbeat, alive, now_ms| {
        apply_gossip(servers, &[GossipEntry { heartbeat, ..gossiped("a", 1, 1, alive) }], now_ms)
    };
    assert_eq!(gossip_at(&mut servers, 5, true, 1_000), ["a@1 joined at 1"]);
    assert_eq!(gossip_at(&mut servers, 5, false, 2_000), ["a@1 suspect"]);
    assert_eq!(dialled(&servers), ["a@1"]);
    assert_eq!(gossip_at(&mut servers, 5, false, 4_999), NOTHING);
    assert_eq!(gossip_at(&mut servers, 5, false, 5_000), ["a@1 dead"]);
}

#[test]
fn the_dead_are_forgotten_and_may_come_back() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    down(&mut servers, "a", 1, 100);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], 100);
    assert_eq!(tick(&mut servers, 100 + LINGER - 1), NOTHING);
    assert_eq!(tick(&mut servers, 100 + LINGER), ["a@1 left"]);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, false)], LINGER + 200), NOTHING);
    assert!(dialled(&servers).is_empty(), "a removed member that only gossip lists is not dialled");
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], LINGER + 300), ["a@1 joined at 1"]);
    assert_eq!(dialled(&servers), ["a@1"]);
}

#[test]
fn a_member_that_only_ever_had_a_link_does_not_stay_suspect() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    down(&mut servers, "a", 1, 1_000);
    assert_eq!(tick(&mut servers, 10_999), NOTHING);
    assert_eq!(state(&servers, "a"), Some(Suspect));
    tick(&mut servers, 11_000);
    assert_eq!(state(&servers, "a"), Some(Dead));
    tick(&mut servers, 11_000 + LINGER);
    assert_eq!(state(&servers, "a"), None);
}

#[test]
fn a_member_that_only_gossip_reaches_is_unreachable() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    tick(&mut servers, 2_999);
    assert_eq!(state(&servers, "a"), Some(Live), "it is being dialled");
    tick(&mut servers, 3_000);
    assert_eq!(state(&servers, "a"), Some(Unreachable));
    assert_eq!(dialled(&servers), ["a@1"]);
    up(&mut servers, "a", 1, 1, 4_000);
    assert_eq!(state(&servers, "a"), Some(Live));
    down(&mut servers, "a", 1, 5_000);
    assert_eq!(state(&servers, "a"), Some(Suspect));
    tick(&mut servers, 8_000);
    assert_eq!(state(&servers, "a"), Some(Unreachable));
}

#[test]
fn a_leaving_member_stays_leaving_until_it_is_dead() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    let leaving = |alive| [GossipEntry { leaving: true, ..gossiped("a", 1, 1, alive) }];
    apply_gossip(&mut servers, &leaving(true), 1);
    assert_eq!(state(&servers, "a"), Some(Leaving));
    assert_eq!(down(&mut servers, "a", 1, 2), NOTHING);
    let changes = apply_gossip(&mut servers, &leaving(false), 3);
    assert_eq!(changes, ["a@1 dead", "a@1 left"], "a server that left gracefully is removed at once");
    assert!(dialled(&servers).is_empty());
}

#[test]
fn a_goodbye_counts_at_once_whatever_gossip_says() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 1);
    assert_eq!(end(&mut servers, EndSignal::Goodbye, 2), ["a@1 leaving", "a@1 dead", "a@1 left"]);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 3), NOTHING, "the detector is late");
    assert!(dialled(&servers).is_empty());
    assert_eq!(up(&mut servers, "a", 2, 1, 4), ["a@2 joined at 1"]);
}

#[test]
fn a_goodbye_is_published_for_a_while_and_a_crash_is_not() {
    for (how, expected) in [(EndSignal::Goodbye, [1, 0]), (EndSignal::ClosedPort, [0, 0])] {
        let mut servers = servers();
        up(&mut servers, "a", 1, 1, 0);
        end(&mut servers, how, 0);
        assert_eq!([29_999, 30_000].map(|now_ms| servers.goodbyes(now_ms).len()), expected);
    }
}

#[test]
fn a_server_that_has_said_goodbye_to_others_does_not_become_a_member() {
    let mut servers = servers();
    take(&mut servers, Input::Members { by: id("b"), members: vec![(instance("a", 1, 1), 100)] }, 0);
    assert_eq!(servers.named().count(), 1);
    let left = GossipEntry { has_left: true, ..gossiped("a", 1, 1, true) };
    assert_eq!(apply_gossip(&mut servers, &[left], 1), NOTHING);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 2), NOTHING);
    assert_eq!(servers.named().count(), 0, "no messages are queued for it");
    assert!(servers.goodbyes(2).is_empty());
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 2, 1, true)], 3), ["a@2 joined at 1"]);
}

#[test]
fn an_unreachable_member_is_not_removed_by_a_goodbye_to_others() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    let left = GossipEntry { has_left: true, ..gossiped("a", 1, 1, false) };
    assert_eq!(apply_gossip(&mut servers, &[left], 5_000), ["a@1 dead"]);
}

#[test]
fn a_server_that_is_killed_while_it_leaves_is_dead() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    let leaves = GossipEntry { leaving: true, ..gossiped("a", 1, 1, true) };
    assert_eq!(apply_gossip(&mut servers, &[leaves], 1), ["a@1 leaving"]);
    assert_eq!(end(&mut servers, EndSignal::ClosedPort, 2), ["a@1 dead"]);
}

#[test]
fn a_server_whose_process_has_ended_is_dead_until_its_link_is_back() {
    let mut servers = servers();
    up(&mut servers, "a", 1, 1, 0);
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 1);
    assert_eq!(end(&mut servers, EndSignal::ClosedPort, 2), ["a@1 dead"]);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 3), NOTHING, "the detector is late");
    assert_eq!(dialled(&servers), ["a@1"]);
    assert_eq!(up(&mut servers, "a", 1, 1, 4), ["a@1 live"]);
}

#[test]
fn the_newest_incarnation_replaces_the_older_ones() {
    let mut servers = servers();
    up(&mut servers, "a", 2, 1, 0);
    assert_eq!(up(&mut servers, "a", 1, 9, 1), NOTHING);
    assert_eq!(
        apply_gossip(&mut servers, &[gossiped("a", 1, 9, true), gossiped("a", 2, 1, true)], 1),
        NOTHING
    );
    assert_eq!(servers.newest(&id("a")), Some(Incarnation(2)));
    assert_eq!(up(&mut servers, "a", 3, 4, 2), ["a@3 restarted at 4"]);
    assert_eq!(down(&mut servers, "a", 2, 3), NOTHING, "the old link ends later");
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 2, 1, true)], 4), NOTHING, "gossip is behind");

    // The new incarnation is unconfirmed: the old one is dead at once, and the new one is not listed yet.
    let with = |clients, gossiped| GossipEntry { facts: Facts { clients, rooms: 1 }, ..gossiped };
    apply_gossip(&mut servers, &[with(7, gossiped("a", 3, 4, true))], 4);
    let changes =
        apply_gossip(&mut servers, &[with(1, gossiped("a", 4, 5, false)), gossiped("a", 3, 4, true)], 5);
    assert_eq!(changes, ["a@3 dead"]);
    assert_eq!(servers.get(&id("a")).unwrap().facts.clients, 7, "it keeps its own counts");
    assert_eq!(dialled(&servers), ["a@4"]);
    assert_eq!(down(&mut servers, "a", 3, 6), NOTHING);
    assert_eq!(up(&mut servers, "a", 4, 5, 7), ["a@4 restarted at 5"]);
}

#[test]
fn addresses_move_with_gossip_unless_a_link_knows_better() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true)], 0);
    apply_gossip(&mut servers, &[gossiped("a", 1, 2, true)], 1);
    assert_eq!(servers.get(&id("a")).unwrap().addr, at(2));
    up(&mut servers, "a", 1, 3, 2);
    assert_eq!(apply_gossip(&mut servers, &[gossiped("a", 1, 2, true)], 3), NOTHING);
    // An incarnation with two addresses keeps the one in use, in whatever order they come.
    down(&mut servers, "a", 1, 4);
    assert_eq!(
        apply_gossip(
            &mut servers,
            &[gossiped("a", 1, 2, true), gossiped("a", 1, 3, true), gossiped("a", 1, 1, true)],
            5
        ),
        NOTHING
    );
    up(&mut servers, "a", 1, 3, 6);
    apply_gossip(&mut servers, &[GossipEntry { has_moved: true, ..gossiped("a", 1, 7, true) }], 7);
    assert_eq!(servers.get(&id("a")).unwrap().addr, at(7), "it says that it has moved");
}

#[test]
fn a_reused_address_is_not_dialled_for_its_previous_server() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("a", 1, 1, true), gossiped("c", 1, 3, true)], 0);
    up(&mut servers, "a", 1, 1, 0);
    down(&mut servers, "a", 1, 1);
    assert_eq!(dialled(&servers), ["a@1", "c@1"]);
    up(&mut servers, "b", 1, 1, 2);
    assert_eq!(dialled(&servers), ["c@1"]);
}

#[test]
fn a_newer_process_with_the_local_id_is_reported_as_a_conflict() {
    let mut servers = servers();
    apply_gossip(&mut servers, &[gossiped("me", 4, 1, true), gossiped("me", 5, 1, true)], 0);
    assert_eq!(servers.conflict.as_ref(), None);
    apply_gossip(&mut servers, &[gossiped("me", 9, 1, false)], 0);
    assert_eq!(servers.conflict.as_ref(), None, "it has ended, or does not live yet");
    servers.record_local_incarnation(Incarnation(7), None);
    apply_gossip(&mut servers, &[gossiped("me", 7, 1, true)], 0);
    assert_eq!(up(&mut servers, "me", 6, 2, 0), NOTHING);
    let conflict = servers.conflict.as_ref().unwrap();
    assert_eq!(*conflict, Conflict { incarnation: Incarnation(7), addr: Some(at(1)) });
    let reason = conflict.reason(&id("me"), Incarnation(5));
    assert!(
        reason.contains("the server id me ") && reason.contains("incarnation 7 at 10.0.0.1:1, this one is 5"),
        "{reason}"
    );
    assert_eq!((servers.iter().count(), dialled(&servers).len()), (0, 0));
}

#[test]
fn an_unconfirmed_incarnation_counts_as_the_newest() {
    let mut servers = servers();
    up(&mut servers, "a", 3, 1, 0);
    assert_eq!(servers.newest(&id("a")), Some(Incarnation(3)));
    apply_gossip(&mut servers, &[gossiped("a", 8, 2, false)], 1);
    assert_eq!((servers.newest(&id("a")), state(&servers, "a")), (Some(Incarnation(8)), Some(Dead)));
    assert_eq!((servers.newest(&id("me")), servers.newest(&id("b"))), (Some(Incarnation(5)), None));
}

/// Everything that happened since an id was last unknown. The rules are applied to the whole history each time.
#[derive(Default)]
struct Model {
    history: Vec<(u64, Input)>,
    /// How much of the history was before the member was removed.
    forgotten_at: usize,
}

impl Model {
    fn newest(&self, id: &NodeId) -> Option<Incarnation> {
        let incarnation_in = |step: &Input| match step {
            Input::Gossip { view, .. } => {
                view.iter().filter(|gossiped| gossiped.id == *id).map(|gossiped| gossiped.incarnation).max()
            }
            Input::LinkUp(instance) if instance.id == *id => Some(instance.incarnation),
            _ => None,
        };
        self.history.iter().filter_map(|(_, step)| incarnation_in(step)).max()
    }

    /// (linked, state by the evidence, known to gossip)
    fn read(&self, id: &NodeId, now_ms: u64) -> Option<(bool, MemberState, bool)> {
        let newest = self.newest(id)?;
        let (mut ever_up, mut lost_ms, mut ever_alive, mut alive) = (false, None, false, false);
        let (mut known, mut leaving) = (false, false);
        for (index, (when, step)) in self.history.iter().enumerate() {
            if index == self.forgotten_at {
                (ever_up, lost_ms) = (false, None);
            }
            match step {
                Input::Gossip { view, .. } => {
                    let lines: Vec<_> = view
                        .iter()
                        .filter(|gossiped| gossiped.id == *id && gossiped.incarnation == newest)
                        .collect();
                    known = !lines.is_empty();
                    let is_linked = ever_up && lost_ms.is_none();
                    alive = lines.iter().any(|gossiped| gossiped.alive) || (is_linked && known && alive);
                    ever_alive |= alive;
                    leaving = if known { lines.iter().any(|gossiped| gossiped.leaving) } else { leaving };
                }
                Input::LinkUp(instance) if instance.id == *id && instance.incarnation == newest => {
                    (ever_up, lost_ms) = (true, None);
                    ever_alive = alive;
                }
                Input::LinkDown { instance, .. }
                    if instance.id == *id && instance.incarnation == newest && ever_up =>
                {
                    lost_ms = lost_ms.or(Some(*when));
                }
                _ => {}
            }
        }
        let linked = ever_up && lost_ms.is_none();
        let detector_gone = ever_alive && !alive;
        let long_lost = lost_ms.is_some_and(|when| now_ms - when >= 10_000) && !ever_alive;
        let alive_by = usize::from(linked) + usize::from(alive);
        let gone_by = usize::from(lost_ms.is_some()) + usize::from(detector_gone);
        let state = match (alive_by, gone_by) {
            _ if long_lost => Dead,
            _ if linked => Live,
            (0, 1) if lost_ms.is_some() => Suspect,
            (0, _) => Dead,
            (_, 0) => Live,
            _ => Suspect,
        };
        Some((linked, if leaving && state != Dead { Leaving } else { state }, known))
    }
}

/// Applies changes to a list, and fails on a change that is out of order, repeated or about an unknown member.
fn apply(list: &mut HashMap<NodeId, (Incarnation, Option<MemberState>)>, changes: Vec<Event>) {
    for change in changes {
        match change {
            Event::MemberJoined { id, incarnation, .. } => {
                assert_eq!(list.insert(id, (incarnation, None)), None);
            }
            Event::MemberRestarted { id, incarnation, .. } => {
                assert!(list.insert(id, (incarnation, None)).unwrap().0 < incarnation);
            }
            Event::MemberState { id, incarnation, state } => {
                let before = list.insert(id, (incarnation, Some(state))).unwrap();
                assert!(before.0 == incarnation && before.1 != Some(state));
            }
            Event::MemberLeft { id, incarnation } => {
                assert_eq!(list.remove(&id), Some((incarnation, Some(Dead))));
            }
            other => panic!("{other:?}"),
        }
    }
}

fn random_step(random: &mut Unstructured<'_>) -> Result<Input> {
    let gossiped = |random: &mut Unstructured<'_>| {
        let name = random.choose(&["a", "a", "a", "a", "b", "b", "b", "c", "c", "me"])?;
        let gossiped =
            gossiped(name, random.int_in_range(1..=3)?, random.int_in_range(1..=4)?, random.arbitrary()?);
        Ok(GossipEntry { leaving: random.ratio(1, 10)?, ..gossiped })
    };
    Ok(match random.int_in_range(0..=9)? {
        0..3 => {
            let mut view =
                (0..random.int_in_range(0..=5)?).map(|_| gossiped(random)).collect::<Result<Vec<_>>>()?;
            // One entry for each incarnation, because the model does not choose between several.
            view.sort_by(|x, y| (&x.id, x.incarnation).cmp(&(&y.id, y.incarnation)));
            view.dedup_by(|x, y| x.id == y.id && x.incarnation == y.incarnation);
            gossip(view)
        }
        3..6 => Input::LinkUp(gossiped(random)?.instance()),
        6..8 => link_down(gossiped(random)?.instance(), None),
        _ => Input::Tick,
    })
}

#[test]
fn every_history_follows_the_rules() {
    cases(400, |random| {
        // The model does not know servers that are only in gossip.
        let config = MemberTimeouts {
            unreachable_ms: u64::MAX,
            ..crate::gossip::member::MembershipConfig::default().timeouts()
        };
        let mut servers = MemberTable { config, ..servers() };
        let mut list = HashMap::new();
        let mut models: HashMap<NodeId, Model> =
            ["a", "b", "c"].into_iter().map(|name| (id(name), Model::default())).collect();
        let mut now_ms = 0;
        for _ in 0..random.int_in_range(1..=59)? {
            now_ms += match random.int_in_range(0..=8)? {
                0..6 => random.int_in_range(0..=1_999)?,
                6..8 => random.int_in_range(8_000..=11_999)?,
                _ => random.int_in_range(55_000..=64_999)?,
            };
            // Settle first, as the caller does at intervals, because the model has no timers.
            for (which, step) in [Input::Tick, random_step(random)?].into_iter().enumerate() {
                let changes = events(&mut servers, step.clone(), now_ms);
                for model in models.values_mut() {
                    model.history.push((now_ms, step.clone()));
                }
                for change in &changes {
                    if let Event::MemberLeft { id, incarnation } = change {
                        let model = models.get_mut(id).unwrap();
                        if model.newest(id) == Some(*incarnation) {
                            model.forgotten_at = model.history.len();
                        }
                    }
                }
                apply(&mut list, changes);
                for (id, model) in &mut models {
                    check(&servers, &list, id, model, now_ms, which);
                }
                assert_eq!(servers.iter().count(), list.len());
            }
        }
        Ok(())
    });
}

fn check(
    servers: &MemberTable,
    list: &HashMap<NodeId, (Incarnation, Option<MemberState>)>,
    id: &NodeId,
    model: &mut Model,
    now_ms: u64,
    which: usize,
) {
    let listed = servers.get(id);
    let dialled = servers.to_dial(now_ms, 0).into_iter().find(|(candidate, _)| *candidate == id);
    // No event reports the state of a new member.
    let state = |member: &Member| list.get(id).and_then(|(_, state)| *state).unwrap_or(member.state);
    let reported = listed.map(|member| (member.incarnation, state(member)));
    assert_eq!(listed.map(|member| (member.incarnation, member.state)), reported, "{id} after part {which}");
    assert_eq!(listed.map(|member| member.incarnation), list.get(id).map(|(instance, _)| *instance));
    let Some((linked, state, known)) = model.read(id, now_ms) else {
        assert!(listed.is_none() && dialled.is_none());
        return;
    };
    let newest = model.newest(id).unwrap();
    assert!(dialled.is_none() || (known && !linked));
    match listed {
        Some(member) if member.incarnation == newest => {
            assert_eq!((member.linked, member.state), (linked, state));
        }
        // A newer incarnation is unconfirmed, or it would be listed.
        Some(member) => {
            assert!(member.incarnation < newest && member.state == Dead && !linked && state == Dead);
        }
        None => assert!(!linked && matches!(state, Dead)),
    }
    if listed.is_none() && !known && !linked {
        *model = Model::default();
        return;
    }
    assert_eq!(servers.newest(id), Some(newest));
}
