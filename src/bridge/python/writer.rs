//! Tells the binding which events to write to which clients, and charges them to the clients' backlogs.

use std::sync::Arc;

use parking_lot::Mutex;
use socketioxide_core::Value;

use crate::bridge::Queue;
use crate::bridge::messages::{Ack, Message};
use crate::bridge::queue::encode;
use crate::engine::backlog::{Backlog, Backlogs};
use crate::quic::wire::events::encode_value;

/// A client as the binding knows it.
#[derive(Clone)]
pub(super) struct Recipient {
    pub(super) number: u64,
    /// A test client has none.
    pub(super) backlog: Option<Arc<Backlog>>,
}

/// An encoded event.
#[derive(Clone, Copy)]
pub(super) struct Write<'a> {
    pub(super) payload: &'a [u8],
    pub(super) attachments: &'a [u32],
    pub(super) ack: Option<Ack>,
}

/// An event with all its recipients.
type Merged = (Value, Vec<Recipient>);

pub(super) struct Writer {
    pub(super) queue: Arc<Queue>,
    /// The binding's number for the namespace.
    pub(super) receiver: u32,
    backlogs: Arc<Backlogs>,
    /// The events of replay sessions during [`merging`](Self::merging).
    merged: Mutex<Option<Vec<Merged>>>,
}

impl Writer {
    pub(super) fn new(queue: Arc<Queue>, receiver: u32, backlogs: Arc<Backlogs>) -> Self {
        Self { queue, receiver, backlogs, merged: Mutex::default() }
    }

    /// Returns false if the event is lost, because the queue is full.
    pub(super) fn offer<'a>(
        &self,
        to: impl Iterator<Item = &'a Recipient> + Clone,
        write: Write<'_>,
    ) -> bool {
        self.append(to, write, self.queue.limit)
    }

    /// Writes an event of a replay session whatever the queue's limit, because the session has its own backpressure.
    pub(super) fn put(&self, to: &Recipient, event: Value) {
        if let Some(merged) = &mut *self.merged.lock() {
            match merged.last_mut() {
                Some((last, recipients)) if is_clone(last, &event) => recipients.push(to.clone()),
                _ => merged.push((event, vec![to.clone()])),
            }
            return;
        }
        self.put_now(std::slice::from_ref(to), event);
    }

    /// Runs `deliver`, and writes an event that it has [put](Self::put) for several clients only once. The caller holds the replay lock.
    pub(super) fn merging(&self, deliver: impl FnOnce()) {
        *self.merged.lock() = Some(Vec::new());
        deliver();
        let merged = self.merged.lock().take();
        for (event, recipients) in merged.into_iter().flatten() {
            self.put_now(&recipients, event);
        }
    }

    fn put_now(&self, to: &[Recipient], event: Value) {
        let (payload, attachments) = encode_value(event);
        self.append(to.iter(), Write { payload: &payload, attachments: &attachments, ack: None }, usize::MAX);
    }

    fn append<'a>(
        &self,
        to: impl Iterator<Item = &'a Recipient> + Clone,
        write: Write<'_>,
        limit: usize,
    ) -> bool {
        let Write { payload, attachments, ack } = write;
        let numbers: Vec<_> = to.clone().map(|recipient| recipient.number).collect();
        if numbers.is_empty() {
            return true;
        }
        let backlogs = to.filter_map(|recipient| recipient.backlog.as_ref());
        let lease = self.backlogs.lease(payload.len());
        if let Some(lease) = &lease {
            backlogs.clone().for_each(|backlog| backlog.charge(lease));
        }
        let message = Message::Write { receiver: self.receiver, to: numbers, attachments, ack };
        let is_queued = self.queue.append(&encode(&message), payload, limit);
        match lease {
            Some(lease) if is_queued => {
                drop(lease);
                self.backlogs.enforce();
            }
            Some(lease) => backlogs.for_each(|backlog| backlog.refund(&lease)),
            None => {}
        }
        is_queued
    }
}

/// Whether two events share their memory.
fn is_clone(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Str(one, _), Value::Str(other, _)) => std::ptr::eq(one.as_bytes(), other.as_bytes()),
        (Value::Bytes(one), Value::Bytes(other)) => std::ptr::eq(&one[..], &other[..]),
        _ => false,
    }
}
