//! The state machine of backfill rounds: when one begins, which servers it waits for, and how it ends (pure).
//!
//! A round is also a barrier. Its request moves each server's clock past the stamp of the round, and the response is queued behind
//! everything that the server has sent here. So when every live server has responded, this server has received every message up to the
//! *watermark*, which it gives to its clients as their position. A *checkpoint* is a round after which all clients get it.
//!
//! Invariant: every change goes through [`Rounds::handle`], which maps an input to outputs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::InstanceId;
use crate::engine::replay::CHECKPOINT_MS;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Ledger;
use crate::engine::replay::session::needs::{Fetched, Need, Progress, RoundId};
use crate::engine::replay::session::proof::{Barrier, RoundEnd};
use crate::engine::replay::verdict::Loss;
use crate::rooms::RoomMap;

/// The shortest pause between two checkpoints, while servers end.
const CHECKPOINT_PAUSE_MS: u64 = 250;
/// The shortest pause between two rounds. Clients that reconnect meanwhile share the next one. It grows with the number of servers, and of
/// rounds that still wait.
const ROUND_PAUSE_MS: u64 = 25;
/// The pause between two rounds while a server has no link. The others may know how it has ended.
const UNLINKED_PAUSE_MS: u64 = 150;
/// The same once this server has stopped waiting for one that others still reach.
const UNREACHABLE_PAUSE_MS: u64 = 1_000;
/// How long a first join waits for the round that makes it live, plus [`JOIN_PAUSE_PER_SERVER_MS`]. Its messages do not wait.
const JOIN_PAUSE_MS: u64 = 500;
const JOIN_PAUSE_PER_SERVER_MS: u64 = 20;
/// How long clients wait for all servers. After that, they get the messages from the servers that have responded.
const PARTIAL_REPLAY_MS: u64 = 300;
/// How long `rejoin` waits for the verdict. A crash is detected within this time.
pub(crate) const VERDICT_MS: u64 = 3_000;
/// The pause between two reports of a round that waits for a server.
const REPORT_MS: u64 = 1_000;

pub(crate) enum Input {
    /// A room needs a round.
    Request(Need),
    /// All clients need a position now.
    Checkpoint,
    /// The links were checked, and this many servers have one.
    Linked(usize),
    Responded {
        round: RoundId,
        server: InstanceId,
        fetched: Fetched,
    },
    /// A response of this server has arrived, but waits here. That is no reason to give it up.
    Deferred(InstanceId),
    /// Ends and begins rounds. Repeat it until it has no outputs.
    Tick,
}

#[derive(Debug)]
pub(crate) enum Output {
    /// The next tick is due sooner than before.
    Wake,
    /// Give up on a server in the ledger, because it has not responded within the resume window.
    GiveUp(InstanceId),
    /// Query these servers, which are sorted, and report each response. A repair also fetches the newest messages of live rooms.
    Begin { round: RoundId, responders: Arc<[InstanceId]>, is_repair: bool },
    /// Clients get the messages of the servers that have responded.
    Partial { round: RoundId, outstanding: Vec<InstanceId>, losses: RoomMap<Vec<Loss>>, is_overdue: bool },
    /// The membership has changed, and the responses may not cover one server's messages. The rooms need another round.
    Void(RoundId),
    /// `covered` is the watermark, if it also holds for the messages of emitters.
    Complete { round: RoundId, progress: Progress, is_checkpoint: bool, covered: Option<Stamp> },
}

/// The state of this server at the moment of an input.
pub(crate) struct Now<'a> {
    pub(crate) ms: u64,
    pub(crate) stamp: Stamp,
    /// The stamp up to which this server has published all its messages.
    pub(crate) watermark: Stamp,
    pub(crate) ledger: &'a Ledger,
    pub(crate) has_sessions: bool,
    pub(crate) has_unreported_gap: bool,
    pub(crate) resume_window_ms: u64,
    pub(crate) verdict_ms: u64,
}

#[derive(Default)]
pub(crate) struct Rounds {
    open: BTreeMap<RoundId, Round>,
    /// When the next round is requested.
    requested_ms: Option<u64>,
    last: LastRound,
    /// The last [`Input::Deferred`] of each server, within the resume window.
    deferred_ms: HashMap<InstanceId, u64>,
    /// When the last checkpoint began, and its stamp. `None` if the next round has to be one.
    checkpoint: Option<(u64, Stamp)>,
    servers: u64,
    /// The repairs that complete rounds have made.
    repaired: Repairs,
    /// The watermark of the last complete round: this server has every message up to it.
    position: Stamp,
}

/// The last round that began, and the state of the ledger that it sent to the other servers.
#[derive(Default)]
struct LastRound {
    id: RoundId,
    began_ms: u64,
    version: u64,
    single_copy_until: Stamp,
}

/// Counts the events after which connected clients may lack messages.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Repairs {
    crashes: u64,
    unseen_ends: u64,
}

struct Round {
    began_ms: u64,
    /// The servers that were alive at the start. Each returns its own messages, and all return those of other origins.
    responders: Arc<[InstanceId]>,
    outstanding: HashSet<InstanceId>,
    watermark: Stamp,
    covers_emitters: bool,
    losses: RoomMap<Vec<Loss>>,
    is_checkpoint: bool,
    repairs: Repairs,
    /// When the sessions last got a report, and the number of servers that it waited for.
    reported: Option<(u64, usize)>,
}

impl Rounds {
    /// Processes an input, and returns the outputs to execute, in order.
    pub(crate) fn handle(&mut self, input: Input, now: &Now<'_>) -> Vec<Output> {
        match input {
            Input::Request(Need::Replay) => self.request(0),
            Input::Request(Need::Position) => {
                self.request(now.ms + JOIN_PAUSE_MS + JOIN_PAUSE_PER_SERVER_MS * self.servers)
            }
            Input::Checkpoint => {
                self.checkpoint = None;
                self.request(0)
            }
            Input::Linked(servers) => {
                self.servers = servers as u64;
                let pause_ms = match now.ledger.unreachable().next() {
                    _ if now.ledger.has_unlinked() => UNLINKED_PAUSE_MS,
                    Some(_) => UNREACHABLE_PAUSE_MS,
                    None => return Vec::new(),
                };
                self.request(self.last.began_ms + pause_ms + 10 * self.servers)
            }
            Input::Responded { round, server, fetched } => {
                if let Some(round) = self.open.get_mut(&round) {
                    round.add(server, fetched);
                }
                Vec::new()
            }
            Input::Deferred(server) => {
                self.deferred_ms.insert(server, now.ms);
                Vec::new()
            }
            Input::Tick => self.tick(now),
        }
    }

    pub(crate) fn position(&self) -> Stamp {
        self.position
    }

    pub(crate) fn is_open(&self, round: RoundId) -> bool {
        self.open.contains_key(&round)
    }

    /// Whether only other logs may have messages for connected clients.
    pub(super) fn is_repairing(&self, ledger: &Ledger) -> bool {
        self.repaired.lacks_end_in(ledger)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// When the next round begins.
    pub(crate) fn next_ms(&self, now: &Now<'_>) -> u64 {
        let Self { last, servers, .. } = self;
        // Servers learn of new and ended servers through rounds, and only a round detects an unresponsive one.
        let has_single_copies =
            now.ledger.horizon().single_copy_until > last.single_copy_until && now.ledger.has_replica();
        let change_ms =
            (now.ledger.version != last.version || has_single_copies).then(|| last.began_ms + 10 * servers);
        let due_ms =
            [self.requested_ms, change_ms].into_iter().flatten().fold(self.next_checkpoint_ms(now), u64::min);
        let pause_ms = ROUND_PAUSE_MS + servers / 4 + 4 * self.open.len() as u64;
        due_ms.max(if last.id == RoundId(0) { 0 } else { last.began_ms + pause_ms })
    }

    fn next_checkpoint_ms(&self, Now { ledger, has_sessions, .. }: &Now<'_>) -> u64 {
        // After a server has ended, clients need a later position to survive a crash.
        let is_outdated = |stamp| {
            (ledger.safe_position() > stamp && ledger.has_replica())
                || ledger.horizon().lost_until.max(ledger.horizon().unkept_until).max(ledger.missed_until())
                    > stamp
        };
        match self.checkpoint {
            _ if !has_sessions => u64::MAX,
            None => 0,
            Some((at_ms, stamp)) if is_outdated(stamp) => at_ms + CHECKPOINT_PAUSE_MS,
            Some((at_ms, _)) => at_ms + CHECKPOINT_MS,
        }
    }

    fn request(&mut self, at_ms: u64) -> Vec<Output> {
        if self.requested_ms.is_some_and(|before_ms| before_ms <= at_ms) {
            return Vec::new();
        }
        self.requested_ms = Some(at_ms);
        vec![Output::Wake]
    }

    fn tick(&mut self, now: &Now<'_>) -> Vec<Output> {
        // How long each server has left any round without a response.
        let mut silent_ms = HashMap::<InstanceId, u64>::default();
        for round in self.open.values() {
            for server in round.outstanding.iter().filter(|id| now.ledger.is_alive(**id)) {
                silent_ms.entry(*server).or_insert(now.ms - round.began_ms);
            }
        }
        self.deferred_ms.retain(|_, at_ms| now.ms - *at_ms < now.resume_window_ms);
        let lost = silent_ms
            .iter()
            .filter(|(id, ms)| **ms >= now.resume_window_ms && !self.deferred_ms.contains_key(*id));
        let mut outputs: Vec<_> = lost.map(|(server, _)| Output::GiveUp(*server)).collect();
        if !outputs.is_empty() {
            return outputs;
        }
        for (id, mut round) in std::mem::take(&mut self.open) {
            let awaited: Vec<u64> =
                round.outstanding.iter().filter_map(|id| silent_ms.get(id).copied()).collect();
            if awaited.is_empty() {
                outputs.push(self.end(id, round, now));
            } else {
                outputs.extend(round.report(id, &awaited, now));
                self.open.insert(id, round);
            }
        }
        if self.next_ms(now) <= now.ms {
            outputs.push(self.begin(now));
        }
        outputs
    }

    fn begin(&mut self, now: &Now<'_>) -> Output {
        let is_checkpoint = self.next_checkpoint_ms(now) <= now.ms;
        if is_checkpoint {
            self.checkpoint = Some((now.ms, now.stamp));
        }
        let id = RoundId(self.last.id.0 + 1);
        self.requested_ms = None;
        self.last = LastRound {
            id,
            began_ms: now.ms,
            version: now.ledger.version,
            single_copy_until: now.ledger.horizon().single_copy_until,
        };
        let mut responders: Vec<InstanceId> = now.ledger.alive().collect();
        responders.sort_unstable();
        let responders = Arc::<[InstanceId]>::from(responders);
        let repairs = Repairs { crashes: now.ledger.crashes, unseen_ends: now.ledger.unseen_ends };
        let round = Round {
            began_ms: now.ms,
            responders: Arc::clone(&responders),
            outstanding: responders.iter().copied().collect(),
            watermark: now.watermark,
            covers_emitters: true,
            losses: RoomMap::default(),
            is_checkpoint,
            repairs,
            reported: None,
        };
        self.open.insert(id, round);
        Output::Begin { round: id, responders, is_repair: self.is_repairing(now.ledger) }
    }

    fn end(&mut self, id: RoundId, round: Round, now: &Now<'_>) -> Output {
        let end = RoundEnd {
            lacks_response: !round.outstanding.is_empty(),
            has_newcomer: round.newcomers(now.ledger).next().is_some(),
            has_unfetched_end: round.repairs.lacks_end_in(now.ledger),
            omits_server: now.ledger.unreachable().next().is_some(),
            is_fenced: now.ledger.is_fenced(),
            has_unreported_gap: now.has_unreported_gap,
        };
        let mut covered = None;
        match end.barrier() {
            Barrier::Void => {
                self.checkpoint.take_if(|_| round.is_checkpoint);
                self.requested_ms = Some(0);
                return Output::Void(id);
            }
            // The checkpoint is repeated until the clients have been told.
            Barrier::Verdicts if end.has_unreported_gap => {
                self.checkpoint.iter_mut().for_each(|(_, stamp)| *stamp = Stamp::ZERO);
            }
            Barrier::Verdicts => {}
            Barrier::Position => {
                self.position = self.position.max(round.watermark);
                covered = round.covers_emitters.then_some(round.watermark);
            }
        }
        self.repaired = self.repaired.max(round.repairs);
        let RoundEnd { omits_server, is_fenced, .. } = end;
        let progress = Progress {
            losses: round.losses,
            is_complete: true,
            omits_server,
            is_fenced,
            ..Progress::default()
        };
        Output::Complete { round: id, progress, is_checkpoint: round.is_checkpoint, covered }
    }
}

impl Repairs {
    /// Whether a server has ended since, whose last messages may have reached only others.
    fn lacks_end_in(self, ledger: &Ledger) -> bool {
        ledger.crashes > self.crashes || ledger.unseen_ends > self.unseen_ends
    }
}

impl Round {
    fn add(&mut self, server: InstanceId, fetched: Fetched) {
        self.outstanding.remove(&server);
        self.watermark = fetched.watermark.map_or(self.watermark, |theirs| theirs.min(self.watermark));
        self.covers_emitters &= fetched.covers_emitters;
        for (room, loss) in fetched.losses {
            self.losses.entry(room).or_default().push(loss);
        }
    }

    /// The live servers that it has not asked.
    fn newcomers(&self, ledger: &Ledger) -> impl Iterator<Item = InstanceId> {
        ledger.alive().filter(|id| self.responders.binary_search(id).is_err())
    }

    /// `silent_ms` has the silence of each live server that has not responded.
    fn report(&mut self, id: RoundId, silent_ms: &[u64], now: &Now<'_>) -> Option<Output> {
        let now_ms = now.ms;
        let is_due = self
            .reported
            .is_none_or(|(at_ms, count)| now_ms >= at_ms + REPORT_MS || count != silent_ms.len());
        if !is_due || silent_ms.iter().any(|ms| *ms < PARTIAL_REPLAY_MS) {
            return None;
        }
        self.reported = Some((now_ms, silent_ms.len()));
        Some(Output::Partial {
            round: id,
            outstanding: self.outstanding.iter().copied().chain(self.newcomers(now.ledger)).collect(),
            losses: self.losses.clone(),
            is_overdue: silent_ms.iter().any(|ms| *ms >= now.verdict_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::replay::ledger::Cause;

    const A: InstanceId = InstanceId([1; 6]);
    const B: InstanceId = InstanceId([2; 6]);
    const WINDOW_MS: u64 = 15_000;

    #[derive(Default)]
    struct Server {
        rounds: Rounds,
        ledger: Ledger,
        has_unreported_gap: bool,
    }

    impl Server {
        /// A server whose first round has begun at 1 ms.
        fn linked_to(servers: &[InstanceId]) -> Self {
            let mut new = Self::default();
            servers.iter().for_each(|id| new.ledger.set_linked(*id, true, Stamp(1)));
            assert!(matches!(new.handle(Input::Tick, 1)[..], [Output::Begin { is_repair: false, .. }]));
            new
        }

        fn handle(&mut self, input: Input, ms: u64) -> Vec<Output> {
            let stamp = Stamp(ms * 1000);
            let now = Now {
                ms,
                stamp,
                watermark: stamp,
                ledger: &self.ledger,
                has_sessions: true,
                has_unreported_gap: self.has_unreported_gap,
                resume_window_ms: WINDOW_MS,
                verdict_ms: VERDICT_MS,
            };
            self.rounds.handle(input, &now)
        }

        fn respond(&mut self, server: InstanceId, watermark: u64) {
            let fetched = Fetched {
                watermark: Some(Stamp(watermark)),
                covers_emitters: server == A,
                losses: Vec::new(),
            };
            self.handle(Input::Responded { round: self.rounds.last.id, server, fetched }, 0);
        }
    }

    #[test]
    fn a_round_settles_at_the_lowest_watermark_once_all_have_responded() {
        let mut server = Server::linked_to(&[A, B]);
        server.respond(A, 700);
        assert!(server.handle(Input::Tick, 2).is_empty());
        server.respond(B, 5_000);
        assert!(matches!(
            server.handle(Input::Tick, 3)[..],
            [Output::Complete { is_checkpoint: true, covered: None, .. }]
        ));
        assert_eq!(server.rounds.position(), Stamp(700));
        assert!(server.handle(Input::Tick, CHECKPOINT_MS).is_empty());
        assert!(matches!(server.handle(Input::Tick, CHECKPOINT_MS + 1)[..], [Output::Begin { .. }]));
    }

    #[test]
    fn a_silent_server_is_reported_then_overdue_then_lost() {
        let mut server = Server::linked_to(&[A]);
        assert!(server.handle(Input::Tick, PARTIAL_REPLAY_MS).is_empty());
        assert!(matches!(
            server.handle(Input::Tick, PARTIAL_REPLAY_MS + 1)[..],
            [Output::Partial { is_overdue: false, .. }]
        ));
        assert!(matches!(
            server.handle(Input::Tick, VERDICT_MS + 1)[..],
            [Output::Partial { is_overdue: true, .. }]
        ));
        assert!(matches!(server.handle(Input::Tick, WINDOW_MS + 1)[..], [Output::GiveUp(A)]));
        server.ledger.give_up(A, Stamp(1));
        let outputs = server.handle(Input::Tick, WINDOW_MS + 1);
        assert!(matches!(outputs[..], [Output::Void(_), Output::Begin { is_repair: true, .. }]));
        assert_eq!(server.rounds.position(), Stamp::ZERO);
    }

    #[test]
    fn a_server_whose_response_waits_here_is_not_given_up() {
        let mut server = Server::linked_to(&[A]);
        server.handle(Input::Deferred(A), WINDOW_MS);
        assert!(matches!(server.handle(Input::Tick, WINDOW_MS + 1)[..], [Output::Partial { .. }, ..]));
        assert!(matches!(server.handle(Input::Tick, 2 * WINDOW_MS)[..], [Output::GiveUp(A)]));
    }

    #[test]
    fn a_newcomer_voids_a_round_and_its_checkpoint_is_repeated() {
        let mut server = Server::linked_to(&[A]);
        server.respond(A, 700);
        server.ledger.set_linked(B, true, Stamp(2));
        assert!(matches!(server.handle(Input::Tick, 100)[..], [Output::Void(_), Output::Begin { .. }]));
        server.respond(A, 800);
        server.respond(B, 800);
        assert!(matches!(
            server.handle(Input::Tick, 101)[..],
            [Output::Complete { is_checkpoint: true, .. }]
        ));
    }

    #[test]
    fn a_round_during_which_a_server_has_crashed_is_void_although_it_has_responded() {
        let mut server = Server::linked_to(&[A]);
        server.respond(A, 700);
        server.ledger.set_linked(A, false, Stamp(2));
        server.ledger.give_up(A, Stamp(3));
        let outputs = server.handle(Input::Tick, 100);
        assert!(matches!(outputs[..], [Output::Void(_), Output::Begin { is_repair: true, .. }]));
    }

    #[test]
    fn no_position_passes_a_gap_before_it_is_reported() {
        let mut server = Server::linked_to(&[A]);
        server.has_unreported_gap = true;
        server.ledger.record(Cause::Stall, &[], Stamp(1));
        server.respond(A, 700);
        assert!(matches!(server.handle(Input::Tick, 2)[..], [Output::Complete { .. }]));
        assert_eq!(server.rounds.position(), Stamp::ZERO);
        server.has_unreported_gap = false;
        assert!(matches!(server.handle(Input::Tick, 1 + CHECKPOINT_PAUSE_MS)[..], [Output::Begin { .. }]));
        server.respond(A, 800);
        assert!(matches!(
            server.handle(Input::Tick, 300)[..],
            [Output::Complete { is_checkpoint: true, .. }]
        ));
        assert_eq!(server.rounds.position(), Stamp(800));
    }

    #[test]
    fn requests_share_a_round_and_a_first_join_does_not_hurry_it() {
        let mut server = Server::linked_to(&[]);
        assert!(matches!(
            server.handle(Input::Tick, 1)[..],
            [Output::Complete { covered: Some(Stamp(1_000)), .. }]
        ));
        server.handle(Input::Request(Need::Position), 1);
        assert!(server.handle(Input::Tick, 100).is_empty());
        assert_eq!([(); 2].map(|()| server.handle(Input::Request(Need::Replay), 100).len()), [1, 0]);
        assert!(matches!(server.handle(Input::Tick, 100)[..], [Output::Begin { .. }]));
        assert!(matches!(
            server.handle(Input::Tick, 1_000)[..],
            [Output::Complete { is_checkpoint: false, .. }]
        ));
    }
}
