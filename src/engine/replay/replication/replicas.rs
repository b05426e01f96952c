//! Tracks the messages of this server whose second copy is not confirmed yet, for a flush.
//!
//! Each message relies on one responsive replica, or on none. A flush closes a *batch*, and waits until no message of that batch or an earlier
//! one is listed here. Messages leave when their replica has acknowledged them, or when a [substitute](super::substitute) has copied them.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::ids::{InstanceId, Seq};
use crate::engine::replay::backfill::exchange::MessageRange;
use crate::engine::replay::clock::Stamp;
use crate::peers::peer::Peer;

/// The most batches that are listed for one replica. Further ones are merged into the last, so its flushes wait for them too.
const MAX_SPANS: usize = 256;
/// The frame of messages that no acknowledgement can confirm.
const NEVER: Seq = Seq(u64::MAX);

#[derive(Default)]
pub(crate) struct Replicas {
    queues: Vec<ReplicaQueue>,
    last_batch: u64,
    /// Whether any message was ever listed.
    pub(super) is_used: bool,
    /// Whether a copy is under way. It covers the spans that are [`is_copied`](Span::is_copied).
    is_copying: bool,
}

/// The unconfirmed messages that rely on one replica.
struct ReplicaQueue {
    /// `None` for the messages that had no responsive replica.
    replica: Option<Arc<Peer>>,
    /// The messages since the last batch.
    open: Option<MessageRange>,
    spans: VecDeque<Span>,
}

struct Span {
    batch: u64,
    /// The acknowledgement of this frame confirms the messages.
    seq: Seq,
    messages: MessageRange,
    is_copied: bool,
}

impl Replicas {
    /// Lists a message that has been queued for its replica.
    pub(crate) fn add(&mut self, replica: Option<Arc<Peer>>, origin: InstanceId, stamp: Stamp) {
        self.is_used = true;
        let known = self.queues.iter().position(|queue| queue.is_for(replica.as_ref()));
        let index = known.unwrap_or_else(|| {
            self.queues.push(ReplicaQueue { replica, open: None, spans: VecDeque::new() });
            self.queues.len() - 1
        });
        let message = MessageRange { oldest: stamp, newest: stamp, origins: [origin].into() };
        match &mut self.queues[index].open {
            Some(open) => open.extend(&message),
            open => *open = Some(message),
        }
    }

    /// Returns the number of a batch that covers all messages so far.
    pub(crate) fn close_batch(&mut self) -> u64 {
        self.last_batch += 1;
        for queue in &mut self.queues {
            queue.close(self.last_batch);
        }
        self.last_batch
    }

    /// Frames for a replica were dropped, so its acknowledgements no longer prove that it has the messages so far.
    pub(crate) fn on_gap(&mut self, replica: &Arc<Peer>) {
        self.close_batch();
        for queue in self.queues.iter_mut().filter(|queue| queue.is_for(Some(replica))) {
            queue.spans.iter_mut().for_each(|span| span.seq = NEVER);
        }
    }

    /// Drops the messages that a suitable replica has acknowledged, and those before `expired`, which no log has any more.
    pub(crate) fn settle(&mut self, is_suitable: impl Fn(&Peer) -> bool, expired: Stamp) {
        self.queues.retain_mut(|ReplicaQueue { replica, open, spans }| {
            let acked = replica.as_ref().filter(|peer| is_suitable(peer)).map(|peer| peer.acked());
            let is_finished = |span: &mut Span| Some(span.seq) <= acked || span.messages.newest < expired;
            while spans.pop_front_if(is_finished).is_some() {}
            open.is_some() || !spans.is_empty()
        });
    }

    /// The replicas with unconfirmed messages of a batch or an earlier one. `None` stands for messages without a replica.
    pub(super) fn unconfirmed(&self, batch: u64) -> impl Iterator<Item = Option<&Arc<Peer>>> {
        let is_behind = move |queue: &&ReplicaQueue| queue.spans.front().is_some_and(|it| it.batch <= batch);
        self.queues.iter().filter(is_behind).map(|queue| queue.replica.as_ref())
    }

    /// Begins a copy of the messages that their replica will not confirm soon. `None` if there are none, or if a copy is under way.
    pub(super) fn begin_copy(&mut self, can_confirm: impl Fn(&Peer) -> bool) -> Option<MessageRange> {
        if self.is_copying {
            return None;
        }
        let is_stranded = |queue: &&mut ReplicaQueue| {
            !queue.replica.as_deref().is_some_and(&can_confirm)
                || queue.spans.front().is_some_and(|span| span.seq == NEVER)
        };
        let mut range: Option<MessageRange> = None;
        for span in self.queues.iter_mut().filter(is_stranded).flat_map(|queue| &mut queue.spans) {
            span.is_copied = true;
            range.get_or_insert_with(|| span.messages.clone()).extend(&span.messages);
        }
        self.is_copying = range.is_some();
        range
    }

    pub(super) fn end_copy(&mut self, has_succeeded: bool) {
        self.is_copying = false;
        for queue in &mut self.queues {
            queue.spans.retain_mut(|span| !(std::mem::take(&mut span.is_copied) && has_succeeded));
        }
    }
}

impl ReplicaQueue {
    fn is_for(&self, replica: Option<&Arc<Peer>>) -> bool {
        self.replica.as_ref().map(Arc::as_ptr) == replica.map(Arc::as_ptr)
    }

    fn close(&mut self, batch: u64) {
        let Some(messages) = self.open.take() else { return };
        let seq = self.replica.as_ref().map_or(NEVER, |peer| peer.last_message());
        let is_full = self.spans.len() >= MAX_SPANS;
        match self.spans.back_mut().filter(|_| is_full) {
            Some(last) => {
                last.seq = last.seq.max(seq);
                last.messages.extend(&messages);
                last.is_copied = false;
            }
            None => self.spans.push_back(Span { batch, seq, messages, is_copied: false }),
        }
    }
}

impl MessageRange {
    fn extend(&mut self, other: &Self) {
        self.oldest = self.oldest.min(other.oldest);
        self.newest = self.newest.max(other.newest);
        for origin in &other.origins {
            if !self.origins.contains(origin) {
                self.origins.push(*origin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::base::ids::{Incarnation, NodeId, PeerSlot};
    use crate::quic::wire::{BroadcastHeader, Budget, Frame, FrameLimits, Header};

    const ORIGIN: InstanceId = InstanceId([1; 6]);

    fn peer() -> Arc<Peer> {
        let addr = ([127, 0, 0, 1], 9).into();
        Arc::new(Peer::new(NodeId::new("replica").unwrap(), Incarnation(1), PeerSlot(0), addr, 1))
    }

    /// Queues a message, and returns its batch.
    fn emit(replicas: &mut Replicas, peer: &Arc<Peer>, stamp: u64) -> u64 {
        let header = Header::Broadcast(BroadcastHeader { ns: "/", ..BroadcastHeader::default() });
        let limits = FrameLimits { max_frame_bytes: 1024, max_room_bytes: 512 };
        let frame = Frame::new(&header, &Bytes::new(), &limits, &Budget::new(1 << 20)).unwrap();
        peer.push(frame, 0, None, || 0).unwrap();
        replicas.add(Some(Arc::clone(peer)), ORIGIN, Stamp(stamp));
        replicas.close_batch()
    }

    fn acknowledge(replicas: &mut Replicas, peer: &Peer, seq: u64) {
        peer.take(crate::peers::peer::WriteLimits::NONE, || 0, &mut Vec::new());
        peer.ack(Seq(seq));
        replicas.settle(|_| true, Stamp::ZERO);
    }

    fn is_confirmed(replicas: &Replicas, batch: u64) -> bool {
        replicas.unconfirmed(batch).next().is_none()
    }

    #[test]
    fn an_acknowledgement_confirms_its_batch_but_not_across_a_gap() {
        let mut replicas = Replicas::default();
        let peer = peer();
        let batches = [1, 2].map(|stamp| emit(&mut replicas, &peer, stamp));
        acknowledge(&mut replicas, &peer, 1);
        assert_eq!(batches.map(|batch| is_confirmed(&replicas, batch)), [true, false]);
        assert_eq!(replicas.begin_copy(|_| true), None);
        replicas.on_gap(&peer);
        acknowledge(&mut replicas, &peer, 2);
        assert!(!is_confirmed(&replicas, batches[1]));
        assert_eq!(replicas.begin_copy(|_| true).unwrap().oldest, Stamp(2));
    }

    #[test]
    fn a_copy_confirms_only_the_messages_from_before_it_began() {
        let mut replicas = Replicas::default();
        let peer = peer();
        let first = emit(&mut replicas, &peer, 1);
        replicas.begin_copy(|_| false).unwrap();
        replicas.end_copy(false);
        assert!(!is_confirmed(&replicas, first));
        replicas.begin_copy(|_| false).unwrap();
        let second = emit(&mut replicas, &peer, 2);
        assert_eq!(replicas.begin_copy(|_| false), None);
        replicas.end_copy(true);
        assert_eq!([first, second].map(|batch| is_confirmed(&replicas, batch)), [true, false]);
    }

    #[test]
    fn batches_beyond_the_limit_are_merged_and_never_confirmed_early() {
        let mut replicas = Replicas::default();
        let peer = peer();
        let count = 2 * MAX_SPANS as u64;
        let batches: Vec<_> = (1..=count).map(|stamp| emit(&mut replicas, &peer, stamp)).collect();
        assert_eq!(replicas.queues[0].spans.len(), MAX_SPANS);
        acknowledge(&mut replicas, &peer, count - 1);
        assert!(!is_confirmed(&replicas, *batches.last().unwrap()));
        acknowledge(&mut replicas, &peer, count);
        assert!(replicas.queues.is_empty());
    }
}
