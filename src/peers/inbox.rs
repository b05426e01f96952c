//! Classifies a peer's frames as new, duplicate or lost, by sequence number (pure). No frame is accepted twice.

use crate::base::ids::Seq;
use crate::quic::wire::Resume;

/// The receive state for numbered frames from one incarnation of a peer.
///
/// A link calls [`start`](Self::start) with its first sequence number, and [`jump`](Self::jump) when the peer skips numbers.
/// [`accept`](Self::accept) is called for every numbered frame. Sequence numbers are at most [`MAX_FIRST`](crate::quic::wire::MAX_FIRST),
/// which is checked where frames are read.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The epoch of the peer's outbox. None before the first link.
    epoch: Option<u64>,
    /// The sequence number of the last received frame.
    pub(super) received: Seq,
    /// How many of the next frames are retransmitted duplicates.
    duplicates: u64,
}

impl Inbox {
    /// Whether the frames received so far belong to this epoch of the peer's outbox.
    pub(crate) fn is_of(&self, epoch: u64) -> bool {
        self.epoch == Some(epoch)
    }

    /// The [`Resume`] to send to the peer on a new link. `own_epoch` is the epoch of the outbox for the peer.
    pub(crate) fn resume(&self, own_epoch: u64) -> Resume {
        Resume { epoch: own_epoch, received: self.epoch.map(|epoch| (epoch, self.received.0)) }
    }

    /// Begins a link, given the epoch of the peer's outbox and the first sequence number. Returns how many frames before it are lost.
    pub(crate) fn start(&mut self, epoch: u64, first: Seq) -> u64 {
        if self.epoch == Some(epoch) {
            return self.skip_to(first);
        }
        // The peer has a new outbox, and has counted the frames that were lost with the old one.
        *self = Self { epoch: Some(epoch), received: Seq(first.0.saturating_sub(1)), duplicates: 0 };
        0
    }

    /// Skips to a higher sequence number on the same link. Returns how many frames before it are lost, or `None` if the number is not
    /// higher, which is a protocol violation.
    pub(crate) fn jump(&mut self, first: Seq) -> Option<u64> {
        let next = self.received.next().0 - self.duplicates;
        (first.0 > next).then(|| self.skip_to(first))
    }

    fn skip_to(&mut self, first: Seq) -> u64 {
        let expected = self.received.next().0;
        let lost = first.0.saturating_sub(expected);
        self.duplicates = expected.saturating_sub(first.0);
        self.received = Seq(self.received.0 + lost);
        lost
    }

    /// Counts a received frame. Returns false if it is a duplicate.
    pub(crate) fn accept(&mut self) -> bool {
        let is_new = self.duplicates == 0;
        if is_new {
            self.received = self.received.next();
        } else {
            self.duplicates -= 1;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_start_yields_duplicates_and_a_later_one_a_gap() {
        let mut inbox = Inbox::default();
        assert_eq!(inbox.resume(5), Resume { epoch: 5, received: None });
        assert_eq!(inbox.start(1, Seq(1)), 0);
        assert_eq!([inbox.accept(), inbox.accept()], [true; 2]);
        assert_eq!(inbox.resume(5).received, Some((1, 2)));

        assert_eq!(inbox.start(1, Seq(2)), 0);
        assert_eq!([inbox.accept(), inbox.accept()], [false, true]);
        assert_eq!(inbox.received, Seq(3));

        assert_eq!(inbox.start(1, Seq(10)), 6);
        assert_eq!((inbox.accept(), inbox.received), (true, Seq(10)));
    }

    #[test]
    fn a_link_may_jump_forward_but_never_back() {
        let mut inbox = Inbox::default();
        inbox.start(1, Seq(1));
        assert_eq!((inbox.jump(Seq(1)), inbox.jump(Seq(4))), (None, Some(3)));
        assert_eq!((inbox.accept(), inbox.received, inbox.jump(Seq(4))), (true, Seq(4), None));
        // Jumps within the duplicates, and beyond them.
        assert_eq!(inbox.start(1, Seq(2)), 0);
        assert_eq!((inbox.jump(Seq(2)), inbox.jump(Seq(4))), (None, Some(0)));
        assert_eq!([inbox.accept(), inbox.accept()], [false, true]);
        assert_eq!(inbox.start(1, Seq(3)), 0);
        assert_eq!((inbox.jump(Seq(9)), inbox.accept(), inbox.received), (Some(3), true, Seq(9)));
    }

    #[test]
    fn a_new_epoch_resets_the_sequence() {
        let mut inbox = Inbox::default();
        inbox.start(1, Seq(1));
        inbox.accept();
        assert_eq!(inbox.start(2, Seq(40)), 0);
        assert_eq!((inbox.accept(), inbox.received), (true, Seq(40)));
    }
}
