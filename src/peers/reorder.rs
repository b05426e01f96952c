//! The reorder buffer: holds messages back, so that a client that has just joined a room receives all messages in order (pure).
//!
//! The peer may have emitted a message to the room before it knew of the join. It sends this message late, after newer messages that the
//! client receives for another reason. So the newer messages are held until the peer acknowledges a barrier, which confirms that it knows
//! the room.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::base::ids::Seq;

/// The buffer limit, in bytes. Above it, all held messages are delivered.
const MAX_BYTES: usize = 4 << 20;

/// An unacknowledged barrier may be sent again after this time.
const ASK_AGAIN_US: u64 = 1_000_000;

/// The held messages from one peer. If the link ends, they are kept for the next one.
///
/// When a message has to be held, the link sends a barrier and calls [`ask`](Self::ask). It calls [`add`](Self::add) for this message and
/// all further ones, until the peer acknowledges the barrier ([`known`](Self::known)) or the wait times out ([`end`](Self::end)). Then
/// [`next`](Self::next) returns the messages in order.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffer {
    /// The peer knows every room that was opened on this server before this time.
    known_us: u64,
    /// When the barrier was sent. `None` if no acknowledgement is expected.
    asked_us: Option<u64>,
    messages: VecDeque<Numbered>,
    /// How many messages at the front are ready for delivery.
    free: usize,
    /// The bytes of all messages.
    bytes: usize,
    /// The lowest sequence number of a held message. `None` if the buffer is empty.
    pub(super) first: Option<Seq>,
}

/// A numbered frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Numbered {
    pub(crate) seq: Seq,
    /// Set for a message that was sent late: the sequence number of the frame that it precedes, and its rank among the late messages. From
    /// [`Header::Backdated`](crate::quic::wire::Header::Backdated).
    pub(crate) earlier: Option<(Seq, u64)>,
    /// The frame without its length field.
    pub(crate) frame: Bytes,
    /// When the message arrived.
    pub(crate) came_us: u64,
    /// The time of the most recent room opening on this server when the message arrived.
    pub(crate) opened_us: u64,
    /// Set if the message was late when it arrived. Clients that have connected since this time do not receive it.
    pub(crate) late_us: Option<u64>,
}

impl Numbered {
    /// A message that was sent late sorts before the frame that it names.
    fn place(&self) -> (Seq, u64) {
        self.earlier.unwrap_or((self.seq, u64::MAX))
    }
}

impl ReorderBuffer {
    /// Whether to send a barrier now, because the peer may not know a room that was opened locally at `opened_us`.
    pub(crate) fn must_ask(&self, opened_us: u64, now_us: impl FnOnce() -> u64) -> bool {
        let may_ask = || self.asked_us.is_none_or(|asked_us| now_us() > asked_us + ASK_AGAIN_US);
        opened_us >= self.known_us && opened_us > 0 && may_ask()
    }

    /// Records that a barrier is sent now, to find out when the peer knows all rooms of this server.
    pub(crate) fn ask(&mut self, now_us: u64) {
        self.asked_us = Some(now_us);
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
    pub(crate) fn known(&mut self, until_us: u64) {
        self.known_us = self.known_us.max(until_us);
        if self.asked_us.take_if(|asked_us| *asked_us <= until_us).is_some() {
            self.end();
            // A message that was sent late only waits for the messages before it.
            let waits = |message: &Numbered| message.earlier.is_none() && message.opened_us >= self.known_us;
            self.free = self.messages.iter().position(waits).unwrap_or(self.free);
        }
    }

    /// Releases all held messages.
    pub(crate) fn end(&mut self) {
        self.messages.make_contiguous().sort_by_key(Numbered::place);
        self.free = self.messages.len();
    }

    /// The link has ended, so the acknowledgement will not arrive. The next link sends a new barrier.
    pub(crate) fn link_ended(&mut self) {
        self.asked_us = None;
    }

    /// Releases all messages after frames from the peer were lost, because the acknowledgement may have been among them.
    pub(crate) fn forget(&mut self) {
        self.asked_us = None;
        self.end();
    }

    /// Whether [`next`](Self::next) returns messages. All of them must be taken before the next frame is read.
    pub(crate) fn is_over(&self) -> bool {
        self.free > 0
    }

    /// Takes the next message that is ready for delivery.
    pub(crate) fn next(&mut self) -> Option<Numbered> {
        self.free = self.free.checked_sub(1)?;
        let message = self.messages.pop_front()?;
        self.bytes -= message.frame.len();
        if self.free == 0 {
            self.first = self.messages.iter().map(|message| message.seq).min();
        }
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64, earlier: Option<(u64, u64)>, opened_us: u64) -> Numbered {
        let (frame, earlier) = (vec![0; 1].into(), earlier.map(|(than, place)| (Seq(than), place)));
        Numbered { seq: Seq(seq), earlier, frame, came_us: 0, opened_us, late_us: None }
    }

    fn order(held: &mut ReorderBuffer) -> Vec<u64> {
        std::iter::from_fn(|| held.next()).map(|message| message.seq.0).collect()
    }

    #[test]
    fn what_comes_late_goes_before_the_message_that_it_names() {
        let mut held = ReorderBuffer::default();
        assert!(!held.must_ask(0, || 6), "no room was ever opened");
        assert!(held.must_ask(5, || 6));
        held.ask(7);
        let late = [(6, Some((4, 20))), (7, Some((5, 30))), (8, Some((4, 10)))];
        for (seq, earlier) in [(3, None), (4, None), (5, None)].into_iter().chain(late) {
            held.add(message(seq, earlier, 5));
        }
        held.known(6);
        assert!(!held.is_over() && held.is_waiting() && held.first == Some(Seq(3)), "an older ack");
        held.known(7);
        assert!(held.is_over());
        assert_eq!(order(&mut held), [3, 8, 6, 4, 7, 5]);
        assert!(
            !held.is_waiting() && held.first.is_none() && !held.must_ask(6, || 9) && held.must_ask(7, || 9)
        );
    }

    #[test]
    fn after_a_further_join_messages_wait_for_the_next_answer() {
        let mut held = ReorderBuffer::default();
        held.ask(7);
        for (seq, opened_us) in [(1, 5), (2, 5), (3, 8), (4, 8)] {
            held.add(message(seq, None, opened_us));
        }
        held.add(message(5, Some((2, 10)), 8));
        held.known(7);
        assert_eq!(order(&mut held), [1, 5, 2]);
        assert!(held.is_waiting() && !held.is_over() && held.first == Some(Seq(3)) && held.must_ask(8, || 9));
        held.ask(9);
        held.known(9);
        assert_eq!(order(&mut held), [3, 4]);
    }

    #[test]
    fn at_the_limit_messages_wait_no_longer_until_the_answer() {
        let mut held = ReorderBuffer::default();
        held.ask(7);
        held.add(Numbered { frame: vec![0; MAX_BYTES].into(), ..message(1, None, 5) });
        assert!(!held.is_full());
        held.add(message(2, None, 5));
        assert!(held.is_full() && !held.is_over());
        held.end();
        assert!(held.is_over() && order(&mut held) == [1, 2] && !held.is_over());
        assert!(!held.must_ask(9, || 10), "a barrier is pending");
        assert!(held.must_ask(9, || 8 + ASK_AGAIN_US));
        held.forget();
        assert!(held.must_ask(9, || 10));
    }
}
