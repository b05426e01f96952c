//! Splits the batches in a WebSocket's output into one frame for each packet (pure). The socketioxide adapter joins them.

use memchr::{memchr, memchr_iter};

use super::frames::TEXT;
use crate::engine::backlog::fill::SEPARATOR;

/// No further frames are copied beyond this size, which limits what a stalled connection holds.
const MAX_COPIED_BYTES: usize = 64 << 10;

/// What to write for the beginning of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Split {
    /// This many bytes, as they are.
    Unchanged(usize),
    /// These frames, in the place of this many bytes.
    Replaced(usize, Vec<u8>),
}

/// `bytes` begins with a frame. A frame of 64 KiB or more cannot be a batch, and is not copied.
pub(super) fn split(bytes: &[u8]) -> Split {
    if memchr(SEPARATOR, bytes).is_none() {
        return Split::Unchanged(bytes.len());
    }
    let (mut frames, mut at) = (Vec::with_capacity(bytes.len().min(MAX_COPIED_BYTES) * 9 / 8), 0);
    while at < MAX_COPIED_BYTES
        && let Some((header, length)) = lengths(&bytes[at..])
    {
        let end = at.saturating_add(header).saturating_add(length);
        if end > bytes.len() || length > usize::from(u16::MAX) {
            return if at == 0 {
                Split::Unchanged(end.min(bytes.len()))
            } else {
                Split::Replaced(at, frames)
            };
        }
        let payload = &bytes[at + header..end];
        match arguments_at(payload).filter(|_| bytes[at] == TEXT) {
            Some(skipped) => {
                let mut from = 0;
                for to in memchr_iter(SEPARATOR, &payload[skipped..]).map(|to| skipped + to).chain([length]) {
                    push_text(&mut frames, &payload[from..to]);
                    from = to + 1;
                }
            }
            None => frames.extend_from_slice(&bytes[at..end]),
        }
        at = end;
    }
    if at == 0 { Split::Unchanged(bytes.len()) } else { Split::Replaced(at, frames) }
}

/// The lengths of the header and of the payload of a server's frame: see RFC 6455, section 5.2.
fn lengths(frame: &[u8]) -> Option<(usize, usize)> {
    Some(match frame {
        [_, 126, rest @ ..] => (4, u16::from_be_bytes(*rest.first_chunk()?).into()),
        [_, 127, rest @ ..] => (10, u64::from_be_bytes(*rest.first_chunk()?).try_into().ok()?),
        [_, length, ..] => (2, usize::from(*length)),
        _ => return None,
    })
}

/// Where the arguments begin, if the packet is a Socket.IO event. A namespace's name can contain the separator, but JSON cannot.
fn arguments_at(packet: &[u8]) -> Option<usize> {
    match packet {
        [b'4', b'2', b'/', ..] => memchr(b',', packet),
        [b'4', b'2', ..] => Some(2),
        _ => None,
    }
}

fn push_text(frames: &mut Vec<u8>, text: &[u8]) {
    match (text.len() as u16).to_be_bytes() {
        [0, short @ ..126] => frames.extend_from_slice(&[TEXT, short]),
        [high, low] => frames.extend_from_slice(&[TEXT, 126, high, low]),
    }
    frames.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::super::Connections;
    use super::super::frames::tests::{HEAD, frame};
    use super::super::halves::Source;
    use super::*;
    use crate::tests::cases;

    fn texts(packets: &[impl AsRef<str>]) -> Vec<u8> {
        let mut frames = Vec::new();
        packets.iter().for_each(|packet| push_text(&mut frames, packet.as_ref().as_bytes()));
        frames
    }

    #[test]
    fn only_the_separators_between_events_split_a_frame() {
        let batch = texts(&["42/a,[1]\x1e42/a,[2]"]);
        assert_eq!(split(&batch), Split::Replaced(batch.len(), b"\x81\x0842/a,[1]\x81\x0842/a,[2]".to_vec()));
        let others = texts(&["42/a\x1e42b,[1]", "44/a\x1e42b,{}", "43/a\x1e42b,7[]", "4\x1e"]);
        for whole in [others, b"\x82\x0642\x1e42[".to_vec()] {
            assert_eq!(split(&whole), Split::Replaced(whole.len(), whole));
        }
    }

    #[test]
    fn a_slow_client_reads_the_frames_of_single_messages() {
        cases(100, |random| {
            let (mut written, mut expected) = (Vec::new(), HEAD.to_vec());
            for _ in 0..8 {
                let lengths = [0, 26, 121, 122, 3_000];
                let mut packets = Vec::new();
                for _ in 0..random.int_in_range(1..=9)? {
                    packets.push(format!("42[{}]", "7".repeat(*random.choose(&lengths)?)));
                }
                let binary = frame(*random.choose(&[0, 30, 126, 70_000])?);
                written.extend([texts(&[packets.join("\x1e")]), binary.clone()].concat());
                expected.extend([texts(&packets), binary].concat());
            }
            let window = *random.choose(&[HEAD.len(), 1_000, 1 << 20])?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let read = runtime.block_on(runtime.spawn(read_through(written, window))).unwrap();
            assert!(read == expected, "with a window of {window} bytes");
            Ok(())
        });
    }

    /// What a client reads whose connection holds `window` bytes.
    async fn read_through(frames: Vec<u8>, window: usize) -> Vec<u8> {
        let engine = crate::engine::tests::server("a", 8, 8);
        let connections = Connections { engine: Arc::downgrade(&engine), ..Connections::new() };
        let ((mut client, server), backlog) = (duplex(window), engine.backlogs.open());
        let mut server = connections.track::<DuplexStream>(server, Source::Client);
        engine.backlogs.offer_upgrade(&backlog);
        backlog.fill.has_batches.store(true, Ordering::Release);
        let writing = async {
            server.write_all(HEAD).await.unwrap();
            server.write_all(&frames).await.unwrap();
            server.shutdown().await.unwrap();
        };
        let mut read = Vec::new();
        tokio::join!(writing, client.read_to_end(&mut read)).1.unwrap();
        read
    }
}
