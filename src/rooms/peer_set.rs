//! A set of peers (pure).

use std::fmt;

use smallvec::SmallVec;

use crate::base::ids::PeerSlot;

/// A bit set of peers. It does not allocate for slots below 128.
#[derive(Default)]
pub(crate) struct PeerSet(SmallVec<u64, 2>);

impl Clone for PeerSet {
    /// Several times as fast as the derived implementation. Every broadcast clones a set, unless it goes to all peers.
    fn clone(&self) -> Self {
        Self(SmallVec::from(&self.0[..]))
    }
}

impl PeerSet {
    /// Adds a peer. Returns whether it is new.
    pub(crate) fn insert(&mut self, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        if bank >= self.0.len() {
            self.0.resize(bank + 1, 0);
        }
        let is_new = self.0[bank] & bit == 0;
        self.0[bank] |= bit;
        is_new
    }

    /// Removes a peer. Returns whether it was present.
    pub(crate) fn remove(&mut self, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        let Some(word) = self.0.get_mut(bank) else { return false };
        let was_there = *word & bit != 0;
        *word &= !bit;
        was_there
    }

    pub(crate) fn contains(&self, slot: PeerSlot) -> bool {
        let (bank, bit) = bit_position(slot);
        self.0.get(bank).is_some_and(|word| word & bit != 0)
    }

    /// Adds the peers of another set.
    pub(crate) fn extend(&mut self, other: &Self) {
        for (bank, word) in other.0.iter().enumerate() {
            self.add_bank(bank, *word);
        }
    }

    /// Adds the peers in one 64-bit word of the bit set.
    #[inline]
    pub(crate) fn add_bank(&mut self, bank: usize, peers: u64) {
        if peers != 0 {
            if bank >= self.0.len() {
                self.0.resize(bank + 1, 0);
            }
            self.0[bank] |= peers;
        }
    }

    /// Whether every peer of another set is in this one.
    pub(crate) fn contains_all(&self, other: &Self) -> bool {
        other.0.iter().enumerate().all(|(bank, word)| word & !self.0.get(bank).copied().unwrap_or(0) == 0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// The peers, lowest slot first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = PeerSlot> + '_ {
        self.0.iter().enumerate().flat_map(|(bank, word)| {
            let rest = std::iter::successors(Some(*word), |word| Some(word & word.wrapping_sub(1)));
            rest.take_while(|word| *word != 0)
                .map(move |word| PeerSlot((bank * 64 + word.trailing_zeros() as usize) as u16))
        })
    }
}

impl fmt::Debug for PeerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|slot| slot.0)).finish()
    }
}

/// The index of a peer's 64-bit word, and its bit mask in that word.
pub(crate) fn bit_position(slot: PeerSlot) -> (usize, u64) {
    (usize::from(slot.0 / 64), 1 << (slot.0 % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_operations_work_across_word_boundaries() {
        let slots = [0, 1, 63, 64, 127, 128, 1000, u16::MAX].map(PeerSlot);
        let mut set = PeerSet::default();
        assert!(slots.iter().all(|slot| set.insert(*slot)) && !set.insert(PeerSlot(64)));
        assert_eq!(set.iter().collect::<Vec<_>>(), slots);
        assert_eq!(set.len(), slots.len());

        let mut small = PeerSet::default();
        small.insert(PeerSlot(63));
        assert!(set.contains_all(&small) && !small.contains_all(&set));
        assert!(set.contains(PeerSlot(63)) && set.remove(PeerSlot(63)) && !set.remove(PeerSlot(63)));
        assert!(!set.contains(PeerSlot(63)) && !small.contains(PeerSlot(1000)));
        assert!(!set.contains_all(&small));
        set.extend(&small);
        assert!(set.contains_all(&small) && !set.is_empty());
    }
}
