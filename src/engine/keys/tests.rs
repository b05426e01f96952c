//! The rules that carry the promise of one holder, without a network. This server is `m`.

use super::claims::{ClaimTable, Input, Now, Output, Status, Wish};
use super::doubt::Watch;
use super::electorate::{Electorate, Own, Sighting};
use super::holdings::MAX_KEYS;
use crate::base::hash::HashSet;
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::quic::wire::keys::{Contact, KeyId, KeyMessage, Role, View, ViewEntry};

const WINDOW_MS: u64 = 19_000;
const KEY: KeyId = KeyId([7; 16]);

fn name(server: char) -> NodeId {
    NodeId::new(server.to_string()).unwrap()
}

fn id(server: char) -> InstanceId {
    InstanceId::new(&name(server), Incarnation(1))
}

fn own(server: char) -> Own {
    Own { instance: id(server), name: name(server), role: Role::Serving, is_ready: true }
}

fn sighting(server: char, heard_ms: u64, is_responsive: bool) -> Sighting {
    Sighting { instance: id(server), name: name(server), heard_ms, is_responsive, has_ended: false }
}

fn view(synced: impl IntoIterator<Item = char>) -> View {
    let entry = |server| ViewEntry { instance: id(server), contact: Contact::Synced, silent_ms: 0 };
    View { version: 1, role: Role::Serving, members: synced.into_iter().map(entry).collect() }
}

/// The other servers at a claim, one letter each. Unless they are named otherwise, all have synced with each other.
#[derive(Debug, Default, Clone, Copy)]
struct Case {
    granted: &'static str,
    /// They respond, but have not granted the claim.
    undecided: &'static str,
    silent: &'static str,
    ended: &'static str,
    /// Those of the above that have started during the outage, and have not synced with the silent ones. It may name this server.
    new: &'static str,
    /// Those of the above whose snapshot this server lacks.
    unsynced: &'static str,
    after_ms: u64,
}

impl Case {
    fn suffices(self) -> bool {
        let mut electorate = Electorate::new(own('m'), WINDOW_MS);
        let all = [self.granted, self.undecided, self.silent, self.ended].concat();
        for server in all.chars() {
            electorate.observe(sighting(server, 0, true), 0);
            let is_known = |other: &char| !(self.new.contains(server) && self.silent.contains(*other));
            electorate.read_view(id(server), view(all.chars().filter(is_known)), 0);
            let is_missed = self.new.contains('m') && self.silent.contains(server);
            electorate.set_synced(id(server), !is_missed && !self.unsynced.contains(server));
        }
        electorate.update(0);
        for server in all.chars() {
            let (is_silent, has_ended) = (self.silent.contains(server), self.ended.contains(server));
            let is_responsive = !is_silent && !has_ended;
            let heard_ms = if is_responsive { self.after_ms } else { 0 };
            electorate
                .observe(Sighting { has_ended, ..sighting(server, heard_ms, is_responsive) }, self.after_ms);
        }
        electorate.update(self.after_ms);
        electorate.suffices(&self.granted.chars().map(id).collect())
    }
}

#[test]
fn a_claim_suffices_with_all_responsive_servers_and_more_voters_than_missing_ones() {
    let none = Case::default();
    let cases = [
        (none, true),
        (Case { granted: "ab", ..none }, true),
        (Case { granted: "abc", undecided: "d", ..none }, false),
        (Case { granted: "ab", unsynced: "b", ..none }, false),
        // Partitions. In a tie, the side with the lowest id wins.
        (Case { granted: "x", silent: "a", ..none }, true),
        (Case { silent: "xy", ..none }, false),
        (Case { silent: "x", ..none }, true),
        (Case { silent: "a", ..none }, false),
        (Case { granted: "a", silent: "bc", ..none }, true),
        (Case { granted: "c", silent: "ab", ..none }, false),
        // New servers do not make the small side the large one.
        (Case { granted: "xy", silent: "ab", ..none }, true),
        (Case { granted: "xy", new: "xy", silent: "ab", ..none }, false),
        (Case { granted: "x", new: "m", silent: "a", ..none }, false),
        (Case { granted: "xy", new: "m", silent: "a", ..none }, true),
        // A server that has ended may have granted a claim on the other side.
        (Case { granted: "x", ended: "abc", ..none }, true),
        (Case { granted: "x", silent: "a", ended: "b", ..none }, false),
        (Case { granted: "xy", silent: "a", ended: "b", ..none }, true),
        // After the window, a half goes on, and a minority only after a minute.
        (Case { silent: "a", after_ms: WINDOW_MS - 1, ..none }, false),
        (Case { silent: "a", after_ms: WINDOW_MS, ..none }, true),
        (Case { silent: "ab", after_ms: 59_999, ..none }, false),
        (Case { silent: "ab", after_ms: 60_000, ..none }, true),
    ];
    for (case, expected) in cases {
        assert_eq!(case.suffices(), expected, "{case:?}");
    }
}

#[test]
fn no_claim_suffices_before_the_server_has_met_the_cluster() {
    let electorate = Electorate::new(Own { is_ready: false, ..own('m') }, WINDOW_MS);
    assert!(!electorate.suffices(&HashSet::default()));
}

#[test]
fn of_the_two_sides_of_any_partition_exactly_one_suffices() {
    let servers = ['a', 'b', 'c', 'd', 'e', 'f'];
    for (count, mask) in (2..=6).flat_map(|count| (1..(1 << count) - 1).map(move |mask| (count, mask))) {
        let servers = &servers[..count];
        let side = |is_in| {
            Vec::from_iter((0..count).filter(|it| (mask >> it & 1 == 1) == is_in).map(|it| servers[it]))
        };
        let suffices = |side: Vec<char>| {
            let mut electorate = Electorate::new(own(side[0]), WINDOW_MS);
            for server in servers.iter().copied().filter(|server| *server != side[0]) {
                electorate.observe(sighting(server, 0, side.contains(&server)), 0);
                electorate.read_view(id(server), view(servers.iter().copied()), 0);
                electorate.set_synced(id(server), true);
            }
            electorate.update(0);
            electorate.suffices(&side[1..].iter().copied().map(id).collect())
        };
        assert_ne!(suffices(side(true)), suffices(side(false)), "{:?} and {:?}", side(true), side(false));
    }
}

/// A table that has synced with some servers.
struct Table {
    table: ClaimTable,
    now: Now,
}

impl Table {
    fn new(server: char, others: &str) -> Self {
        let mut table =
            Self { table: ClaimTable::new(own(server), WINDOW_MS), now: Now { ms: 0, unix_us: 1_000 } };
        table.take(Input::Tick(own(server), others.chars().map(|it| sighting(it, 0, true)).collect()));
        for other in others.chars() {
            let view = KeyMessage::View(view(others.chars().chain([server])));
            for message in [KeyMessage::Begin { wants_reply: false }, view, KeyMessage::Synced] {
                table.hear(other, message);
            }
        }
        table
    }

    /// The outputs that concern a key.
    fn take(&mut self, input: Input) -> Vec<Output> {
        use KeyMessage::{Begin, Seen, Synced, View};
        let mut outputs = self.table.handle([input], self.now);
        outputs.retain(|it| {
            !matches!(it, Output::Changed(_) | Output::Send(_, Begin { .. } | Synced | View(_) | Seen(_)))
        });
        outputs
    }

    fn hear(&mut self, from: char, message: KeyMessage) -> Vec<Output> {
        self.take(Input::Message(id(from), message))
    }

    fn want(&mut self, wish: Wish) -> Vec<Output> {
        self.take(Input::Want(KEY, wish))
    }

    fn status(&self) -> Status {
        self.table.find(KEY)
    }
}

fn ask(claim: u64) -> KeyMessage {
    KeyMessage::Ask { key: KEY, claim }
}

fn free(claim: u64) -> KeyMessage {
    KeyMessage::Free { key: KEY, claim }
}

fn holds(since_us: u64) -> KeyMessage {
    KeyMessage::Holds { key: KEY, since_us }
}

const FREED: KeyMessage = KeyMessage::Freed { key: KEY };

fn grants(outputs: &[Output]) -> bool {
    outputs.iter().any(|it| matches!(it, Output::Send(_, KeyMessage::Free { .. })))
}

#[test]
fn a_claim_wins_with_the_last_grant_and_not_with_those_of_an_earlier_claim() {
    let mut table = Table::new('m', "ab");
    assert!(table.want(Wish::Claim).contains(&Output::Send(id('a'), ask(1))));
    assert_eq!(table.hear('a', free(1)), []);
    assert!(table.want(Wish::Nothing).contains(&Output::Send(id('a'), FREED)));
    table.want(Wish::Claim);
    assert_eq!([table.hear('b', free(1)), table.hear('b', free(2))], [[], []]);
    let outputs = table.hear('a', free(2));
    assert!(outputs.contains(&Output::Won(KEY)) && outputs.contains(&Output::Send(id('b'), holds(1_000))));
}

#[test]
fn a_server_grants_one_claim_at_a_time_and_none_for_a_held_key() {
    let mut waiters = 0;
    for (first, second) in [('a', 'b'), ('b', 'a')] {
        let mut table = Table::new('m', "ab");
        assert_eq!(table.hear(first, ask(1)), [Output::Send(id(first), free(1))]);
        let answer = table.hear(second, ask(1));
        assert!(!grants(&answer) && table.status() == Status::Claimed);
        assert_eq!(table.want(Wish::Claim), []);
        assert!(!grants(&table.hear(first, holds(5))) && table.status() == Status::Held(id(first)));
        // The claim with the higher rank waits for its turn, and the other is told to yield.
        assert_eq!(grants(&table.hear(first, FREED)), answer.is_empty());
        waiters += usize::from(answer.is_empty());
    }
    assert_eq!(waiters, 1);
    let mut holder = Table::new('m', "a");
    holder.want(Wish::Hold);
    assert!(!grants(&holder.hear('a', ask(1))) && grants(&holder.want(Wish::Nothing)));
}

#[test]
fn of_two_claims_that_cross_exactly_one_is_granted() {
    let answers = [('a', "b", 'b'), ('b', "a", 'a')].map(|(server, others, other)| {
        let mut table = Table::new(server, others);
        table.want(Wish::Claim);
        grants(&table.hear(other, ask(1)))
    });
    assert_ne!(answers[0], answers[1]);
}

#[test]
fn a_grant_is_withdrawn_when_a_holder_appears() {
    let mut table = Table::new('m', "ab");
    table.hear('a', ask(3));
    assert_eq!(table.hear('b', holds(5)), [Output::Send(id('a'), KeyMessage::Wait { key: KEY, claim: 3 })]);
}

#[test]
fn of_two_holders_the_older_one_yields() {
    for (since_us, expected) in [(999, vec![]), (1_001, vec![Output::Conflict(KEY)])] {
        let mut table = Table::new('m', "a");
        table.want(Wish::Hold);
        assert_eq!(table.hear('a', holds(since_us)), expected);
    }
}

#[test]
fn a_silent_holder_keeps_its_key_for_the_window() {
    let mut table = Table::new('m', "ab");
    table.hear('a', holds(5));
    for (ms, expected) in [(WINDOW_MS - 1, Status::Held(id('a'))), (WINDOW_MS, Status::Free)] {
        table.now.ms = ms;
        table.take(Input::Tick(own('m'), vec![sighting('a', 0, false), sighting('b', ms, true)]));
        assert_eq!(table.status(), expected);
    }
}

#[test]
fn after_a_gap_a_grant_counts_and_a_key_is_free_only_at_the_end_of_a_snapshot() {
    let mut table = Table::new('m', "a");
    table.hear('a', holds(5));
    table.take(Input::Gap(id('a')));
    table.hear('a', KeyMessage::Begin { wants_reply: false });
    assert_eq!(table.status(), Status::Held(id('a')));
    table.hear('a', KeyMessage::Synced);
    assert_eq!(table.status(), Status::Free);

    table.want(Wish::Claim);
    table.take(Input::Gap(id('a')));
    assert_eq!(table.hear('a', free(1)), []);
    table.hear('a', KeyMessage::Begin { wants_reply: false });
    table.hear('a', KeyMessage::Synced);
    assert!(table.take(Input::Tick(own('m'), Vec::new())).contains(&Output::Won(KEY)));
}

#[test]
fn a_returning_holder_is_told_of_a_taken_key_until_the_limit_makes_the_watch_forget_it() {
    for (others, is_remembered) in [(MAX_KEYS - 1, true), (MAX_KEYS, false)] {
        let (mut electorate, mut watch) = (Electorate::new(own('m'), WINDOW_MS), Watch::default());
        let mut tick = |watch: &mut Watch, heard_ms, now_ms| {
            electorate.observe(sighting('a', heard_ms, heard_ms == now_ms), now_ms);
            electorate.update(now_ms);
            watch.follow(&electorate, now_ms);
        };
        tick(&mut watch, 0, 0);
        tick(&mut watch, 0, WINDOW_MS);
        watch.note_holder(KEY, id('b'), 2, WINDOW_MS);
        for number in 0..others as u128 {
            watch.note_holder(KeyId(number.to_le_bytes()), id('b'), 2, WINDOW_MS);
        }
        tick(&mut watch, 0, 100_000);
        tick(&mut watch, 200_000, 200_000);
        assert_eq!(watch.was_taken(KEY, id('a'), 1), is_remembered);
        assert!(!watch.was_taken(KEY, id('a'), 3), "the later holder keeps a key");
        assert_eq!(watch.testify(id('a'), 1, 200_000).watched_ms, if is_remembered { 200_000 } else { 0 });
    }
}
