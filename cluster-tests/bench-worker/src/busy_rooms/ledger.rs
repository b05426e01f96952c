//! The messages of a step and their deliveries: order, count and latency. Times are microseconds since the start of the step.
//!
//! A client accepts a message only once, and only if it is a recipient. So if no delivery is missing in total, each client has all of its own.

use super::packets::Stamp;
use crate::Outcome;

/// This many members of a room take turns to emit.
pub(super) const AUTHORS: usize = 30;
/// The number of the quiet room. The busy ones follow.
pub(super) const QUIET_ROOM: usize = 0;
/// A delivery is late from this latency on.
const LIMIT_US: u64 = 250_000;
const BUCKET_US: u64 = 100;
/// Latencies above 20 s count as 20 s.
const BUCKETS: usize = 200_000;

#[derive(Default)]
pub(super) struct Ledger {
    /// The number of the first message. Lower ones are from earlier steps.
    first: u32,
    messages: Vec<Message>,
    /// This many messages are older than the limit.
    expired: usize,
    /// Deliveries in busy rooms that have missed the limit, whether or not they have arrived since.
    pub(super) late: u64,
    /// Deliveries to members that have not arrived.
    pub(super) missing: u64,
    /// Deliveries to all clients.
    pub(super) delivered: u64,
    pub(super) busy: Histogram,
    pub(super) quiet: Histogram,
}

struct Message {
    due_us: u64,
    room: u32,
    /// The members that have not received it within the limit.
    waiting: u32,
}

/// What one client may receive next.
pub(super) struct Recipient {
    room: usize,
    /// Whether it is in the room all the time. Otherwise only its order is checked.
    is_member: bool,
    /// The author whose messages it must not get.
    excluded: Option<usize>,
    /// The lowest number that each author's next message can have.
    next: [u32; AUTHORS],
    /// If messages may overtake each other: a bit for each one that it has got.
    seen: Option<Vec<u64>>,
}

impl Recipient {
    pub(super) fn member(room: usize, excluded: Option<usize>, is_ordered: bool) -> Self {
        Self { room, is_member: true, excluded, next: [0; AUTHORS], seen: (!is_ordered).then(Vec::new) }
    }

    pub(super) fn guest(room: usize) -> Self {
        Self { is_member: false, ..Self::member(room, None, true) }
    }
}

impl Ledger {
    pub(super) fn begin_step(&mut self) {
        *self = Self { first: self.next_number(), ..Self::default() };
    }

    /// Adds a message, and returns its number.
    pub(super) fn expect(&mut self, room: usize, recipients: usize, due_us: u64) -> u32 {
        let number = self.next_number();
        self.messages.push(Message { due_us, room: room as u32, waiting: recipients as u32 });
        self.missing += recipients as u64;
        number
    }

    /// Fails for a delivery that is repeated, out of order or misrouted.
    #[inline]
    pub(super) fn deliver(&mut self, to: &mut Recipient, stamp: Stamp, now_us: u64) -> Outcome<()> {
        let Stamp { author, number } = stamp;
        let next = to.next.get_mut(author).ok_or("a client received a message of an unknown author")?;
        if let Some(seen) = &mut to.seen {
            let (word, bit) = (number as usize / 64, 1 << (number % 64));
            seen.resize(seen.len().max(word + 1), 0);
            if seen[word] & bit != 0 {
                return Err(format!("duplicate: message {number} arrived twice").into());
            }
            seen[word] |= bit;
        } else if number < *next {
            let last = *next - 1;
            return Err(format!(
                "duplicate or wrong order: author {author}'s message {number} arrived after {last}"
            )
            .into());
        }
        *next = number.saturating_add(1);
        // A member's message from an earlier step has already counted as lost.
        let Some(index) = number.checked_sub(self.first) else { return Ok(()) };
        let message =
            self.messages.get_mut(index as usize).ok_or("a client received a message that nobody sent")?;
        if message.room as usize != to.room || to.excluded == Some(author) {
            return Err("a client received a message that was not addressed to it".into());
        }
        self.delivered += 1;
        if to.is_member {
            let latency_us = now_us.saturating_sub(message.due_us);
            message.waiting -= u32::from(latency_us < LIMIT_US);
            self.missing -= 1;
            let latencies = if to.room == QUIET_ROOM { &mut self.quiet } else { &mut self.busy };
            latencies.add(latency_us);
        }
        Ok(())
    }

    /// Counts the late deliveries of the messages that have become older than the limit.
    pub(super) fn expire(&mut self, now_us: u64) {
        while let Some(message) = self.messages.get(self.expired)
            && message.due_us + LIMIT_US <= now_us
        {
            if message.room as usize != QUIET_ROOM {
                self.late += u64::from(message.waiting);
            }
            self.expired += 1;
        }
    }

    fn next_number(&self) -> u32 {
        self.first + self.messages.len() as u32
    }
}

/// Counts latencies. A step has too many to keep them.
pub(super) struct Histogram(Vec<u64>);

impl Default for Histogram {
    fn default() -> Self {
        Self(vec![0; BUCKETS])
    }
}

impl Histogram {
    /// The quantile in milliseconds, rounded up to a bucket boundary. NaN for an empty histogram.
    pub(super) fn quantile_ms(&self, share: f64) -> f64 {
        let rank = (self.0.iter().sum::<u64>() as f64 * share).max(1.0);
        let mut seen = 0;
        let bucket = self.0.iter().position(|count| {
            seen += count;
            seen as f64 >= rank
        });
        bucket.map_or(f64::NAN, |bucket| ((bucket as u64 + 1) * BUCKET_US) as f64 / 1e3)
    }

    #[inline]
    fn add(&mut self, latency_us: u64) {
        self.0[((latency_us / BUCKET_US) as usize).min(BUCKETS - 1)] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_reordered_and_misrouted_messages_are_errors() {
        let mut ledger = Ledger::default();
        let [other, first, second] = [4, 3, 3].map(|author| Stamp { author, number: ledger.expect(1, 2, 0) });
        let mut member = Recipient::member(1, None, true);
        ledger.deliver(&mut member, second, 0).unwrap();
        ledger.deliver(&mut member, other, 0).unwrap();
        assert!(ledger.deliver(&mut member, second, 0).is_err());
        assert!(ledger.deliver(&mut member, first, 0).is_err());
        assert!(ledger.deliver(&mut Recipient::member(2, None, true), first, 0).is_err());
        assert!(ledger.deliver(&mut Recipient::member(1, Some(3), true), first, 0).is_err());
        ledger.begin_step();
        assert!(ledger.deliver(&mut member, second, 0).is_err());
    }

    #[test]
    fn a_missing_delivery_is_late_and_no_guest_makes_up_for_it() {
        let mut ledger = Ledger::default();
        let stamp = Stamp { author: 0, number: ledger.expect(1, 3, 0) };
        ledger.deliver(&mut Recipient::member(1, None, true), stamp, 950).unwrap();
        ledger.deliver(&mut Recipient::guest(1), stamp, 950).unwrap();
        ledger.expire(LIMIT_US - 1);
        assert_eq!(ledger.late, 0);
        ledger.deliver(&mut Recipient::member(1, None, true), stamp, LIMIT_US).unwrap();
        ledger.expire(LIMIT_US);
        assert_eq!((ledger.late, ledger.missing, ledger.delivered), (2, 1, 3));
        assert_eq!([0.5, 0.99].map(|share| ledger.busy.quantile_ms(share)), [1.0, 250.1]);
    }
}
