//! The fault model for packets from one server to another, shared by the simulation and the relay.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// The extra delay of a reordered packet.
const HELD_BACK: Range<Duration> = Duration::from_millis(5)..Duration::from_millis(40);

/// The faults applied to packets from one server to another. The default has none.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rule {
    /// Whether all packets are dropped.
    pub cut: bool,
    /// The fraction of packets that are lost, from 0 to 1.
    pub loss: f64,
    /// The fraction of packets that are duplicated, from 0 to 1.
    pub duplicate: f64,
    /// The fraction of packets that are held back so that later ones overtake them, from 0 to 1.
    pub reorder: f64,
    /// The added latency. Each packet's delay is drawn from this range.
    pub delay: Range<Duration>,
}

/// One copy of a packet in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Copy {
    pub(crate) delay: Duration,
    /// Whether later packets may overtake it. All other packets keep their order.
    pub(crate) is_held_back: bool,
}

impl Rule {
    /// A rule that drops all packets.
    pub fn cut() -> Self {
        Self { cut: true, ..Self::default() }
    }

    /// The copies of one packet that arrive: none if it is lost, two if it is duplicated.
    pub(crate) fn copies(&self, random: &mut StdRng) -> impl Iterator<Item = Copy> {
        let mut happens = |part: f64| part > 0.0 && random.random_bool(part.min(1.0));
        let copies =
            if self.cut || happens(self.loss) { 0 } else { 1 + usize::from(happens(self.duplicate)) };
        (0..copies).map(|_| {
            let is_held_back = self.reorder > 0.0 && random.random_bool(self.reorder.min(1.0));
            let more = if is_held_back { between(&HELD_BACK, random) } else { Duration::ZERO };
            Copy { delay: between(&self.delay, random) + more, is_held_back }
        })
    }
}

/// A random duration from a range, or the range's start if it is empty.
pub(crate) fn between(range: &Range<Duration>, random: &mut StdRng) -> Duration {
    if range.is_empty() { range.start } else { random.random_range(range.clone()) }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn rules_drop_duplicate_reorder_and_delay_packets() {
        let mut random = StdRng::seed_from_u64(1);
        let mut copies = |rule: Rule| -> Vec<Vec<Copy>> {
            (0..1000).map(|_| rule.copies(&mut random).collect()).collect()
        };
        let lost = |copies: &[Vec<Copy>]| copies.iter().filter(|copies| copies.is_empty()).count();
        assert_eq!(lost(&copies(Rule::cut())), 1000);
        let usual = [Copy { delay: Duration::ZERO, is_held_back: false }];
        assert!(copies(Rule::default()).iter().all(|copies| copies == &usual));
        assert!((200..400).contains(&lost(&copies(Rule { loss: 0.3, ..Rule::default() }))));
        let twice = copies(Rule { duplicate: 0.5, ..Rule::default() });
        assert!((400..600).contains(&twice.iter().filter(|copies| copies.len() == 2).count()));
        let held = copies(Rule { reorder: 0.5, ..Rule::default() });
        let held = held.iter().flatten().filter(|copy| copy.is_held_back && copy.delay >= HELD_BACK.start);
        assert!((400..600).contains(&held.count()));
        let delay = Duration::from_millis(10)..Duration::from_millis(20);
        let slow = copies(Rule { delay: delay.clone(), ..Rule::default() });
        assert!(slow.iter().flatten().all(|copy| delay.contains(&copy.delay)));
    }
}
