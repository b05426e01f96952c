//! Lets the emits of several tasks to a large room share a [batch](super::batches). Such an emit joins the namespace's **group**, and
//! lets the other ready tasks run. The first one to continue sends the whole group, to other servers and to local clients. No timer or
//! further task is involved.
//!
//! An emit returns only when it is sent, so whatever its caller sends next follows it, also past the adapter. Any other broadcast, a
//! leave or a disconnect sends the group first, and so does dropping an emit. A join does not, so the client gets the messages that their
//! senders have yet to put into a history.
//!
//! The emits of a handler that runs [`in_order`](super::in_order()) never wait. Even if its client's next event waited too, other
//! clients' handlers would run in the middle of it, and find its locks taken.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, ReentrantMutex};
use socketioxide_core::adapter::errors::{AdapterError, BroadcastError};
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::Packet;
use tokio::sync::oneshot;
use tokio::task;

use super::RoomcastAdapter;
use super::batches::{MAX_BYTES, Run};
use super::in_order::is_starting;
use crate::base::tasks;
use crate::engine::fan_out::{FanOut, LARGE_ROOM};
use crate::engine::replay::{Publication, Source};
use crate::peers::link::Broadcast;
use crate::quic::wire::Op;

/// The emit that fills the group sends it.
const MAX_EMITS: usize = 256;
/// A larger message gains little from a batch.
const MAX_PAYLOAD_BYTES: usize = MAX_BYTES / 4;

thread_local! {
    /// The task whose emit has waited last. If it emits again, it has a loop, which would get one message into each batch.
    static RESUMED: Cell<Option<task::Id>> = const { Cell::new(None) };
}

#[derive(Default)]
pub(super) struct Group {
    emits: Mutex<Vec<Emit>>,
    /// The emits that wait, or are being sent.
    unsent: AtomicUsize,
    /// Keeps the groups in order. Sending can drop a socket, whose extensions may call the adapter.
    sending: ReentrantMutex<()>,
}

struct Emit {
    packet: Packet,
    opts: BroadcastOptions,
    payload: Bytes,
    done: oneshot::Sender<Result<(), BroadcastError>>,
}

/// Sends the group when it is dropped.
struct Due<'a, E: SocketEmitter>(&'a RoomcastAdapter<E>);

impl<E: SocketEmitter> Drop for Due<'_, E> {
    fn drop(&mut self) {
        self.0.send_group();
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Like [`emit`](Self::emit), but in the group if that may pay.
    pub(super) async fn emit_in_group(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
    ) -> Result<(), BroadcastError> {
        let Some(payload) = self.admit_to_group(&packet, &opts) else {
            self.send_group();
            return self.emit(packet, &opts);
        };
        let (done, mut result) = oneshot::channel();
        let is_full = {
            let emits = &mut *self.group.emits.lock();
            emits.push(Emit { packet, opts, payload, done });
            self.group.unsent.fetch_add(1, Ordering::AcqRel);
            emits.len() >= MAX_EMITS
        };
        let due = Due(self);
        if !is_full {
            tasks::requeue().await;
        }
        RESUMED.set(task::try_id());
        if let Ok(result) = result.try_recv() {
            // The emits that have come since then wait for their own batch.
            std::mem::forget(due);
            return result;
        }
        drop(due);
        // Fails if the task that was sending it has panicked.
        result.await.unwrap_or_else(|error| Err(AdapterError(Box::new(error)).into()))
    }

    /// The payload of an emit that is to wait. The ordinary path reports its errors.
    fn admit_to_group(&self, packet: &Packet, opts: &BroadcastOptions) -> Option<Bytes> {
        let engine = &self.ctr.engine;
        let is_large = engine.backlogs.has_websockets()
            && !is_starting()
            && task::try_id().is_some_and(|task| RESUMED.get() != Some(task))
            && !opts.has_flag(BroadcastFlags::Volatile)
            // Other servers come first in a group.
            && self.may_batch(&self.build_request(Op::Deliver, opts, &[])?.to, LARGE_ROOM + 1);
        if !is_large || engine.router.is_traced() {
            return None;
        }
        self.check_name(packet).ok()?;
        let (request, payload) = self.message(packet, opts).ok()??;
        (payload.len() < MAX_PAYLOAD_BYTES && self.is_joinable(&request.to, &payload)).then_some(payload)
    }

    /// Sends the emits that wait. The caller must hold no lock.
    pub(super) fn send_group(&self) {
        let Group { emits, unsent, sending } = &self.group;
        if unsent.load(Ordering::Acquire) == 0 || sending.is_owned_by_current_thread() {
            return;
        }
        let _sending = sending.lock();
        let mut emits = std::mem::take(&mut *emits.lock()).into_iter().peekable();
        let count = emits.len();
        while let Some(first) = emits.next() {
            let mut same = vec![first];
            while let Some(next) = emits.next_if(|next| next.opts.rooms == same[0].opts.rooms) {
                same.push(next);
            }
            let results = match &same[..] {
                [only] => vec![self.emit(only.packet.clone(), &only.opts)],
                several => self.emit_run(several),
            };
            same.into_iter().zip(results).for_each(|(emit, result)| _ = emit.done.send(result));
        }
        unsent.fetch_sub(count, Ordering::AcqRel);
    }

    /// Sends emits to the same rooms.
    fn emit_run(&self, emits: &[Emit]) -> Vec<Result<(), BroadcastError>> {
        let engine = &self.ctr.engine;
        let message = |emit| {
            let Emit { opts, payload, .. }: &Emit = emit;
            Some((self.build_request(Op::Deliver, opts, &[])?.to, payload.clone()))
        };
        let messages: Vec<Broadcast<'_>> = emits.iter().filter_map(message).collect();
        let rooms = engine.router.event_rooms(&self.ns, &emits[0].opts.rooms);
        let mut gates = self.ctr.has_replay.then(|| engine.replay.begin_run()).flatten();
        for (header, payload) in &messages {
            let payload_len = payload.len() + engine.replay.offset_bytes();
            engine.recovery_offsets.attach(&engine.router, header, payload_len, |header| {
                let (ns, route, fan_out) = (&self.ns, &rooms[..], FanOut::PeersFirst);
                let publication = Publication { source: Source::Unkept, ns, route, header, payload, fan_out };
                match &mut gates {
                    Some(gates) => engine
                        .replay
                        .publish_in(gates, Publication { source: Source::Adapter, ..publication }),
                    None => _ = engine.replay.publish(publication, |_| ()),
                }
            });
        }
        let mut missed = vec![Vec::new(); emits.len()];
        let run = Run { messages: &messages, late_us: None, gates: gates.as_mut() };
        self.deliver_in_batches(run, |index, errors| missed[index].extend_from_slice(errors));
        drop(gates);
        let result = |errors: Vec<_>| {
            self.ctr.check_in_cluster(&self.ns).map_err(AdapterError::from)?;
            if errors.is_empty() { Ok(()) } else { Err(BroadcastError::Socket(errors)) }
        };
        missed.into_iter().map(result).collect()
    }
}
