//! The open taps of this server, which get a copy of each event to their room. `engine::tap` sends the copies to `roomcast watch`.
//!
//! A tap never applies backpressure to broadcasts: when its queue is full, events are skipped and counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::base::ids::NodeId;
use crate::peers::peer::count;
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{BroadcastHeader, PayloadKind};

/// The maximum number of taps on a server. Further requests are rejected and counted.
/// An interrupted `roomcast watch` occupies its tap for about 20 s more.
const MAX_TAPS: usize = 16;
/// The queue capacity of a tap. Further events are skipped, and the subscriber receives their count.
const MAX_EVENTS: usize = 1024;
/// How much of an event is copied, in bytes.
const MAX_EVENT_BYTES: usize = 4096;

/// The copy of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TappedEvent {
    /// The emitter that sent it. `None` if the server itself did.
    pub(crate) emitter: Option<String>,
    pub(crate) kind: PayloadKind,
    pub(crate) is_volatile: bool,
    /// Its size, with attachments.
    pub(crate) bytes: u64,
    /// Its first bytes, without attachments.
    pub(crate) start: Vec<u8>,
    pub(crate) is_cut: bool,
}

struct Tap {
    ns: String,
    room: String,
    events: mpsc::Sender<TappedEvent>,
    left_out: Arc<AtomicU64>,
}

#[derive(Default)]
pub(crate) struct Taps {
    /// Whether there may be a tap. Until then, a broadcast takes no lock.
    is_active: AtomicBool,
    taps: Mutex<Vec<Tap>>,
}

impl Taps {
    /// Copies an event into the taps of its rooms.
    #[inline]
    pub(crate) fn copy(&self, emitter: Option<&NodeId>, header: &BroadcastHeader<'_>, payload: &[u8]) {
        if self.is_active.load(Ordering::Relaxed) {
            self.copy_to_taps(emitter, header, payload);
        }
    }

    #[cold]
    fn copy_to_taps(&self, emitter: Option<&NodeId>, header: &BroadcastHeader<'_>, payload: &[u8]) {
        let mut taps = self.taps.lock();
        taps.retain(|tap| !tap.events.is_closed());
        self.is_active.store(!taps.is_empty(), Ordering::Relaxed);
        for tap in taps.iter().filter(|tap| tap.ns == header.ns && header.rooms.contains(&tap.room.as_str()))
        {
            let Ok(permit) = tap.events.try_reserve() else {
                count(&tap.left_out, 1);
                continue;
            };
            let attached: usize = header.attachments.iter().map(|bytes| *bytes as usize).sum();
            let event = &payload[..payload.len().saturating_sub(attached)];
            permit.send(TappedEvent {
                emitter: emitter.map(ToString::to_string),
                kind: header.kind,
                is_volatile: header.flags & VOLATILE != 0,
                bytes: payload.len() as u64,
                start: event[..event.len().min(MAX_EVENT_BYTES)].to_vec(),
                is_cut: event.len() > MAX_EVENT_BYTES,
            });
        }
    }

    /// `None` at the limit. The tap ends when the receiver is dropped.
    pub(crate) fn add(&self, ns: &str, room: &str) -> Option<(mpsc::Receiver<TappedEvent>, Arc<AtomicU64>)> {
        let mut taps = self.taps.lock();
        taps.retain(|tap| !tap.events.is_closed());
        if taps.len() >= MAX_TAPS {
            return None;
        }
        let ((events, receiver), left_out) = (mpsc::channel(MAX_EVENTS), Arc::default());
        taps.push(Tap { ns: ns.to_owned(), room: room.to_owned(), events, left_out: Arc::clone(&left_out) });
        self.is_active.store(true, Ordering::Relaxed);
        Some((receiver, left_out))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn taps_events_and_their_size_are_limited() {
        let taps = Taps::default();
        let mut open: Vec<_> = (0..MAX_TAPS).map(|_| taps.add("/", "lobby").unwrap()).collect();
        assert!(taps.add("/", "lobby").is_none());
        let header =
            |ns, room| BroadcastHeader { ns, rooms: ["other", room].into(), ..BroadcastHeader::default() };
        taps.copy(None, &header("/admin", "lobby"), b"of another namespace");
        taps.copy(None, &header("/", "hall"), b"to other rooms");
        (0..MAX_EVENTS + 3).for_each(|_| taps.copy(None, &header("/", "lobby"), &[b'x'; 5000]));
        let (events, left_out) = &mut open[0];
        assert_eq!((events.len(), left_out.load(Ordering::Relaxed)), (MAX_EVENTS, 3));
        let first = events.try_recv().unwrap();
        assert_eq!((first.bytes, first.start.len(), first.is_cut), (5000, MAX_EVENT_BYTES, true));
        drop(open);
        taps.copy(None, &header("/", "lobby"), b"");
        assert!(!taps.is_active.load(Ordering::Relaxed));
    }
}
