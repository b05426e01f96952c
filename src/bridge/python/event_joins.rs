//! Joins in the handler of a server event. They count from the event, although the binding runs the handler later.
//!
//! Meanwhile the sender's next broadcasts have passed the client. So they are kept while an event waits, and repeated for the new member.
//! Those that the sender did not route here arrive from its [late-join buffer](crate::rooms::late_join).
//!
//! Lock order: a client's `changing`, the replay state, the [`Trail`], and then the client table.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::rooms::ticket_name;
use super::writer::Write;
use super::{Client, Clients, Room};
use crate::base::hash::HashSet;
use crate::base::ids::NodeId;
use crate::engine::Gate;
use crate::engine::clients::ClientId;
use crate::engine::replay::{Admission, ClosedGate};
use crate::engine::router::Router;
use crate::engine::stats::counters::Warning;
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{BroadcastHeader, PayloadKind};

/// The memory for the kept broadcasts of a namespace. Beyond it, the oldest are dropped, and a join that lacks them is logged.
const TRAIL_BYTES: usize = 16 << 20;
/// The memory of a kept broadcast without its names, recipients and payload.
const BROADCAST_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct EventJoins {
    /// The length of [`Trail::windows`], which deliveries read without the lock.
    windows: AtomicUsize,
    trail: Mutex<Trail>,
    overflows: Warning,
}

/// The broadcasts that have followed the waiting events. Events and broadcasts are numbered together, in the order of their arrival.
#[derive(Default)]
struct Trail {
    last: u64,
    /// The sender of each waiting event.
    windows: BTreeMap<u64, NodeId>,
    broadcasts: VecDeque<Arc<Passed>>,
    bytes: usize,
    /// The newest broadcast that was dropped at the limit.
    dropped: u64,
}

/// A broadcast that has been delivered to the members of that time.
struct Passed {
    number: u64,
    from: NodeId,
    /// Clients that have connected since this time do not get it.
    at_us: u64,
    kind: PayloadKind,
    flags: u8,
    rooms: Vec<String>,
    except: Vec<String>,
    attachments: Vec<u32>,
    payload: Bytes,
    recipients: Mutex<HashSet<ClientId>>,
    gate: Option<ClosedGate>,
    bytes: usize,
}

/// The time in which a handler's joins count from its event. Dropping it ends that time.
pub struct JoinWindow {
    joins: Weak<EventJoins>,
    router: Arc<Router>,
    number: u64,
    from: NodeId,
    since_us: u64,
}

impl Drop for JoinWindow {
    fn drop(&mut self) {
        self.router.rooms.end_joins(self.since_us);
        let Some(joins) = self.joins.upgrade() else { return };
        let mut trail = joins.trail.lock();
        trail.windows.remove(&self.number);
        joins.windows.store(trail.windows.len(), Ordering::Release);
        let first = trail.windows.keys().next().copied().unwrap_or(u64::MAX);
        while let Some(passed) = trail.broadcasts.pop_front_if(|it| it.number < first) {
            trail.bytes -= passed.bytes;
        }
    }
}

impl Trail {
    fn add(&mut self, passed: Passed) {
        self.bytes += passed.bytes;
        self.broadcasts.push_back(Arc::new(passed));
        while let Some(oldest) = self.broadcasts.pop_front_if(|_| self.bytes > TRAIL_BYTES) {
            (self.bytes, self.dropped) = (self.bytes - oldest.bytes, oldest.number);
        }
    }

    /// The broadcasts after a number that a client would have got as a member of a room. It counts as their recipient from now on.
    fn missed(&self, after: u64, from: &NodeId, client: &Client, room: &Room) -> Vec<Arc<Passed>> {
        let later = self.broadcasts.range(self.broadcasts.partition_point(|it| it.number <= after)..);
        let is_excepted = |passed: &Passed| {
            client.rooms.lock().iter().any(|rooms| passed.except.iter().any(|it| rooms.contains_key(&**it)))
                || passed.except.contains(&room.name)
        };
        let is_missed = |passed: &&Arc<Passed>| {
            passed.from == *from
                && passed.rooms.contains(&room.name)
                && room.is_meant_by(passed.flags)
                && client.since_us <= passed.at_us
                && !is_excepted(passed)
                && passed.recipients.lock().insert(client.id)
        };
        later.filter(is_missed).cloned().collect()
    }
}

impl Clients {
    /// Call it when an event arrives, before the next message of its sender. `since_us` is the event's time.
    pub(in crate::bridge) fn await_joins(&self, from: &NodeId, since_us: Option<u64>) -> JoinWindow {
        let (joins, router) = (&self.event_joins, Arc::clone(self.table.router()));
        let since_us = router.rooms.begin_joins(since_us);
        let mut trail = joins.trail.lock();
        trail.last += 1;
        let number = trail.last;
        trail.windows.insert(number, from.clone());
        joins.windows.store(trail.windows.len(), Ordering::Release);
        JoinWindow { joins: Arc::downgrade(joins), router, number, from: from.clone(), since_us }
    }

    /// Selects the recipients of another server's broadcast, and keeps it if an event of that server waits.
    pub(super) fn select_and_keep(
        &self,
        from: &NodeId,
        (header, payload): (&BroadcastHeader<'_>, &Bytes),
        late_us: Option<u64>,
        gate: Option<&Gate<'_>>,
    ) -> Vec<Client> {
        let joins = &self.event_joins;
        let is_wanted = joins.windows.load(Ordering::Acquire) > 0
            && !header.rooms.is_empty()
            && header.flags & VOLATILE == 0
            && header.server.is_none_or(|server| *server == *self.server);
        let trail = is_wanted.then(|| joins.trail.lock());
        let clients = self.select(header, None);
        if let Some(mut trail) = trail.filter(|trail| trail.windows.values().any(|sender| sender == from)) {
            let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            let names =
                header.rooms.iter().chain(&header.except).map(|name| size_of::<String>() + name.len());
            trail.last += 1;
            let passed = Passed {
                number: trail.last,
                from: from.clone(),
                at_us: late_us.unwrap_or_else(|| self.table.router().clock.now_us()),
                kind: header.kind,
                flags: header.flags,
                rooms: owned(&header.rooms),
                except: owned(&header.except),
                attachments: header.attachments.to_vec(),
                // The original keeps the link's whole receive buffer in memory.
                payload: Bytes::copy_from_slice(payload),
                recipients: Mutex::new(clients.iter().map(|client| client.id).collect()),
                gate: gate.map(Gate::close),
                bytes: BROADCAST_BYTES + payload.len() + 16 * clients.len() + names.sum::<usize>(),
            };
            trail.add(passed);
        }
        clients
    }

    /// Like [`join`](Self::join), in the handler of a server event.
    pub fn join_since_event(&self, number: u64, room: &Room, window: &JoinWindow) {
        let joins = &self.event_joins;
        if window.joins.as_ptr() != Arc::as_ptr(joins) {
            return self.join(number, room);
        }
        let Some(client) = self.client(number) else { return };
        let _changing = client.sink.changing.lock();
        let names = ticket_name(&client, room);
        let (session, names) = (client.sink.replay.get(), names.as_slice());
        session.inspect(|session| session.join(names, Some(window.since_us)));
        let (mut after, mut is_complete) = (window.number, true);
        // The client becomes a member only when it lacks nothing, so that no new broadcast overtakes a repeated one.
        loop {
            let trail = joins.trail.lock();
            let missed = trail.missed(after, &window.from, &client, room);
            is_complete &= trail.dropped <= after;
            if missed.is_empty() {
                self.insert_member(&client, room, Some(window.since_us));
                break;
            }
            after = trail.last;
            drop(trail);
            missed.iter().for_each(|passed| is_complete &= self.repeat(&client, passed));
        }
        session.inspect(|session| session.joined(names));
        if !is_complete {
            session.inspect(|session| session.report_overflow(names));
            if joins.overflows.is_due() {
                tracing::warn!(ns = %self.table.ns(),
                    "a client that has joined a room in the handler of a server event may lack broadcasts, because too many \
                     arrived before the handler ran: look for a blocked worker");
            }
        }
    }

    /// Returns false if the message is lost, because the queue is full.
    fn repeat(&self, client: &Client, passed: &Passed) -> bool {
        let header = BroadcastHeader { kind: passed.kind, ..BroadcastHeader::default() };
        let is_plain = || {
            let gated = client.sink.replay.get().zip(passed.gate.as_ref());
            gated.is_none_or(|(session, gate)| session.deliver_late(gate) == Admission::Plain)
        };
        let write = Write { payload: &passed.payload, attachments: &passed.attachments, ack: None };
        !self.is_readable(&header, &passed.payload)
            || !is_plain()
            || self.write(std::slice::from_ref(client), write)
    }
}
