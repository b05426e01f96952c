//! The chitchat transport: sends gossip over the peer links, and validates every incoming message before chitchat decodes it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Heartbeat, Serializable};
use zstd::bulk::{Compressor, Decompressor};

use super::Gossip;

/// The size of a digest entry without its id: a heartbeat and two versions.
const DIGEST_ENTRY_BYTES: usize = 24;

/// The size limit for the digest, the list of all incarnations in each message. 600 to 900 incarnations reach it. To find the space left
/// for the delta in a response, chitchat 0.11 subtracts the digest size from 65,506 unchecked, and needs at least 100 bytes.
const MAX_DIGEST_BYTES: usize = 60_000;

/// While the cluster is stable, this server starts only one in this many exchanges. Otherwise gossip takes a sixth of an idle server's CPU
/// time in a cluster of 60 (`bench start`).
const STABLE_DIVISOR: usize = 3;

/// zstd's fastest level. Messages are compressed because they name every server, which is most of the traffic of a large idle
/// cluster.
const LEVEL: i32 = 1;
/// The maximum decompressed message size. chitchat's messages stay below 64 KiB.
const MAX_MESSAGE_BYTES: usize = 80 * 1024;

/// The maximum number of compressed blocks in a message. A block decompresses to at most 64 KiB, so a message takes up to 1 MiB of memory;
/// without this limit it could take 200 MiB. chitchat fills a block with 16 KiB, so 2,000 servers fit.
const MAX_COMPRESSED_BLOCKS: usize = 16;

/// The highest heartbeat or version accepted. Both grow by at most a few hundred per second. A value near `u64::MAX` would make its server
/// look dead forever, or stop chitchat.
pub(super) const MAX_COUNT: u64 = 1 << 48;

/// Gives chitchat a socket that sends over the links.
pub(super) struct LinkTransport(pub(super) Arc<Gossip>);

#[async_trait]
impl Transport for LinkTransport {
    async fn open(&self, _listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(LinkSocket {
            gossip: Arc::clone(&self.0),
            begun: 0,
            compressor: Compressor::new(LEVEL)?,
            decompressor: Decompressor::new()?,
            decompressed: Vec::with_capacity(MAX_MESSAGE_BYTES),
        }))
    }
}

struct LinkSocket {
    gossip: Arc<Gossip>,
    /// How many exchanges chitchat has begun.
    begun: usize,
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
    /// The last incoming message, decompressed.
    decompressed: Vec<u8>,
}

#[async_trait]
impl Socket for LinkSocket {
    async fn send(&mut self, mut to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if matches!(message, ChitchatMessage::Syn { .. }) {
            self.begun += 1;
            if self.gossip.is_stable.load(Ordering::Relaxed) && !self.begun.is_multiple_of(STABLE_DIVISOR) {
                return Ok(());
            }
            let all_moved = self.gossip.moved.lock();
            let moved: Vec<_> = all_moved.iter().filter(|(first, _)| *first == to).collect();
            if !moved.is_empty() {
                // Round-robin. While the cluster is stable, `begun` is a multiple of `STABLE_DIVISOR` here.
                to = moved[self.begun / STABLE_DIVISOR % moved.len()].1;
            }
        }
        let mut bytes = Vec::with_capacity(message.serialized_len());
        message.serialize(&mut bytes);
        self.gossip.sender.send(to, self.compressor.compress(&bytes)?.into());
        Ok(())
    }

    /// Never fails, because an error would end chitchat's loop. Cancel safe.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let next = self.gossip.incoming.lock().await.recv().await;
            // The links are gone, so this server is stopping.
            let Some((from, bytes)) = next else { return std::future::pending().await };
            let is_decompressed =
                self.decompressor.decompress_to_buffer(&bytes, &mut self.decompressed).is_ok();
            let message =
                is_decompressed.then(|| read(&self.decompressed, |ids| self.gossip.has_capacity_for(ids)));
            if let Some(message) = message.flatten() {
                return Ok((from, message));
            }
            self.gossip.sender.ignored();
            tracing::debug!(peer = %from, bytes = bytes.len(), "ignored a gossip message");
        }
    }
}

impl Gossip {
    /// Whether the digest stays within its limit with these ids.
    pub(super) fn has_capacity_for(&self, ids: &[ChitchatId]) -> bool {
        let size = |id: &ChitchatId| id.serialized_len() + DIGEST_ENTRY_BYTES;
        let Some(handle) = self.handle() else { return true };
        // While another task holds chitchat's state, the message is ignored: gossip resends its state anyway.
        let Ok(chitchat) = handle.chitchat().try_lock_owned() else { return false };
        let new: usize = ids.iter().filter(|id| chitchat.node_state(id).is_none()).map(size).sum();
        new == 0 || new + chitchat.node_states().keys().map(size).sum::<usize>() <= MAX_DIGEST_BYTES
    }
}

/// Decodes a message. `None` if it is malformed, if it has implausibly high counters, or if `has_capacity_for` rejects the incarnations in its
/// digest.
pub(crate) fn read(
    message: &[u8],
    has_capacity_for: impl FnOnce(&[ChitchatId]) -> bool,
) -> Option<ChitchatMessage> {
    let ids = validate(message)?;
    if has_capacity_for(&ids) { ChitchatMessage::deserialize(&mut &*message).ok() } else { None }
}

/// Validates a message's decompressed size and digest counters before chitchat decodes it. Returns the ids in the digest, or `None` if the
/// message is invalid.
///
/// The format is that of chitchat 0.11, version 0. The header has 2 bytes of magic, 1 of version and 1 of kind. Depending on the kind, a
/// digest, the cluster name and a delta follow.
fn validate(message: &[u8]) -> Option<Vec<ChitchatId>> {
    let (header, mut rest) = message.split_at_checked(4)?;
    let rest = &mut rest;
    let ids = if header[3] < 2 { validate_digest(rest)? } else { Vec::new() };
    match header[3] {
        0 => drop(String::deserialize(rest).ok()?),
        1 | 2 => validate_delta(rest)?,
        3 => {}
        _ => return None,
    }
    rest.is_empty().then_some(ids)
}

fn validate_digest(rest: &mut &[u8]) -> Option<Vec<ChitchatId>> {
    let nodes = u16::deserialize(rest).ok()?;
    let mut ids = Vec::new();
    for _ in 0..nodes {
        ids.push(ChitchatId::deserialize(rest).ok()?);
        let counts: [u64; 3] = [
            Heartbeat::deserialize(rest).ok()?.into(),
            u64::deserialize(rest).ok()?,
            u64::deserialize(rest).ok()?,
        ];
        if counts.iter().any(|count| *count > MAX_COUNT) {
            return None;
        }
    }
    Some(ids)
}

/// Skips the blocks of a delta. A block starts with a tag: 0 ends the delta, 1 is a compressed block, 2 a plain one. After tags 1
/// and 2 comes the length.
fn validate_delta(rest: &mut &[u8]) -> Option<()> {
    let mut compressed = 0;
    loop {
        match u8::deserialize(rest).ok()? {
            0 => return Some(()),
            kind @ (1 | 2) => {
                compressed += usize::from(kind == 1);
                if compressed > MAX_COMPRESSED_BLOCKS {
                    return None;
                }
                let len = u16::deserialize(rest).ok()?;
                *rest = rest.get(usize::from(len)..)?;
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    fn id(name: &str) -> ChitchatId {
        ChitchatId::new(name, 7, SocketAddr::from(([10, 0, 0, 1], 1)))
    }

    fn syn(names: &[&str], heartbeat: u64) -> Vec<u8> {
        let mut bytes = vec![0x53, 0xb0, 0, 0];
        (names.len() as u16).serialize(&mut bytes);
        for name in names {
            id(name).serialize(&mut bytes);
            for number in [heartbeat, 0, 1] {
                number.serialize(&mut bytes);
            }
        }
        "cluster".serialize(&mut bytes);
        bytes
    }

    #[test]
    fn valid_chitchat_messages_pass_validation() {
        let message = syn(&["a", "b"], 3);
        assert!(ChitchatMessage::deserialize(&mut &message[..]).is_ok());
        assert_eq!(validate(&message), Some(vec![id("a"), id("b")]));
        let mut bad_cluster = Vec::new();
        ChitchatMessage::BadCluster.serialize(&mut bad_cluster);
        assert_eq!(validate(&bad_cluster), Some(Vec::new()));
    }

    #[test]
    fn malformed_or_excessive_messages_fail_validation() {
        assert_eq!(validate(&syn(&["a"], u64::MAX)), None, "a heartbeat that nobody can have");
        assert_eq!(validate(&[syn(&["a"], 1), vec![0]].concat()), None, "trailing bytes");
        assert_eq!(validate(b"\x53\xb0\x00"), None);
        let bomb = |blocks: usize| {
            let mut bytes = vec![0x53, 0xb0, 0, 2];
            bytes.extend([1, 1, 0, 0].repeat(blocks));
            bytes.push(0);
            bytes
        };
        assert!(validate(&bomb(MAX_COMPRESSED_BLOCKS)).is_some());
        assert_eq!(validate(&bomb(MAX_COMPRESSED_BLOCKS + 1)), None);
    }

    #[test]
    fn validation_and_decoding_never_panic() {
        cases(256, |random| {
            let mut bytes = if random.arbitrary()? {
                syn(&["a", "node-b"], 9)
            } else {
                let (kind, len) = (random.int_in_range(0..=4)?, random.int_in_range(0..=299)?);
                [&[0x53, 0xb0, 0, kind], random.bytes(len)?].concat()
            };
            for _ in 0..random.int_in_range(0..=7)? {
                if let Some(byte) = bytes.get_mut(random.int_in_range(0..=199)?) {
                    *byte = random.arbitrary()?;
                }
            }
            if validate(&bytes).is_some() && bytes[3] == 0 && bytes.starts_with(&[0x53, 0xb0, 0]) {
                assert!(ChitchatMessage::deserialize(&mut &bytes[..]).is_ok());
            }
            let _ = ChitchatMessage::deserialize(&mut &bytes[..]);
            Ok(())
        });
    }
}
