//! The bounded message queue to a binding.
//!
//! Each message is a record: the header and payload lengths (`u32`, little endian), the JSON header, and the payload. Records are batched
//! in buffers, because each call between two languages costs a few microseconds. The binding is woken for the first record, and then takes a
//! *batch*: all records so far. It takes a long batch in *pieces*, so that a full queue is never in memory twice.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::oneshot;

use super::messages::Message;
use crate::base::hash::HashMap;
use crate::base::ids::NodeId;

/// How much memory is retained for later messages instead of being freed, in bytes.
pub(super) const RETAINED_BYTES: usize = 1 << 20;
/// A piece ends with the record that reaches this size.
const PIECE_BYTES: usize = 256 << 10;
/// Emitters wait while the queue holds more than this, or more than a quarter of its limit.
/// They stop waiting once the event loop has been blocked for 3 s.
const CONGESTED_BYTES: usize = 4 << 20;

/// The messages that a binding has not taken yet.
pub struct Queue {
    state: Mutex<Waiting>,
    /// In bytes.
    pub limit: usize,
    /// The number of [`PendingEvent`]s.
    pending_events: AtomicUsize,
    /// The number of [`PendingJoin`]s from each server that has some.
    pending_joins: Mutex<HashMap<NodeId, usize>>,
}

/// A server event whose handlers have yet to return. They may join rooms in any namespace.
pub(super) struct PendingEvent(Arc<Queue>);

impl Drop for PendingEvent {
    fn drop(&mut self) {
        self.0.pending_events.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A join command or server event that the binding has yet to execute, with its sender.
pub(super) struct PendingJoin(Arc<Queue>, NodeId);

impl Drop for PendingJoin {
    fn drop(&mut self) {
        let mut pending = self.0.pending_joins.lock();
        if let Some(count @ 2..) = pending.remove(&self.1) {
            pending.insert(self.1.clone(), count - 1);
        }
    }
}

#[derive(Default)]
struct Waiting {
    /// `None` once the binding expects nothing more.
    wake: Option<Arc<dyn Fn() + Send + Sync>>,
    /// The complete pieces, oldest first, and the piece after them.
    pieces: VecDeque<Vec<u8>>,
    records: Vec<u8>,
    /// The length of all of them.
    bytes: usize,
    /// The pieces of the current batch that the binding has yet to take.
    pieces_left: usize,
    pieces_taken: u64,
    overflow: Option<Overflow>,
    overflows: u32,
    /// Whether the binding has been woken, and has not taken the records yet.
    is_awake: bool,
    /// Pending event loop probes. [`Queue::take`] completes them by dropping the senders.
    probes: Vec<oneshot::Sender<()>>,
    /// See [`Queue::take_ready_pipes`].
    ready_pipes: Vec<u64>,
}

/// Lasts from a drop until the binding has taken half of the records before it. Their space is freed only then, so a binding that is
/// constantly too slow gets few reports.
struct Overflow {
    /// The number of dropped messages.
    lost: u64,
    bytes_before: usize,
    bytes_taken: usize,
}

impl Queue {
    /// `wake` is called on any thread, and must not block.
    pub(super) fn new(limit: usize, wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(Waiting { wake: Some(Arc::new(wake)), ..Waiting::default() }),
            limit,
            pending_events: AtomicUsize::new(0),
            pending_joins: Mutex::default(),
        })
    }

    /// Shows the next piece to `read`, which returns whether it has taken it. Returns its length in bytes. No wake-up follows for the
    /// [rest of the batch](Self::pieces_left).
    pub fn take(&self, read: impl FnOnce(&mut Vec<u8>) -> bool) -> usize {
        let mut guard = self.state.lock();
        let waiting = &mut *guard;
        waiting.probes.clear();
        let piece = waiting.pieces.front_mut().unwrap_or(&mut waiting.records);
        let length = piece.len();
        if !read(piece) {
            return length;
        }
        if waiting.pieces_left == 0 {
            waiting.pieces_left = waiting.pieces.len();
            waiting.is_awake = false;
        } else {
            waiting.pieces_left -= 1;
        }
        if waiting.pieces.pop_front().is_none() {
            waiting.records.clear();
            waiting.records.shrink_to(RETAINED_BYTES);
        }
        waiting.bytes -= length;
        waiting.pieces_taken += 1;
        let ended = waiting.overflow.take_if(|overflow| {
            overflow.bytes_taken += length;
            overflow.bytes_taken >= overflow.bytes_before / 2
        });
        if let Some(Overflow { lost, .. }) = ended {
            waiting.push(&encode(&Message::Overflow { lost }), &[]);
            wake(guard);
        }
        length
    }

    /// The number of calls of [`take`](Self::take) that complete the current batch.
    pub fn pieces_left(&self) -> usize {
        self.state.lock().pieces_left
    }

    /// Makes the next [`take`](Self::take) begin a batch, which includes the rest of an interrupted one.
    pub fn begin_batch(&self) {
        self.state.lock().pieces_left = 0;
    }

    /// The numbers of the [pipes](super::Pipe) that can continue to read or to write. They bypass the messages, so that a backlog of
    /// broadcasts does not stall forwarded clients. They share the wake-up, so call this after each [`take`](Self::take).
    pub fn take_ready_pipes(&self) -> Vec<u64> {
        std::mem::take(&mut self.state.lock().ready_pipes)
    }

    pub(super) fn signal_pipe(&self, number: u64) {
        let mut waiting = self.state.lock();
        waiting.ready_pipes.push(number);
        wake(waiting);
    }

    /// The number of the current overflow. The binding has taken nothing that was queued since it began.
    pub(super) fn overflow(&self) -> Option<NonZeroU32> {
        let waiting = self.state.lock();
        NonZeroU32::new(waiting.overflows).filter(|_| waiting.overflow.is_some())
    }

    /// See [`LinkHost::congestion`](crate::peers::link::LinkHost::congestion).
    pub(super) fn congestion(&self) -> Option<u64> {
        let waiting = self.state.lock();
        (waiting.bytes > CONGESTED_BYTES.min(self.limit / 4)).then_some(waiting.pieces_taken)
    }

    /// Wakes the binding unless it has taken something, so that the first turn of its event loop becomes known.
    pub fn ask_for_first_take(&self) {
        let waiting = self.state.lock();
        if waiting.pieces_taken == 0 {
            wake(waiting);
        }
    }

    /// A number that grows whenever the binding takes records.
    pub(super) fn pieces_taken(&self) -> u64 {
        self.state.lock().pieces_taken
    }

    /// Saves the wake-up for the next messages, because the binding is about to take them.
    pub fn expect_take(&self) {
        self.state.lock().is_awake = true;
    }

    pub(super) fn is_open(&self) -> bool {
        self.state.lock().wake.is_some()
    }

    /// Releases the wake-up function.
    pub fn end_wake_ups(&self) {
        self.state.lock().wake = None;
    }

    /// Ends the binding's request `id`. The value is the payload.
    pub fn finish(&self, id: u64, result: super::Result<Vec<u8>>) {
        let done = Message::Done {
            answer_to: id,
            missing: &[],
            failures: &[],
            error: result.as_ref().err().map(ToString::to_string),
        };
        self.put(&done, &result.unwrap_or_default());
    }

    /// Queues a message whatever the limit. Its source must have a bound of its own.
    pub(super) fn put(&self, header: &impl Serialize, payload: &[u8]) {
        self.append(&encode(header), payload, usize::MAX);
    }

    /// Queues a message. If the queue is full, counts it as lost and returns false.
    pub(super) fn offer(&self, header: &impl Serialize, payload: &[u8]) -> bool {
        self.append(&encode(header), payload, self.limit)
    }

    /// Backpressure: whether the queue is so full that deferrable messages should be sent later.
    pub(super) fn is_full(&self) -> bool {
        self.state.lock().bytes > self.limit / 2
    }

    /// Whether there is space for messages that the binding probably does not need.
    pub(super) fn has_spare_space(&self) -> bool {
        self.state.lock().bytes < self.limit / 4
    }

    pub(super) fn begin_event(self: &Arc<Self>) -> PendingEvent {
        self.pending_events.fetch_add(1, Ordering::SeqCst);
        PendingEvent(Arc::clone(self))
    }

    pub(super) fn begin_join(self: &Arc<Self>, from: &NodeId) -> PendingJoin {
        *self.pending_joins.lock().entry(from.clone()).or_default() += 1;
        PendingJoin(Arc::clone(self), from.clone())
    }

    pub(super) fn has_pending_joins(&self, from: &NodeId) -> bool {
        self.pending_joins.lock().contains_key(from)
    }

    pub(super) fn has_pending_events(&self) -> bool {
        self.pending_events.load(Ordering::SeqCst) > 0
    }

    /// Probes whether the binding's event loop is running.
    pub(super) fn probe(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.state.lock();
        waiting.probes.retain(|probe| !probe.is_closed());
        waiting.probes.push(sender);
        wake(waiting);
        receiver
    }

    /// Queues a message with an encoded header, unless the queue would then exceed `limit`.
    pub(super) fn append(&self, header: &str, payload: &[u8], limit: usize) -> bool {
        let mut waiting = self.state.lock();
        let used = waiting.bytes + waiting.overflow.as_ref().map_or(0, |overflow| overflow.bytes_taken);
        let fits = used + header.len() + payload.len() <= limit;
        if fits {
            waiting.push(header, payload);
        } else if let Some(overflow) = &mut waiting.overflow {
            overflow.lost += 1;
        } else {
            waiting.overflow = Some(Overflow { lost: 1, bytes_before: used, bytes_taken: 0 });
            waiting.overflows = waiting.overflows.wrapping_add(1);
        }
        wake(waiting);
        fits
    }
}

impl Waiting {
    fn push(&mut self, header: &str, payload: &[u8]) {
        if self.records.len() >= PIECE_BYTES {
            let mut piece = std::mem::take(&mut self.records);
            piece.shrink_to_fit();
            self.pieces.push_back(piece);
        }
        let before = self.records.len();
        for length in [header.len(), payload.len()] {
            // Header and payload lengths always fit into a `u32`.
            self.records.extend_from_slice(&u32::try_from(length).unwrap_or(0).to_le_bytes());
        }
        self.records.extend_from_slice(header.as_bytes());
        self.records.extend_from_slice(payload);
        self.bytes += self.records.len() - before;
    }
}

/// Splits a batch into headers and payloads. A truncated record is `None`, and ends the batch.
pub fn records(mut batch: &[u8]) -> impl Iterator<Item = Option<(&[u8], &[u8])>> {
    std::iter::from_fn(move || {
        let (header_len, rest) = std::mem::take(&mut batch).split_first_chunk()?;
        Some(rest.split_first_chunk().and_then(|(payload_len, rest)| {
            let (header, rest) = rest.split_at_checked(u32::from_le_bytes(*header_len) as usize)?;
            let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*payload_len) as usize)?;
            batch = rest;
            Some((header, payload))
        }))
    })
}

pub(super) fn encode(header: &impl Serialize) -> String {
    serde_json::to_string(header).expect("all keys of a message are text")
}

fn wake(mut waiting: MutexGuard<'_, Waiting>) {
    if !std::mem::replace(&mut waiting.is_awake, true)
        && let Some(wake) = waiting.wake.clone()
    {
        drop(waiting);
        wake();
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    pub(in crate::bridge) fn headers(queue: &Queue) -> Vec<Value> {
        let mut headers = Vec::new();
        queue.take(|batch| {
            headers.extend(
                records(batch).map(|record| serde_json::from_slice::<Value>(record.unwrap().0).unwrap()),
            );
            true
        });
        headers
    }

    #[test]
    fn an_overflow_is_counted_and_spares_responses() {
        let queue = Queue::new(100, || ());
        assert_eq!([1, 2, 3].map(|number| queue.offer(&number, &[0; 60])), [true, false, false]);
        queue.put(&4, &[0; 60]);
        assert_eq!(headers(&queue), [1, 4]);
        assert_eq!(headers(&queue), [json!({ "type": "overflow", "lost": 2 })]);
    }

    #[test]
    fn a_full_queue_is_taken_in_pieces_and_overflows_once() {
        let queue = Queue::new(4 * PIECE_BYTES + 100, || ());
        let offer = |number: u32| queue.offer(&number, &vec![0; PIECE_BYTES]);
        assert_eq!([1, 2, 3, 4, 5].map(offer), [true, true, true, true, false]);
        assert_eq!((headers(&queue), queue.pieces_left()), (vec![json!(1)], 3));
        assert_eq!((offer(6), queue.overflow(), queue.congestion()), (false, NonZeroU32::new(1), Some(1)));
        assert_eq!(headers(&queue), [2]);
        assert_eq!((offer(7), queue.overflow()), (true, None));
        assert_eq!([headers(&queue), headers(&queue)], [[3], [4]]);
        assert_eq!(queue.pieces_left(), 0);
        assert_eq!(headers(&queue), [json!({ "type": "overflow", "lost": 2 }), json!(7)]);
        assert_eq!(queue.congestion(), None);
    }
}
