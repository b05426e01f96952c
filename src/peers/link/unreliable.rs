//! Receives gossip, surveys, and the volatile messages of servers before 0.7.0. They bypass the link's ordered stream: small volatile
//! messages are datagrams, and all others use one stream per message.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use quinn::{Connection, RecvStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Shared;
use crate::base::ids::Seq;
use crate::peers::LinkError;
use crate::peers::close::connection_error;
use crate::peers::connection::{GOSSIP, MAX_SURVEY_BYTES, STALL_TIMEOUT, SURVEY, VOLATILE, poll_once};
use crate::peers::peer::count;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{Header, LENGTH_BYTES, decode_header, frame_len};

/// The largest gossip message, in bytes. chitchat keeps its messages below 64 KiB.
const MAX_GOSSIP_BYTES: usize = 80 * 1024;
/// How many volatile messages may wait for frames that were emitted before them, and for how long, in microseconds. A client that connects
/// meanwhile receives them, too.
const MAX_EARLY: usize = 256;
const LONGEST_WAIT_US: u64 = 1_000_000;

/// The peer's small volatile messages. They are delivered in order with the numbered frames.
pub(super) struct Datagrams {
    conn: Connection,
    shared: Shared,
    /// Waiting messages, each with the sequence number of the preceding frame and its arrival time.
    early: VecDeque<(Seq, u64, Bytes)>,
}

impl Datagrams {
    pub(super) fn new(conn: Connection, shared: Shared) -> Self {
        Self { conn, shared, early: VecDeque::new() }
    }

    /// Waits for a message. Cancel safe.
    pub(super) async fn next(&self) -> Result<Bytes, LinkError> {
        self.conn.read_datagram().await.map_err(|error| connection_error(&error))
    }

    /// A message that has arrived, if there is one.
    pub(super) fn arrived(&self) -> Option<Bytes> {
        poll_once(self.conn.read_datagram())?.ok()
    }

    /// Whether a message waits for a frame that precedes it.
    pub(super) fn is_waiting(&self) -> bool {
        !self.early.is_empty()
    }

    /// Handles a datagram. `delivered` is the last delivered frame. Returns the same as [`LinkHost::deliver`](super::LinkHost::deliver).
    pub(super) fn take(&mut self, mut message: Bytes, delivered: Seq) -> Result<bool, LinkError> {
        let mut after = Seq(0);
        if self.shared.peer.knows(Extension::DatagramSeq) {
            let Some((_, seq)) = message.split_last_chunk() else {
                return Err(LinkError::Violation("a volatile message without a sequence number".into()));
            };
            after = Seq(u64::from_le_bytes(*seq));
            message.truncate(message.len() - size_of::<Seq>());
        }
        self.early.push_back((after, self.shared.host.clock().now_us(), message));
        self.release(delivered)
    }

    /// Delivers the messages whose preceding frames were delivered, and any that exceed the wait limits.
    pub(super) fn release(&mut self, delivered: Seq) -> Result<bool, LinkError> {
        let mut is_limited = false;
        while let Some((after, arrived_us, _)) = self.early.front() {
            let is_late = || self.shared.host.clock().now_us() > arrived_us + LONGEST_WAIT_US;
            if *after > delivered && self.early.len() <= MAX_EARLY && !is_late() {
                break;
            }
            if let Some((_, _, message)) = self.early.pop_front() {
                is_limited |= volatile_frame(&message, &self.shared)?;
            }
        }
        Ok(is_limited)
    }
}

/// Reads streams with one message each. QUIC limits the number of open streams.
pub(super) async fn read_streams(conn: Connection, shared: Shared) -> Result<(), LinkError> {
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            stream = conn.accept_uni() => {
                let stream = stream.map_err(|error| connection_error(&error))?;
                let shared = shared.clone();
                streams.spawn(async move { read_stream(stream, &shared).await });
            }
            Some(done) = streams.join_next() => {
                // Only a protocol violation ends the link. Other errors end only the stream.
                if let Ok(Err(error @ LinkError::Violation(_))) = done {
                    return Err(error);
                }
            }
        }
    }
}

async fn read_stream(mut stream: RecvStream, shared: &Shared) -> Result<(), LinkError> {
    let stalled = |_| LinkError::Lost("a stream stalled".into());
    let mut kind = [0u8];
    let first = timeout(STALL_TIMEOUT, stream.read_exact(&mut kind)).await.map_err(stalled)?;
    first.map_err(|error| LinkError::Lost(error.to_string()))?;
    let limit = match kind[0] {
        GOSSIP => MAX_GOSSIP_BYTES,
        SURVEY => MAX_SURVEY_BYTES,
        VOLATILE => shared.host.limits().max_frame_bytes + LENGTH_BYTES,
        other => return Err(LinkError::Violation(format!("a stream of unknown kind {other}"))),
    };
    // `read_to_end` is not used, because it reads chunks out of order. Then quinn-proto 0.11 counts repeated packets twice, and its counter
    // of unread bytes goes below 0 when the stream is dropped before its end.
    let mut message = BytesMut::new();
    loop {
        let chunk = timeout(STALL_TIMEOUT, stream.read_chunk(limit + 1 - message.len(), true)).await;
        let chunk = chunk.map_err(stalled)?.map_err(|error| LinkError::Lost(error.to_string()))?;
        let Some(chunk) = chunk else { break };
        if kind[0] == VOLATILE {
            // A large message can delay the peer's heartbeats, so its data counts as a sign of life.
            shared.peer.mark_heard(shared.host.clock().now_ms());
        }
        message.extend_from_slice(&chunk.bytes);
        if message.len() > limit {
            return Err(LinkError::Violation(format!(
                "a message of more than {limit} bytes on a stream of its own"
            )));
        }
    }
    if kind[0] == GOSSIP {
        shared.host.gossip(&shared.peer, message.freeze());
        return Ok(());
    }
    if kind[0] == SURVEY {
        shared.host.survey(&shared.peer, message.freeze());
        return Ok(());
    }
    if frame_len(&message, &shared.host.limits())?.is_none_or(|length| length + LENGTH_BYTES > message.len())
    {
        // Servers of older versions finish a stream that they abandon, instead of resetting it.
        tracing::debug!(peer = %shared.peer.id, bytes = message.len(), "ignored a truncated volatile message");
        return Ok(());
    }
    volatile_frame(&message.freeze(), shared).map(drop)
}

fn volatile_frame(bytes: &Bytes, shared: &Shared) -> Result<bool, LinkError> {
    let limits = shared.host.limits();
    let is_whole = frame_len(bytes, &limits)?.is_some_and(|length| length + LENGTH_BYTES == bytes.len());
    if !is_whole {
        return Err(LinkError::Violation("a volatile message that is not one frame".into()));
    }
    let frame = bytes.slice(LENGTH_BYTES..);
    let (header, used) = decode_header(&frame)?;
    if !matches!(header, Header::Broadcast(_)) {
        return Err(LinkError::Violation("a volatile frame that is not a broadcast".into()));
    }
    count(&shared.peer.counters.volatile_received, 1);
    // Never late, because it does not wait in a queue.
    Ok(shared.host.deliver(&shared.peer, &header, frame.slice(used..), None))
}
