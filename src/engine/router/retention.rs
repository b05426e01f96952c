//! An emitter retains its messages, so that a server that it meets later gets them too.
//! Volatile messages and requests with responses are not retained, so they reach only the servers that the emitter knows at that moment.
//!
//! Invariant: a message is *settled* when a listed server has acknowledged it, and every other listed server has acknowledged it or has
//! been reported as missing it. A server's member list precedes its acknowledgements and is applied first, so by then the emitter knows
//! every server that could need the message. A message that is dropped unsettled becomes a gap for each server that the emitter meets.
//! A silent server that lacks only kept messages counts as not listed while these are [logged elsewhere](RetainedMessages::find_logged_elsewhere).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::flushes::Confirmation;
use super::{Receipt, Router};
use crate::base::domain::{Place, ReplicationMode};
use crate::base::ids::Seq;
use crate::peers::outbox::Gap;
use crate::peers::peer::{LinkState, Peer};
use crate::quic::wire::{Frame, ListedMember};

/// The latest member list of each of some servers.
pub(crate) type MemberLists = Vec<(Arc<Peer>, Vec<ListedMember>)>;

/// The broadcasts and commands of an emitter that are not settled. They are numbered from 1.
///
/// Links call [`receive_list`](Self::receive_list) and [`acknowledged`](Self::acknowledged). Membership calls [`meet`](Self::meet),
/// [`apply_lists`](Self::apply_lists), and [`expire`](Self::expire) regularly.
#[derive(Default)]
pub(crate) struct Retention {
    state: Mutex<RetainedMessages>,
    /// Wakes [`until`](Self::until).
    changed: Notify,
}

#[derive(Default)]
struct RetainedMessages {
    /// The newest messages, each with its emit time.
    frames: VecDeque<(Frame, u64)>,
    bytes: usize,
    /// The number of the newest message.
    last: u64,
    /// The number of the newest one that no replay log keeps.
    last_unkept: u64,
    settled: u64,
    /// Every message up to this number is settled, or reported as lost.
    resolved: u64,
    /// The count of lost messages when `resolved` last grew.
    lost_before: u64,
    /// The newest message whose emit has waited in vain.
    last_overdue: u64,
    recipients: Vec<Recipient>,
    /// The lists that membership has not taken yet.
    new_lists: MemberLists,
    is_applying_lists: bool,
    is_stopping: bool,
}

struct Recipient {
    peer: Arc<Peer>,
    /// Where the unacknowledged messages are in its outbox. Requests and their credits lie between the runs.
    runs: VecDeque<Run>,
    /// The last frame that it has acknowledged behind its member list.
    acked: Seq,
    /// The last frame that is reported as lost.
    given_up: Seq,
    /// Whether an emit has waited for it in vain, and it has acknowledged nothing since.
    is_overdue: bool,
}

/// The messages and requests up to some moment.
pub(super) struct Sent {
    /// The number of the newest message.
    last: u64,
    /// The last frame for each server.
    queues: Vec<(Seq, Arc<Peer>)>,
}

/// Messages with consecutive numbers, in consecutive frames.
struct Run {
    number: u64,
    seq: u64,
    len: u64,
}

impl Retention {
    /// Retains a message, and queues it for every known server.
    pub(crate) fn send(&self, router: &Router, frame: Frame, is_kept: bool) -> Receipt {
        let state = &mut *self.state.lock();
        let now_ms = router.clock.now_ms();
        state.last += 1;
        if !is_kept {
            state.last_unkept = state.last;
        }
        frame.queued(state.recipients.len() + 1);
        let mut receipt = Receipt { targeted: state.recipients.len(), ..Receipt::default() };
        for recipient in &mut state.recipients {
            if !is_kept {
                recipient.peer.retention.set_logged_elsewhere(false);
            }
            match recipient.peer.push(frame.clone(), 0, None, || now_ms) {
                Ok(seq) => {
                    recipient.record(state.last, seq);
                    receipt.queued += 1;
                }
                Err(reason) => {
                    router.count_drop(&recipient.peer, reason);
                    receipt.dropped.push((recipient.peer.id.clone(), reason));
                }
            }
        }
        state.bytes += frame.len();
        state.frames.push_back((frame, now_ms));
        receipt
    }

    /// Queues the unsettled messages for a server, ahead of anything else.
    pub(super) fn meet(&self, router: &Router, peer: &Arc<Peer>) {
        let mut state = self.state.lock();
        let mut recipient = Recipient::new(Arc::clone(peer));
        // A silent server keeps messages unsettled until they are about to expire, and its replacement needs time to link.
        peer.begin_window(router.clock.now_ms());
        // A server that returns after its eviction may have some of them, and has a gap for the others.
        let has_returned = peer.last() > Seq(0);
        let skipped = if has_returned { state.last } else { state.dropped() };
        if skipped > state.settled {
            if !has_returned {
                let gap = peer.miss(skipped - state.settled, router.clock.now_ms());
                router.lost(peer, &Gap { frames: skipped - state.resolved, ..gap }, None);
            }
            recipient.record(state.settled + 1, peer.last());
        }
        for (number, (frame, at_ms)) in (skipped + 1..=state.last).zip(&state.frames) {
            if let Ok(seq) = peer.push(frame.clone(), 0, Some(*at_ms), || *at_ms) {
                recipient.record(number, seq);
            }
        }
        state.recipients.push(recipient);
    }

    /// Stores a server's member list. Nothing is settled until membership has applied it.
    pub(crate) fn receive_list(&self, from: &Arc<Peer>, members: Vec<ListedMember>) {
        let lists = &mut self.state.lock().new_lists;
        lists.retain(|(peer, _)| !Arc::ptr_eq(peer, from));
        lists.push((Arc::clone(from), members));
    }

    /// Passes the new member lists to `apply`, which gives each listed server a peer.
    pub(crate) fn apply_lists(&self, router: &Router, apply: impl FnOnce(MemberLists)) {
        let lists = {
            let mut state = self.state.lock();
            state.is_applying_lists = true;
            std::mem::take(&mut state.new_lists)
        };
        apply(lists);
        self.change(router, |state| state.is_applying_lists = false);
    }

    /// A heartbeat has acknowledged the frames up to `seq`.
    pub(crate) fn acknowledged(&self, router: &Router, from: &Arc<Peer>, seq: Seq) {
        self.change(router, |state| {
            if let Some(recipient) = state.recipients.iter_mut().find(|it| Arc::ptr_eq(&it.peer, from)) {
                recipient.is_overdue &= seq <= recipient.acked;
                recipient.acked = recipient.acked.max(seq);
                while recipient.runs.pop_front_if(|run| run.seq + run.len <= seq.0 + 1).is_some() {}
            }
        });
    }

    /// Drops the messages from before a time that no listed server can get any more. Call it after the outboxes have expired.
    pub(crate) fn expire(&self, router: &Router, before_ms: u64) {
        self.change(router, |state| {
            for recipient in state.recipients.iter_mut().filter(|it| it.peer.link().is_none()) {
                let (seq, gap) = recipient.peer.give_up();
                router.lost(&recipient.peer, &gap, None);
                recipient.given_up = seq;
            }
            let done = state.done();
            while state.dropped() < done && state.frames.front().is_some_and(|(_, at_ms)| *at_ms < before_ms)
            {
                state.drop_oldest();
            }
        });
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Drops the oldest messages until at most `bytes` are left.
    pub(super) fn shrink(&self, router: &Router, bytes: usize) {
        self.change(router, |state| {
            while state.bytes > bytes {
                state.drop_oldest();
            }
        });
    }

    /// Call it before the emitter closes its links. The servers behind them keep their copies, so they must not count as silent.
    pub(crate) fn begin_stop(&self) {
        self.state.lock().is_stopping = true;
    }

    /// Reports all unsettled messages as lost, because the emitter stops. Call it after the peers are closed.
    pub(crate) fn close(&self, router: &Router) {
        let mut state = self.state.lock();
        while !state.frames.is_empty() {
            state.drop_oldest();
        }
        let last = state.last;
        state.resolve(router, last);
        self.changed.notify_waiters();
    }

    /// Waits until the messages so far are settled or reported as lost, and the listed servers have all requests. Cancel safe.
    pub(crate) async fn flushed(&self, router: &Router) {
        let sent = self.sent(router);
        self.until(|state| state.has_flushed(&sent).then_some(())).await;
    }

    pub(super) fn sent(&self, router: &Router) -> Sent {
        let last = self.state.lock().last;
        Sent { last, queues: router.peers().into_iter().map(|peer| (peer.last(), peer)).collect() }
    }

    /// Like [`flushed`](Self::flushed), but does not repeat a wait that has timed out. Cancel safe.
    pub(super) async fn confirmed_unless_overdue(&self, sent: &Sent) -> Confirmation {
        self.until(|state| {
            if state.has_flushed(sent) {
                return Some(Confirmation::Complete);
            }
            state.lacks_only_overdue(sent).then_some(Confirmation::Skipped)
        })
        .await
    }

    /// A wait for these messages has timed out.
    pub(super) fn mark_overdue(&self, sent: &Sent) {
        let mut state = self.state.lock();
        state.last_overdue = state.last_overdue.max(sent.last);
        for recipient in &mut state.recipients {
            recipient.is_overdue |= recipient.lacks(sent);
        }
        self.changed.notify_waiters();
    }

    async fn until<T>(&self, outcome: impl Fn(&RetainedMessages) -> Option<T>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(outcome) = outcome(&self.state.lock()) {
                return outcome;
            }
            changed.await;
        }
    }

    fn change(&self, router: &Router, change: impl FnOnce(&mut RetainedMessages)) {
        let mut state = self.state.lock();
        state.recipients.retain(|recipient| recipient.peer.state() != LinkState::Gone);
        change(&mut state);
        if !state.is_stopping {
            state.find_logged_elsewhere();
        }
        if state.has_applied_lists() {
            state.settle(router);
        }
        self.changed.notify_waiters();
    }
}

impl RetainedMessages {
    fn has_flushed(&self, sent: &Sent) -> bool {
        self.resolved >= sent.last
            && sent.queues.iter().all(|(seq, peer)| !is_awaited(peer) || peer.has_confirmed(*seq))
    }

    /// Whether the messages only wait for an overdue server, or for one that an earlier message has not found either.
    fn lacks_only_overdue(&self, sent: &Sent) -> bool {
        let has_waited = self.settled < self.last_overdue || self.listed().any(|it| it.is_overdue);
        has_waited && self.has_applied_lists() && self.listed().all(|it| it.is_overdue || !it.lacks(sent))
    }

    fn has_applied_lists(&self) -> bool {
        self.new_lists.is_empty() && !self.is_applying_lists
    }

    /// Marks the servers of one silent domain, if servers with logs respond in two others. Their clients get kept messages from there.
    fn find_logged_elsewhere(&self) {
        let listed = || self.recipients.iter().map(|it| &*it.peer).filter(|peer| peer.is_listed());
        let mut silent = listed().filter(|peer| !peer.is_responsive()).peekable();
        let has_silent = silent.peek().is_some();
        // A server that never had a link has not named its domain.
        let mut named = silent.filter(|peer| peer.extensions().is_some()).map(Peer::place);
        let domain = named.next();
        let is_inside = |place| domain.is_some_and(|domain| domain.shares_domain(place));
        let has_log = |peer: &&Peer| {
            let mode = peer.replay.mode();
            peer.is_responsive() && matches!(mode, ReplicationMode::Replicated | ReplicationMode::CrossDomain)
        };
        let outside = listed().filter(has_log).map(Peer::place).filter(|place| !is_inside(*place));
        let has_copies = has_silent && named.all(is_inside) && Place::count_domains(outside) >= 2;
        for recipient in &self.recipients {
            let peer = &recipient.peer;
            let has_replay = || match peer.extensions() {
                Some(_) => peer.replay.mode() > ReplicationMode::Independent,
                None => peer.is_dead(),
            };
            let lacks_only_kept = || recipient.done().is_none_or(|done| done >= self.last_unkept);
            let is_logged_elsewhere =
                has_copies && !peer.is_responsive() && has_replay() && lacks_only_kept();
            peer.retention.set_logged_elsewhere(is_logged_elsewhere);
        }
    }

    fn settle(&mut self, router: &Router) {
        let done = self.done();
        self.settled = self.settled.max(done.min(self.acknowledged().unwrap_or(0)));
        while self.dropped() < self.settled {
            self.drop_oldest();
        }
        if self.frames.is_empty() {
            self.frames.shrink_to(SPARE_FRAMES);
        }
        self.resolve(router, done.min(self.dropped()));
    }

    /// The last message that is safe with the listed servers. A fenced one does not count, and one that needs a second domain counts only with that.
    fn acknowledged(&self) -> Option<u64> {
        let acked = |it: &Recipient| it.last_message(it.acked).unwrap_or(self.last);
        // A server without replay has no replication mode of its own.
        let highest = |peer: &Peer| {
            let neighbours = self.listed().filter(|it| it.peer.place().shares_domain(peer.place()));
            neighbours.map(|it| it.peer.replay.mode()).max().unwrap_or_default()
        };
        let is_named = self.listed().any(|it| it.peer.replay.mode() > ReplicationMode::Independent);
        let replication_mode = |peer: &Peer| match peer.replay.mode() {
            ReplicationMode::Independent if is_named => highest(peer),
            replication_mode => replication_mode,
        };
        let unfenced = || self.listed().filter(|it| replication_mode(&it.peer) != ReplicationMode::Fenced);
        let first = unfenced().max_by_key(|it| acked(it))?.peer.place();
        let suffices = |peer: &Peer| {
            replication_mode(peer) == ReplicationMode::Independent || !peer.place().shares_domain(first)
        };
        unfenced().filter(|it| suffices(&it.peer)).map(acked).max()
    }

    /// Reports the unsettled messages up to a number as lost, unless the outboxes have counted as many.
    fn resolve(&mut self, router: &Router, until: u64) {
        if until <= self.resolved {
            return;
        }
        let lost = || router.counters.lost[0].load(Ordering::Relaxed);
        let first = self.resolved.max(self.settled) + 1;
        let uncounted = (until + 1).saturating_sub(first).saturating_sub(lost() - self.lost_before);
        if uncounted > 0 {
            router.lost_everywhere(first..until + 1, uncounted);
        }
        self.resolved = until;
        self.lost_before = lost();
    }

    fn listed(&self) -> impl Iterator<Item = &Recipient> {
        self.recipients.iter().filter(|recipient| is_awaited(&recipient.peer))
    }

    /// No listed server waits for a message up to this number.
    fn done(&self) -> u64 {
        self.listed().filter_map(Recipient::done).min().unwrap_or(self.last)
    }

    /// The number of the last message that is no longer retained.
    fn dropped(&self) -> u64 {
        self.last - self.frames.len() as u64
    }

    fn drop_oldest(&mut self) {
        self.bytes -= self.frames.pop_front().map_or(0, |(frame, _)| frame.len());
    }
}

impl Recipient {
    fn new(peer: Arc<Peer>) -> Self {
        Self { peer, runs: VecDeque::new(), acked: Seq(0), given_up: Seq(0), is_overdue: false }
    }

    fn lacks(&self, sent: &Sent) -> bool {
        self.done().is_some_and(|done| done < sent.last)
            || sent
                .queues
                .iter()
                .any(|(seq, peer)| Arc::ptr_eq(peer, &self.peer) && !peer.has_confirmed(*seq))
    }

    /// The last message for which it does not wait. `None` if it waits for none.
    fn done(&self) -> Option<u64> {
        self.last_message(self.acked.max(self.given_up))
    }

    fn record(&mut self, number: u64, Seq(seq): Seq) {
        match self.runs.back_mut() {
            Some(run) if run.number + run.len == number && run.seq + run.len == seq => run.len += 1,
            // At the limit, the last run stands for the new message too, which only delays the settlement of earlier ones.
            _ => {
                let merged = if self.runs.len() == MAX_RUNS { self.runs.pop_back() } else { None };
                self.runs.push_back(Run { number: merged.map_or(number, |run| run.number), seq, len: 1 });
            }
        }
    }

    /// The number of the last message in the frames up to `seq`. `None` if no message follows them.
    fn last_message(&self, Seq(seq): Seq) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.seq + run.len <= seq + 1))?;
        Some(run.number - 1 + (seq + 1).saturating_sub(run.seq))
    }
}

fn is_awaited(peer: &Peer) -> bool {
    peer.is_listed() && !peer.retention.is_logged_elsewhere()
}

/// The capacity that an empty queue keeps.
const SPARE_FRAMES: usize = 1024;
/// The maximum number of runs for one server.
const MAX_RUNS: usize = 4096;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;

    use super::*;
    use crate::base::ids::{Incarnation, NamespaceId, NodeId};
    use crate::engine::router::RouterConfig;
    use crate::quic::wire::{BroadcastHeader, FrameLimits};

    const MEMORY_BYTES: usize = 1 << 20;

    struct Emitter(Arc<Router>);

    impl Emitter {
        fn new() -> Self {
            let limits = FrameLimits { max_frame_bytes: MEMORY_BYTES, max_room_bytes: 512 };
            let config = RouterConfig {
                host: [127, 0, 0, 1].into(),
                domain: None,
                limits,
                memory_bytes: MEMORY_BYTES,
                max_rooms_per_peer: 1,
                event_buffer: 1,
                is_emitter: true,
            };
            Self(Router::new(NodeId::new("emitter").unwrap(), Incarnation(1), config))
        }

        fn retention(&self) -> &Retention {
            self.0.retention.as_ref().unwrap()
        }

        fn meet(&self) -> Arc<Peer> {
            self.0.add_peer(|slot| {
                Peer::new(NodeId::new("server").unwrap(), Incarnation(1), slot, ([127, 0, 0, 1], 9).into(), 1)
            })
        }

        fn emit(&self, bytes: usize) {
            let header = BroadcastHeader { ns: "/", ..BroadcastHeader::default() };
            self.0.emit(&NamespaceId::new("/").unwrap(), &[], header, &Bytes::from(vec![0; bytes]));
        }

        fn acknowledge(&self, peer: &Arc<Peer>) {
            while peer.take(crate::peers::peer::WriteLimits::NONE, || 0, &mut Vec::new()).start.is_some() {}
            peer.ack(peer.last());
            self.retention().acknowledged(&self.0, peer, peer.acked());
        }

        fn is_flushed(&self) -> bool {
            self.0.flushed().now_or_never().is_some()
        }

        async fn emit_and_wait(&self) -> Confirmation {
            self.emit(1);
            self.0.confirmed_unless_overdue(std::time::Duration::from_secs(2)).await
        }

        /// The wait lasts until this server has acknowledged the message.
        async fn emit_and_wait_for(&self, peer: &Arc<Peer>) -> Confirmation {
            let mut wait = std::pin::pin!(self.emit_and_wait());
            assert_eq!((&mut wait).now_or_never(), None);
            self.acknowledge(peer);
            wait.await
        }

        fn lost(&self) -> u64 {
            self.0.counters.lost[0].load(Ordering::Relaxed)
        }
    }

    #[test]
    fn a_server_in_the_list_before_an_acknowledgement_gets_the_message() {
        let emitter = Emitter::new();
        let old = emitter.meet();
        emitter.emit(1);
        emitter.retention().receive_list(&old, Vec::new());
        emitter.acknowledge(&old);
        assert!(!emitter.is_flushed());
        emitter.retention().apply_lists(&emitter.0, |_| assert_eq!(emitter.meet().depth().0, 1));
        assert!(!emitter.is_flushed());
        emitter.acknowledge(&emitter.0.peers()[1]);
        assert!(emitter.is_flushed());
        assert_eq!(emitter.meet().last(), Seq(0));
    }

    /// It may have handed its log over before the message arrived.
    #[test]
    fn the_acknowledgement_of_a_server_that_has_gone_settles_nothing() {
        let emitter = Emitter::new();
        let [first, second] = [emitter.meet(), emitter.meet()];
        emitter.emit(1);
        emitter.acknowledge(&first);
        first.close();
        second.retention.set_listed(false);
        emitter.retention().expire(&emitter.0, 0);
        assert!(!emitter.is_flushed());
        emitter.acknowledge(&emitter.meet());
        assert!(emitter.is_flushed() && emitter.lost() == 0);
    }

    #[test]
    fn messages_beyond_the_memory_limit_are_counted_once_and_are_a_gap_for_the_next_server() {
        let emitter = Emitter::new();
        (0..30).for_each(|_| emitter.emit(100_000));
        assert!(emitter.0.budget.used() <= MEMORY_BYTES);
        assert_eq!(emitter.lost(), 20);
        let server = emitter.meet();
        let (first, gap) =
            server.take(crate::peers::peer::WriteLimits::NONE, || 0, &mut Vec::new()).start.unwrap();
        assert_eq!([first.0, gap.messages], [21, 20]);
        emitter.acknowledge(&server);
        assert!(emitter.is_flushed() && emitter.lost() == 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_server_has_a_whole_window_to_get_old_messages() {
        let emitter = Emitter::new();
        emitter.emit(1);
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let server = emitter.meet();
        let met_ms = emitter.0.clock.now_ms();
        assert_eq!([999, 1_000].map(|ms| server.expire(met_ms + ms, 1_000).frames), [0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_emitter_that_ends_waits_while_a_server_acknowledges_its_backlog() {
        let second = std::time::Duration::from_secs(1);
        let emitter = Emitter::new();
        let [slow, _dead] = [emitter.meet(), emitter.meet()];
        slow.pretend_link();
        (0..9).for_each(|_| emitter.emit(1));
        slow.take(crate::peers::peer::WriteLimits::NONE, || 0, &mut Vec::new());
        tokio::spawn(async move {
            for seq in 1..=3 {
                tokio::time::sleep(4 * second).await;
                slow.ack(Seq(seq));
            }
        });
        let begun = tokio::time::Instant::now();
        emitter.0.flushed_or_stuck(5 * second).await;
        assert_eq!(begun.elapsed().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn an_emit_waits_for_a_silent_server_once_and_for_the_others_always() {
        let emitter = Emitter::new();
        let [healthy, silent] = [emitter.meet(), emitter.meet()];
        for _stall in 0..2 {
            assert_eq!(emitter.emit_and_wait_for(&healthy).await, Confirmation::TimedOut);
            assert_eq!(emitter.emit_and_wait_for(&healthy).await, Confirmation::Skipped);
            // A heartbeat that acknowledges nothing new.
            emitter.retention().acknowledged(&emitter.0, &silent, silent.acked());
            assert_eq!(emitter.emit_and_wait_for(&healthy).await, Confirmation::Skipped);
            assert!(!emitter.is_flushed());
            assert_eq!(silent.depth().0, 3);
            emitter.acknowledge(&silent);
            assert!(emitter.is_flushed() && emitter.lost() == 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_emit_is_complete_again_once_the_silent_server_is_not_listed() {
        let emitter = Emitter::new();
        let [healthy, silent] = [emitter.meet(), emitter.meet()];
        assert_eq!(emitter.emit_and_wait_for(&healthy).await, Confirmation::TimedOut);
        silent.retention.set_listed(false);
        assert_eq!(emitter.emit_and_wait_for(&healthy).await, Confirmation::Complete);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_server_only_the_first_emit_waits() {
        let emitter = Emitter::new();
        assert_eq!(emitter.emit_and_wait().await, Confirmation::TimedOut);
        assert_eq!(emitter.emit_and_wait().now_or_never(), Some(Confirmation::Skipped));
        let server = emitter.meet();
        assert_eq!(emitter.emit_and_wait_for(&server).await, Confirmation::Complete);
        server.close();
        assert_eq!(emitter.emit_and_wait().await, Confirmation::TimedOut);
    }

    #[test]
    fn a_server_without_replay_has_the_mode_of_its_neighbours() {
        for replication_mode in [
            ReplicationMode::Independent,
            ReplicationMode::Replicated,
            ReplicationMode::CrossDomain,
            ReplicationMode::Fenced,
        ] {
            let emitter = Emitter::new();
            let servers = [emitter.meet(), emitter.meet()];
            servers[0].replay.note_mode(replication_mode);
            emitter.emit(1);
            servers.iter().for_each(|server| emitter.acknowledge(server));
            assert_eq!(emitter.is_flushed(), replication_mode == ReplicationMode::Independent);
        }
    }

    #[test]
    fn runs_are_limited_and_never_claim_an_unacknowledged_message() {
        let mut recipient = Recipient::new(Emitter::new().meet());
        let last = 2 * MAX_RUNS as u64;
        (1..=last).for_each(|number| recipient.record(number, Seq(2 * number)));
        assert_eq!(recipient.runs.len(), MAX_RUNS);
        assert!((0..2 * last).all(|seq| recipient.last_message(Seq(seq)).unwrap() <= seq / 2));
        assert_eq!([7, 2 * last].map(|seq| recipient.last_message(Seq(seq))), [Some(3), None]);
    }
}
