//! A set of sequence numbers, stored as ranges.

use std::collections::VecDeque;
use std::ops::Range;

/// The ranges are non-empty and ascending, and neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct Ranges(VecDeque<Range<u64>>);

impl Ranges {
    /// The number of ranges.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds numbers. Some of them may be in the set already.
    pub(super) fn add(&mut self, mut new: Range<u64>) {
        if new.is_empty() {
            return;
        }
        let from = self.0.partition_point(|range| range.end < new.start);
        while let Some(range) = self.0.get(from).filter(|range| range.start <= new.end) {
            new = new.start.min(range.start)..new.end.max(range.end);
            self.0.remove(from);
        }
        self.0.insert(from, new);
    }

    /// How many numbers of `of` are not in the set.
    pub(super) fn missing_in(&self, of: Range<u64>) -> u64 {
        let from = self.0.partition_point(|range| range.end <= of.start);
        let within = self.0.iter().skip(from).take_while(|range| range.start < of.end);
        let common = within.map(|range| range.end.min(of.end) - range.start.max(of.start)).sum::<u64>();
        of.end.saturating_sub(of.start) - common
    }

    /// Removes the numbers up to `last`.
    pub(super) fn forget(&mut self, last: u64) {
        while let Some(range) = self.0.front_mut().filter(|range| range.start <= last) {
            if range.end > last + 1 {
                range.start = last + 1;
                return;
            }
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::tests::cases;

    #[test]
    fn follows_a_plain_set() {
        cases(256, |random| {
            let (mut ranges, mut plain, mut forgotten) = (Ranges::default(), BTreeSet::new(), 0);
            for _ in 0..random.int_in_range(0..=39)? {
                let start = random.int_in_range(0..=59)?;
                if random.arbitrary()? {
                    forgotten = forgotten.max(start / 2);
                    ranges.forget(forgotten);
                    plain.retain(|number| *number > forgotten);
                } else {
                    let new = start..start + random.int_in_range(0..=8)?;
                    ranges.add(new.clone());
                    plain.extend(new);
                }
                let from = random.int_in_range(0..=59)?;
                let of = from..from + random.int_in_range(0..=19)?;
                let missing = of.clone().filter(|number| !plain.contains(number)).count() as u64;
                assert_eq!(ranges.missing_in(of), missing);
                assert!(ranges.0.iter().zip(ranges.0.iter().skip(1)).all(|(one, next)| one.end < next.start));
                assert!(ranges.0.iter().all(|range| !range.is_empty()));
            }
            Ok(())
        });
    }
}
