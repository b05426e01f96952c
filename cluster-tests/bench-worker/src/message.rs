//! The message format: a sequence number with flags, a length, and JSON up to the measured size.

use crate::Outcome;
use crate::payload::MAX;

/// Header size in bytes: the word and the length.
pub(crate) const HEAD: usize = 12;
/// The receiver echoes the message immediately.
pub(crate) const BACK: u64 = 1 << 63;
/// Part of a stream with consecutive sequence numbers.
pub(crate) const STREAM: u64 = 1 << 62;
/// Probes whether a receiver is listening.
pub(crate) const PROBE: u64 = 1 << 61;

/// One message, without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    /// The sequence number and the flags.
    pub(crate) word: u64,
    /// The total size in bytes, including the header.
    pub(crate) bytes: usize,
}

impl Message {
    /// Appends the encoded message.
    pub(crate) fn write(self, to: &mut Vec<u8>) {
        to.extend_from_slice(&self.word.to_le_bytes());
        to.extend_from_slice(&(self.bytes as u32).to_le_bytes());
        crate::payload::write(self.number(), self.bytes.saturating_sub(HEAD), to);
    }

    /// The encoded message.
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes);
        self.write(&mut bytes);
        bytes
    }

    /// Decodes a complete message; `None` if it is invalid.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        Self::head(bytes).filter(|message| message.bytes == bytes.len())
    }

    fn head(bytes: &[u8]) -> Option<Self> {
        let word = u64::from_le_bytes(*bytes.first_chunk()?);
        let length = u32::from_le_bytes(*bytes.get(8..)?.first_chunk()?) as usize;
        Some(Self { word, bytes: length })
    }

    /// The sequence number without the flags.
    pub(crate) fn number(self) -> u64 {
        self.word & (PROBE - 1)
    }

    /// Whether this flag is set.
    pub(crate) fn is(self, mark: u64) -> bool {
        self.word & mark != 0
    }
}

/// Splits a byte stream into messages.
#[derive(Default)]
pub(crate) struct Cutter {
    /// A partially received message.
    rest: Vec<u8>,
}

impl Cutter {
    /// Yields each message that these bytes complete.
    ///
    /// # Errors
    /// An invalid message length.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], sink: &dyn Fn(Message)) -> Outcome<()> {
        while !self.rest.is_empty() && !bytes.is_empty() {
            let wanted = Message::head(&self.rest).map_or(Ok(HEAD), size)?;
            let take = (wanted - self.rest.len()).min(bytes.len());
            self.rest.extend_from_slice(&bytes[..take]);
            bytes = &bytes[take..];
            if let Some(message) = Message::head(&self.rest)
                && size(message)? == self.rest.len()
            {
                sink(message);
                self.rest.clear();
            }
        }
        while let Some(message) = Message::head(bytes) {
            let Some((_, after)) = bytes.split_at_checked(size(message)?) else { break };
            sink(message);
            bytes = after;
        }
        self.rest.extend_from_slice(bytes);
        Ok(())
    }
}

fn size(message: Message) -> Outcome<usize> {
    let fits = (HEAD..=MAX).contains(&message.bytes);
    fits.then_some(message.bytes)
        .ok_or_else(|| format!("unreadable message: it says that it has {} bytes", message.bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn messages_come_whole_however_the_stream_is_cut() {
        let messages: Vec<Message> =
            (0..20).map(|word| Message { word, bytes: HEAD + (word as usize * 7) % 90 }).collect();
        let mut bytes = Vec::new();
        messages.iter().for_each(|message| message.write(&mut bytes));
        for size in 1..bytes.len() {
            let (seen, mut cutter) = (RefCell::new(Vec::new()), Cutter::default());
            for chunk in bytes.chunks(size) {
                cutter.feed(chunk, &|message| seen.borrow_mut().push(message)).unwrap();
            }
            assert_eq!(*seen.borrow(), messages, "cut by {size}");
        }
    }

    #[test]
    fn a_length_that_no_message_has_is_an_error() {
        let bytes = [0xff; HEAD];
        assert!(Cutter::default().feed(&bytes, &|_| ()).is_err());
    }
}
