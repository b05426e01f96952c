//! The reorder buffer: holds messages back, so that a client that has just joined a room receives all messages in order (pure).
//!
//! The peer may have emitted a message to the room before it knew of the join. It sends this message late, after newer messages that the
//! client receives for another reason, and after server events whose handlers may leave the room. So those are held until the peer
//! acknowledges a barrier, which confirms that it knows the room.
//!
//! If the network fails during that wait, the held messages are released, and rooms can be out of order with each other for about 4 s.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::base::ids::Seq;

/// The buffer limit, in bytes. Above it, all held messages are delivered.
const MAX_BYTES: usize = 4 << 20;

/// An unacknowledged barrier may be sent again after this time.
const BARRIER_RETRY_US: u64 = 1_000_000;

/// The held messages from one peer. If the link ends, they are kept for the next one.
///
/// When a message has to be held, the link sends a barrier and calls [`barrier_sent`](Self::barrier_sent). It calls [`add`](Self::add) for
/// this message and all further ones, until the peer acknowledges the barrier ([`barrier_acked`](Self::barrier_acked)) or the wait times
/// out ([`release_all`](Self::release_all)). Then [`next`](Self::next) returns the messages in order.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffer {
    /// The peer knows every room that was opened on this server before this time.
    known_us: u64,
    /// When the barrier was sent. `None` if no acknowledgement is expected.
    barrier_us: Option<u64>,
    messages: VecDeque<Numbered>,
    /// How many messages at the front are ready for delivery.
    ready: usize,
    /// The bytes of all messages.
    bytes: usize,
    /// The lowest sequence number of a held message. `None` if the buffer is empty.
    pub(super) first: Option<Seq>,
}

/// A numbered frame, or a volatile message with the number of the frame before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Numbered {
    pub(crate) seq: Seq,
    /// Set for a message that was sent late: the sequence number of the frame that it precedes, and its rank among the late messages. From
    /// [`Header::Backdated`](crate::quic::wire::Header::Backdated).
    pub(crate) backdated: Option<(Seq, u64)>,
    /// The frame without its length field.
    pub(crate) frame: Bytes,
    /// When the message arrived.
    pub(crate) arrived_us: u64,
    /// The time of the most recent room opening on this server when the message arrived.
    pub(crate) opened_us: u64,
    /// Set if the message was late when it arrived. Clients that have connected since this time do not receive it.
    pub(crate) late_us: Option<u64>,
}

impl Numbered {
    /// A message that was sent late sorts before the frame that it names.
    fn sort_key(&self) -> (Seq, u64) {
        self.backdated.unwrap_or((self.seq, u64::MAX))
    }
}

impl ReorderBuffer {
    /// Whether to send a barrier now, because the peer may not know a room that was opened locally at `opened_us`.
    pub(crate) fn needs_barrier(&self, opened_us: u64, now_us: impl FnOnce() -> u64) -> bool {
        let may_send = || self.barrier_us.is_none_or(|barrier_us| now_us() > barrier_us + BARRIER_RETRY_US);
        opened_us >= self.known_us && opened_us > 0 && may_send()
    }

    /// Records that a barrier is sent now, to find out when the peer knows all rooms of this server.
    pub(crate) fn barrier_sent(&mut self, now_us: u64) {
        self.barrier_us = Some(now_us);
    }

    /// Whether messages are held. Then all further messages have to be held, too.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.messages.is_empty()
    }

    pub(crate) fn add(&mut self, message: Numbered) {
        self.bytes += message.frame.len();
        self.first.get_or_insert(message.seq);
        self.messages.push_back(message);
    }

    /// Whether more than [`MAX_BYTES`] are held.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    /// Applies a barrier acknowledgement: the peer knows all rooms opened before `until_us`. Messages that arrived after a later room was
    /// opened stay held.
    pub(crate) fn barrier_acked(&mut self, until_us: u64) {
        self.known_us = self.known_us.max(until_us);
        if self.barrier_us.take_if(|barrier_us| *barrier_us <= until_us).is_some() {
            self.release_all();
            // A message that was sent late only waits for the messages before it.
            let waits =
                |message: &Numbered| message.backdated.is_none() && message.opened_us >= self.known_us;
            self.ready = self.messages.iter().position(waits).unwrap_or(self.ready);
        }
    }

    /// Releases all held messages.
    pub(crate) fn release_all(&mut self) {
        self.messages.make_contiguous().sort_by_key(Numbered::sort_key);
        self.ready = self.messages.len();
    }

    /// The link has ended, so the acknowledgement will not arrive. The next link sends a new barrier.
    pub(crate) fn link_ended(&mut self) {
        self.barrier_us = None;
    }

    /// Releases all messages after frames from the peer were lost, because the acknowledgement may have been among them.
    pub(crate) fn forget(&mut self) {
        self.barrier_us = None;
        self.release_all();
    }

    /// Whether [`next`](Self::next) returns messages. All of them must be taken before the next frame is read.
    pub(crate) fn has_ready(&self) -> bool {
        self.ready > 0
    }

    /// Takes the next message that is ready for delivery.
    pub(crate) fn next(&mut self) -> Option<Numbered> {
        self.ready = self.ready.checked_sub(1)?;
        let message = self.messages.pop_front()?;
        self.bytes -= message.frame.len();
        if self.ready == 0 {
            self.first = self.messages.iter().map(|message| message.seq).min();
        }
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64, backdated: Option<(u64, u64)>, opened_us: u64) -> Numbered {
        let (frame, backdated) = (vec![0; 1].into(), backdated.map(|(than, rank)| (Seq(than), rank)));
        Numbered { seq: Seq(seq), backdated, frame, arrived_us: 0, opened_us, late_us: None }
    }

    fn drain(buffer: &mut ReorderBuffer) -> Vec<u64> {
        std::iter::from_fn(|| buffer.next()).map(|message| message.seq.0).collect()
    }

    #[test]
    fn a_backdated_message_sorts_before_the_frame_that_it_names() {
        let mut buffer = ReorderBuffer::default();
        assert!(!buffer.needs_barrier(0, || 6), "no room was ever opened");
        assert!(buffer.needs_barrier(5, || 6));
        buffer.barrier_sent(7);
        let late = [(6, Some((4, 20))), (7, Some((5, 30))), (8, Some((4, 10)))];
        for (seq, backdated) in [(3, None), (4, None), (5, None)].into_iter().chain(late) {
            buffer.add(message(seq, backdated, 5));
        }
        buffer.barrier_acked(6);
        assert!(!buffer.has_ready() && buffer.is_waiting() && buffer.first == Some(Seq(3)), "an older ack");
        buffer.barrier_acked(7);
        assert!(buffer.has_ready());
        assert_eq!(drain(&mut buffer), [3, 8, 6, 4, 7, 5]);
        assert!(
            !buffer.is_waiting()
                && buffer.first.is_none()
                && !buffer.needs_barrier(6, || 9)
                && buffer.needs_barrier(7, || 9)
        );
    }

    #[test]
    fn after_a_further_join_messages_wait_for_the_next_barrier_ack() {
        let mut buffer = ReorderBuffer::default();
        buffer.barrier_sent(7);
        for (seq, opened_us) in [(1, 5), (2, 5), (3, 8), (4, 8)] {
            buffer.add(message(seq, None, opened_us));
        }
        buffer.add(message(5, Some((2, 10)), 8));
        buffer.barrier_acked(7);
        assert_eq!(drain(&mut buffer), [1, 5, 2]);
        assert!(
            buffer.is_waiting()
                && !buffer.has_ready()
                && buffer.first == Some(Seq(3))
                && buffer.needs_barrier(8, || 9)
        );
        buffer.barrier_sent(9);
        buffer.barrier_acked(9);
        assert_eq!(drain(&mut buffer), [3, 4]);
    }

    #[test]
    fn a_full_buffer_is_released_without_the_barrier_ack() {
        let mut buffer = ReorderBuffer::default();
        buffer.barrier_sent(7);
        buffer.add(Numbered { frame: vec![0; MAX_BYTES].into(), ..message(1, None, 5) });
        assert!(!buffer.is_full());
        buffer.add(message(2, None, 5));
        assert!(buffer.is_full() && !buffer.has_ready());
        buffer.release_all();
        assert!(buffer.has_ready() && drain(&mut buffer) == [1, 2] && !buffer.has_ready());
        assert!(!buffer.needs_barrier(9, || 10), "a barrier is pending");
        assert!(buffer.needs_barrier(9, || 8 + BARRIER_RETRY_US));
        buffer.forget();
        assert!(buffer.needs_barrier(9, || 10));
    }
}
