//! The recent distinct bytes from the owner, of which both ends of a trunk have the same copy (pure).

use std::ops::Range;

/// A position counts all bytes that were ever appended.
#[derive(Debug, Default)]
pub(super) struct History {
    start: u64,
    bytes: Vec<u8>,
}

impl History {
    pub(super) fn start(&self) -> u64 {
        self.start
    }

    pub(super) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The range must be within the history.
    pub(super) fn get(&self, range: Range<u64>) -> &[u8] {
        &self.bytes[(range.start - self.start) as usize..(range.end - self.start) as usize]
    }

    pub(super) fn has_at(&self, position: u64, bytes: &[u8]) -> bool {
        self.bytes[(position - self.start) as usize..].starts_with(bytes)
    }

    pub(super) fn append(&mut self, bytes: &[u8]) {
        let needed = self.bytes.len() + bytes.len();
        // The limit is a power of two, so the capacity stays within it.
        self.bytes.reserve_exact(needed.next_power_of_two() - self.bytes.len());
        self.bytes.extend_from_slice(bytes);
    }

    pub(super) fn trim(&mut self, bytes: usize) {
        self.start += bytes as u64;
        self.bytes.drain(..bytes);
        self.bytes.shrink_to(4 * self.bytes.len());
    }
}
