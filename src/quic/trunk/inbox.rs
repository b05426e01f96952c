//! The unread data of one channel (pure).
//!
//! A reader that keeps up holds only ranges of the history. One that lags gets copies when those bytes leave the history, so it never
//! retains more than its own data. Lagging channels with the same data share their copies.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use super::history::History;
use crate::base::hash::HashMap;

/// The unit in which copies are shared.
const PAGE_BYTES: u64 = 4 << 10;
/// At this number, the ranges are replaced with copies. A range can take more memory than its data.
const MAX_RANGES: usize = 1024;
/// An empty inbox keeps room for this many entries.
const IDLE_ENTRIES: usize = 4;

/// Copies of whole pages of the history, by position.
pub(super) type Pages = HashMap<u64, Bytes>;

/// The fields are in the order of the data.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    copies: VecDeque<Bytes>,
    /// Joins small copies.
    last_copy: Vec<u8>,
    ranges: VecDeque<Range<u64>>,
}

impl Inbox {
    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty() && self.last_copy.is_empty() && self.ranges.is_empty()
    }

    /// Only for an inbox without ranges.
    pub(super) fn push_bytes(&mut self, bytes: &[u8]) {
        self.last_copy.extend_from_slice(bytes);
        if self.last_copy.len() as u64 >= PAGE_BYTES {
            self.seal();
        }
    }

    pub(super) fn push_range(&mut self, range: Range<u64>, history: &History) {
        match self.ranges.back_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ if range.is_empty() => {}
            _ => self.ranges.push_back(range),
        }
        if self.ranges.len() >= MAX_RANGES {
            self.detach(history, history.end(), &mut Pages::default());
        }
    }

    /// Makes the inbox independent of the history before `position`.
    pub(super) fn detach(&mut self, history: &History, position: u64, pages: &mut Pages) {
        if self.ranges.iter().all(|range| range.start >= position) {
            return;
        }
        for Range { mut start, end } in take(&mut self.ranges) {
            while start < end {
                let next = end.min((start + 1).next_multiple_of(PAGE_BYTES));
                let bytes = history.get(start..next);
                if next - start == PAGE_BYTES {
                    self.seal();
                    self.copies.push_back(
                        pages.entry(start).or_insert_with(|| Bytes::copy_from_slice(bytes)).clone(),
                    );
                } else {
                    self.push_bytes(bytes);
                }
                start = next;
            }
        }
    }

    /// Moves as much as fits into `buffer`, and returns its length.
    pub(super) fn read(&mut self, history: &History, buffer: &mut impl BufMut) -> usize {
        let room = buffer.remaining_mut();
        let mut put = |bytes: &[u8]| {
            let length = bytes.len().min(buffer.remaining_mut());
            buffer.put_slice(&bytes[..length]);
            length
        };
        loop {
            if let Some(copy) = self.copies.front_mut() {
                copy.advance(put(copy));
                if !copy.is_empty() {
                    break;
                }
                self.copies.pop_front();
            } else if !self.last_copy.is_empty() {
                self.seal();
            } else if let Some(range) = self.ranges.front_mut() {
                range.start += put(history.get(range.clone())) as u64;
                if !range.is_empty() {
                    break;
                }
                self.ranges.pop_front();
            } else {
                self.copies.shrink_to(IDLE_ENTRIES);
                self.ranges.shrink_to(IDLE_ENTRIES);
                break;
            }
        }
        room - buffer.remaining_mut()
    }

    fn seal(&mut self) {
        if !self.last_copy.is_empty() {
            self.copies.push_back(take(&mut self.last_copy).into_boxed_slice().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_inboxes_keep_only_their_own_bytes_and_share_whole_pages() {
        let mut history = History::default();
        let data: Vec<u8> = (0..10 * PAGE_BYTES).map(|index| (index % 251) as u8).collect();
        history.append(&data);
        let mut pages = Pages::default();
        let ranges = [5..3 * PAGE_BYTES, 9..3 * PAGE_BYTES + 1, 7 * PAGE_BYTES..7 * PAGE_BYTES + 3];
        let inboxes = ranges.clone().map(|range| {
            let mut inbox = Inbox::default();
            inbox.push_range(range, &history);
            inbox.detach(&history, history.end(), &mut pages);
            inbox
        });
        assert_eq!(pages.len(), 2);
        assert_eq!(inboxes[0].copies[1].as_ptr(), inboxes[1].copies[1].as_ptr());
        for (mut inbox, range) in inboxes.into_iter().zip(ranges) {
            let mut read = Vec::new();
            inbox.read(&History::default(), &mut read);
            assert_eq!(read, history.get(range));
        }
    }

    #[test]
    fn many_small_ranges_become_a_copy() {
        let (mut history, mut inbox, mut read) = (History::default(), Inbox::default(), Vec::new());
        history.append(b"abc");
        (0..=MAX_RANGES).for_each(|_| inbox.push_range(0..2, &history));
        assert_eq!(inbox.ranges.len(), 1);
        inbox.read(&history, &mut read);
        assert_eq!(read, b"ab".repeat(MAX_RANGES + 1));
    }
}
