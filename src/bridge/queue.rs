//! The bounded message queue to a binding.
//!
//! Each message is a record: the header and payload lengths (`u32`, little endian), the JSON header, and the payload. Records are batched
//! in one buffer, because each call between two languages costs a few microseconds. The binding is woken for the first record, and then
//! takes the whole queue.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::oneshot;

use super::messages::Message;

/// How much memory is retained for later messages instead of being freed, in bytes.
pub(super) const RETAINED_BYTES: usize = 1 << 20;

/// The messages that a binding has not taken yet.
pub struct Queue {
    state: Mutex<Waiting>,
    /// In bytes.
    pub limit: usize,
}

#[derive(Default)]
struct Waiting {
    /// `None` once the binding expects nothing more.
    wake: Option<Arc<dyn Fn() + Send + Sync>>,
    records: Vec<u8>,
    /// How many messages were lost because the queue was full.
    lost: u64,
    /// Whether the binding has been woken, and has not taken the records yet.
    is_awake: bool,
    /// Pending event loop probes. [`Queue::take`] completes them by dropping the senders.
    probes: Vec<oneshot::Sender<()>>,
}

impl Queue {
    /// `wake` is called on any thread, and must not block.
    pub(super) fn new(limit: usize, wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(Waiting { wake: Some(Arc::new(wake)), ..Waiting::default() }),
            limit,
        })
    }

    /// Shows all records to `read`, which returns whether it has taken them. Returns their length in bytes.
    pub fn take(&self, read: impl FnOnce(&mut Vec<u8>) -> bool) -> usize {
        let mut waiting = self.state.lock();
        waiting.probes.clear();
        let length = waiting.records.len();
        if read(&mut waiting.records) {
            waiting.records.clear();
            waiting.records.shrink_to(RETAINED_BYTES);
            waiting.is_awake = false;
            let lost = std::mem::take(&mut waiting.lost);
            drop(waiting);
            if lost > 0 {
                self.put(&Message::Overflow { lost }, &[]);
            }
        }
        length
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
        self.state.lock().records.len() > self.limit / 2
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
        let fits = waiting.records.len() + header.len() + payload.len() <= limit;
        if fits {
            for length in [header.len(), payload.len()] {
                // Header and payload lengths always fit into a `u32`.
                waiting.records.extend_from_slice(&u32::try_from(length).unwrap_or(0).to_le_bytes());
            }
            waiting.records.extend_from_slice(header.as_bytes());
            waiting.records.extend_from_slice(payload);
        } else {
            waiting.lost += 1;
        }
        wake(waiting);
        fits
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
}
