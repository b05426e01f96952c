//! Keeps a few slots of each socket's buffer free, and holds the broadcasts that do not fit.
//!
//! engineioxide ends a session whose buffer is full when a ping is due, and stalls its upgrade. socketioxide cannot
//! disconnect such a socket. The overflow is part of the session's [`Backlog`], whose limit disconnects a client that falls too far behind.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use socketioxide_core::adapter::{BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::{Packet, PacketData};
use socketioxide_core::{Sid, Value};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::adapters::socketioxide::RoomcastAdapter;
use crate::adapters::socketioxide::connection::Connection;
use crate::base::tasks;
use crate::engine::backlog::{Backlog, Lease};

/// The slots that stay free, or an eighth of a small buffer. Threads that broadcast at the same moment can take one each.
const RESERVE: usize = 8;
/// The limit for an overflow that no backlog counts any more, because its client has upgraded over an untracked connection.
const MAX_UNCOUNTED: usize = 1 << 16;
/// The most messages that move into a buffer at a time, because broadcasts wait meanwhile.
const BATCH: usize = 256;
/// The pauses between two looks at a full buffer.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// Queues a packet that wants an acknowledgement, when it leaves the overflow.
pub(in crate::adapters::socketioxide) type Turn = Box<dyn FnOnce(Packet) + Send>;

/// A socket as the recipient of messages.
pub(in crate::adapters::socketioxide) struct Recipient {
    pub(in crate::adapters::socketioxide) sid: Sid,
    pub(in crate::adapters::socketioxide) socket: Weak<dyn Connection>,
    /// `None` without the `any_server` layer.
    pub(in crate::adapters::socketioxide) backlog: Option<Arc<Backlog>>,
    /// socketioxide's `max_buffer_size`.
    buffer: usize,
    /// A task moves these into the buffer.
    overflow: Mutex<VecDeque<(Packet, Option<Turn>)>>,
    has_overflow: AtomicBool,
    /// Set when the server has disconnected the socket.
    is_closed: AtomicBool,
    /// Set when packets that bypass the adapter have filled the buffer.
    is_underestimated: AtomicBool,
    /// When its disconnect handler was called.
    pub(in crate::adapters::socketioxide) left_at: OnceLock<Instant>,
}

impl Recipient {
    pub(in crate::adapters::socketioxide) fn new(
        sid: Sid,
        backlog: Option<Arc<Backlog>>,
        socket: Weak<dyn Connection>,
        buffer: usize,
    ) -> Self {
        if let Some(backlog) = &backlog {
            backlog.fill.set_capacity(buffer);
        }
        Self {
            sid,
            socket,
            backlog,
            buffer,
            overflow: Default::default(),
            has_overflow: Default::default(),
            is_closed: Default::default(),
            is_underestimated: Default::default(),
            left_at: Default::default(),
        }
    }

    pub(in crate::adapters::socketioxide) fn has_overflow(&self) -> bool {
        self.has_overflow.load(Ordering::Acquire)
    }

    pub(in crate::adapters::socketioxide) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Drops the messages in the overflow, and returns their number.
    pub(in crate::adapters::socketioxide) fn discard_overflow(&self) -> usize {
        let discarded = std::mem::take(&mut *self.overflow.lock());
        discarded.len()
    }

    /// The socket gets no messages beyond those that wait for it.
    pub(in crate::adapters::socketioxide) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Takes no lock, so broadcasts ask this before they probe.
    pub(in crate::adapters::socketioxide) fn may_be_full(&self) -> bool {
        self.has_overflow() || self.backlog.as_ref().is_none_or(|backlog| backlog.fill.may_be_full())
    }

    /// Whether a message can be queued in order, and without the reserve.
    pub(in crate::adapters::socketioxide) fn has_room(&self) -> bool {
        !self.may_be_full() || (!self.has_overflow() && self.has_slots(1 + self.reserve()))
    }

    /// Whether the socket almost certainly has room for a kept message of this size. It does not probe the socket.
    pub(in crate::adapters::socketioxide) fn may_share(&self, bytes: usize) -> bool {
        !(self.is_closed() || self.may_be_full() || self.is_underestimated.load(Ordering::Relaxed))
            && self.backlog.as_ref().is_some_and(|backlog| !backlog.counts(bytes) || backlog.has_capacity())
    }

    /// After a shared message has found a full buffer: if it was this one, the socket shares no further messages.
    pub(in crate::adapters::socketioxide) fn check_estimate(&self) {
        self.is_underestimated.fetch_or(!self.has_slots(1 + self.reserve()), Ordering::Relaxed);
    }

    /// Whether a live message goes to the buffer. Nothing would limit the overflow of an unobserved session.
    pub(in crate::adapters::socketioxide) fn takes_broadcast(&self) -> bool {
        (!self.has_overflow() && !self.is_observed()) || self.has_room()
    }

    /// Whether a message that can wait in the log or the overflow may be queued now, as far as bytes are concerned.
    pub(in crate::adapters::socketioxide) fn is_within_window(&self) -> bool {
        self.backlog
            .as_ref()
            .is_none_or(|backlog| backlog.fill.is_within_window() || !backlog.may_be_observed())
    }

    pub(in crate::adapters::socketioxide) fn has_slots(&self, slots: usize) -> bool {
        self.socket.upgrade().is_none_or(|socket| socket.has_slots(slots))
    }

    fn is_observed(&self) -> bool {
        self.backlog.as_ref().is_some_and(|backlog| backlog.is_observed())
    }

    fn reserve(&self) -> usize {
        RESERVE.min(self.buffer / 8)
    }
}

/// The result of moving messages from an overflow.
enum Refill {
    Done,
    /// The buffer may have more room.
    Paused,
    Full {
        has_moved: bool,
    },
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Appends a packet to the overflow of a socket. Returns false if it is dropped.
    pub(in crate::adapters::socketioxide) fn overflow(
        &self,
        recipient: &Arc<Recipient>,
        packet: &Packet,
        turn: Option<Turn>,
        lease: &Arc<Lease>,
    ) -> bool {
        let (Some(backlog), Some(runtime)) = (&recipient.backlog, self.runtime()) else { return false };
        let mut overflow = recipient.overflow.lock();
        if backlog.is_evicted() {
            return true;
        }
        if overflow.len() >= MAX_UNCOUNTED && !backlog.is_observed() {
            return false;
        }
        backlog.charge(lease);
        overflow.push_back((packet.clone(), turn));
        if !recipient.has_overflow.swap(true, Ordering::AcqRel) {
            let (refilling, backlog) =
                (keep_refilling(self.me(), Arc::clone(recipient)), Arc::clone(backlog));
            backlog.fill.overflows.fetch_add(1, Ordering::Relaxed);
            tasks::spawn_on(&runtime, async move {
                refilling.await;
                backlog.fill.overflows.fetch_sub(1, Ordering::Relaxed);
            });
        }
        true
    }

    fn refill(&self, recipient: &Recipient) -> Refill {
        // Outlives the lock, because dropping the last reference to a socket runs user code.
        let socket = recipient.socket.upgrade().filter(|it| it.is_connected());
        let mut overflow = recipient.overflow.lock();
        if let (Some(socket), Some(backlog)) = (&socket, &recipient.backlog)
            && !backlog.is_evicted()
        {
            // A buffer has to be full for its drops to be noticed.
            let slots = 1 + if backlog.is_observed() { recipient.reserve() } else { 0 };
            for moved in 0.. {
                let Some((packet, turn)) = overflow.front_mut() else { break };
                if moved == BATCH {
                    return Refill::Paused;
                }
                let only = BroadcastOptions::new(recipient.sid);
                if !recipient.is_within_window() || !socket.has_slots(slots) {
                    return Refill::Full { has_moved: moved > 0 };
                }
                backlog.fill.add(payload_bytes(packet).unwrap_or_default());
                if let Some(turn) = turn.take() {
                    turn(packet.clone());
                } else if self.local.broadcast(packet.clone(), only).is_err() {
                    return Refill::Full { has_moved: moved > 0 };
                }
                overflow.pop_front();
            }
        }
        *overflow = VecDeque::new();
        recipient.has_overflow.store(false, Ordering::Release);
        Refill::Done
    }
}

async fn keep_refilling<E: SocketEmitter>(adapter: Weak<RoomcastAdapter<E>>, recipient: Arc<Recipient>) {
    let mut pause = FIRST_PAUSE;
    while let Some(refill) = adapter.upgrade().map(|adapter| adapter.refill(&recipient)) {
        match refill {
            Refill::Done => return,
            Refill::Paused => yield_now().await,
            Refill::Full { has_moved } => {
                pause = if has_moved { FIRST_PAUSE } else { LONGEST_PAUSE.min(pause * 2) };
                sleep(pause).await;
            }
        }
    }
}

pub(in crate::adapters::socketioxide) fn payload_bytes(packet: &Packet) -> Option<usize> {
    let (PacketData::Event(value, _) | PacketData::BinaryEvent(value, _)) = &packet.inner else {
        return None;
    };
    Some(match value {
        Value::Str(text, attachments) => {
            text.len() + attachments.iter().flatten().map(|attachment| attachment.len()).sum::<usize>()
        }
        Value::Bytes(bytes) => bytes.len(),
    })
}
