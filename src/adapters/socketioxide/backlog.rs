//! Queues messages for local sockets, and charges them to their [`Backlog`]s. A message is charged before it is queued, because a
//! transport may write it immediately.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use socketioxide_core::Sid;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::Packet;
use tokio::sync::oneshot;

use super::RoomcastAdapter;
use super::acks::LocalAcks;
use super::connection::Connection;
use super::workarounds::overflow::{Recipient, Turn, payload_bytes};
use crate::base::hash::{HashMap, HashSet};
use crate::engine::backlog::{Backlog, Lease};
use crate::peers::peer::count;

/// The sockets of a namespace whose connect handler or middleware has taken roomcast's `SocketRef`.
#[derive(Default)]
pub(super) struct SocketBacklogs(RwLock<Table>);

#[derive(Default)]
struct Table {
    recipients: HashMap<Sid, Arc<Recipient>>,
    /// Whether any socket has had a backlog. Until then, broadcasts need not look at their recipients.
    has_backlogs: bool,
    /// socketioxide's `max_buffer_size`, once a socket has shown it.
    buffer: usize,
    /// The sockets whose DISCONNECT packet waits for their overflows, or for a slot in their buffers.
    kicked: HashSet<Sid>,
}

/// The recipients of a message, by how they get it.
#[derive(Default)]
pub(super) struct Plan {
    /// These do not get it from socketioxide's broadcast.
    excepted: Vec<Sid>,
    /// These were charged with the lease.
    charged: Vec<Arc<Recipient>>,
    lease: Option<Arc<Lease>>,
    /// The clients with a backlog for which it is queued, now or from their overflow.
    clients: usize,
    drops: usize,
}

impl SocketBacklogs {
    pub(super) fn add(
        &self,
        sid: Sid,
        backlog: Option<&Arc<Backlog>>,
        socket: Weak<dyn Connection>,
        buffer: usize,
    ) {
        let mut table = self.0.write();
        // A Socket.IO 2 client that enters a namespace again has its old id.
        table.kicked.remove(&sid);
        table.has_backlogs |= backlog.is_some();
        table.buffer = buffer;
        table.recipients.insert(sid, Arc::new(Recipient::new(sid, backlog.cloned(), socket, buffer)));
    }

    pub(super) fn get(&self, sid: Sid) -> Option<Arc<Recipient>> {
        self.0.read().recipients.get(&sid).cloned()
    }

    /// `read` runs under the table's lock, so it must not probe a socket.
    pub(super) fn with_recipients(&self, read: impl FnOnce(&HashMap<Sid, Arc<Recipient>>)) {
        read(&self.0.read().recipients);
    }

    /// Keeps the sockets that can take a [batch](super::batches) now, and has their writers look for batches.
    pub(super) fn retain_batch_takers(&self, sids: &mut Vec<Sid>) {
        let table = self.0.read();
        sids.retain(|sid| {
            let recipient = table.recipients.get(sid).filter(|it| !it.is_closed() && !it.may_be_full());
            let backlog = recipient.and_then(|it| it.backlog.as_ref());
            !table.kicked.contains(sid) && backlog.is_some_and(|backlog| backlog.admit_batch())
        });
    }

    /// socketioxide's `max_buffer_size`, once a socket has shown it.
    pub(super) fn buffer(&self) -> usize {
        self.0.read().buffer
    }

    /// Whether the sockets have the recommended buffer size, and an overflow behind it.
    pub(super) fn has_large_buffers(&self) -> bool {
        let table = self.0.read();
        table.has_backlogs && table.buffer >= super::CLIENT_BUFFER
    }

    /// Returns false if the socket already had that state.
    pub(super) fn set_kicked(&self, sid: Sid, is_kicked: bool) -> bool {
        let kicked = &mut self.0.write().kicked;
        if is_kicked { kicked.insert(sid) } else { kicked.remove(&sid) }
    }

    pub(super) fn is_kicked(&self, sid: Sid) -> bool {
        self.0.read().kicked.contains(&sid)
    }

    /// Removes the entries of dropped sockets.
    pub(super) fn clean_up(&self) {
        let is_dropped = |_: &Sid, recipient: &mut Arc<Recipient>| recipient.socket.strong_count() == 0;
        // A backlog holds the application's layers, so it is dropped without the lock.
        let _dropped: Vec<_> = self.0.write().recipients.extract_if(is_dropped).collect();
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let table = self.0.read();
        table.recipients.is_empty() && table.kicked.is_empty()
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Queues a packet for the selected local sockets, and enforces the limit on the total backlog. For a socket whose buffer is full, it
    /// waits in the [overflow](super::workarounds::overflow).
    pub(super) fn enqueue(&self, packet: Packet, opts: BroadcastOptions) -> Result<(), Vec<SocketError>> {
        if opts.has_flag(BroadcastFlags::Volatile) {
            self.enqueue_volatile(packet, opts);
            return Ok(());
        }
        let plan = self.plan(&packet, &opts, |_| None);
        let queued = self.with_except(opts, &plan.excepted, |opts| self.local.broadcast(packet, opts));
        let mut errors = queued.err().unwrap_or_default();
        errors.extend(std::iter::repeat_n(SocketError::InternalChannelFull, plan.drops));
        self.settle(plan, !errors.is_empty());
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// engineioxide keeps only the newest volatile packet, and writes it after newer ordinary ones. So a socket whose backlog shows that it
    /// keeps up gets an ordinary packet. Without that backlog, volatile packets could fill a buffer, and so take engineioxide's path.
    fn enqueue_volatile(&self, packet: Packet, opts: BroadcastOptions) {
        let bytes = payload_bytes(&packet).unwrap_or_default();
        let mut plan = Plan { lease: self.ctr.engine.backlogs.lease(bytes), ..Plan::default() };
        let (selected, mut untracked, mut has_ready) = (self.local.sockets(opts.clone()), Vec::new(), false);
        let table = self.backlogs.0.read();
        for sid in selected {
            let recipient = table.recipients.get(&sid);
            let backlog = recipient.and_then(|it| it.backlog.as_ref()).filter(|it| it.may_be_observed());
            match (recipient, backlog) {
                _ if table.kicked.contains(&sid) => plan.excepted.push(sid),
                (Some(it), _) if it.is_closed() || it.has_overflow() => plan.excepted.push(sid),
                (Some(it), Some(backlog)) if !it.may_be_full() && backlog.takes_volatile() => {
                    plan.charge(it, bytes);
                    has_ready = true;
                }
                (_, Some(_)) => plan.excepted.push(sid),
                (_, None) => untracked.push(sid),
            }
        }
        drop(table);
        self.count_single(plan.clients);
        let mut selection = opts;
        if has_ready {
            for sid in untracked {
                let mut only = BroadcastOptions::new(sid);
                only.add_flag(BroadcastFlags::Volatile);
                let _ = self.local.broadcast(packet.clone(), only);
                plan.excepted.push(sid);
            }
            selection = without_volatile(selection);
        }
        let queued = self.with_except(selection, &plan.excepted, |opts| self.local.broadcast(packet, opts));
        self.settle(plan, queued.is_err());
    }

    /// Like [`enqueue`](Self::enqueue), for a packet that the sockets acknowledge. Its timeout runs while it waits in an overflow.
    pub(super) fn enqueue_with_ack(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
        timeout: Option<Duration>,
    ) -> LocalAcks<E> {
        let (timeout, mut waiting) = (timeout.unwrap_or_else(|| self.local.ack_timeout()), Vec::new());
        let plan = self.plan(&packet, &opts, |sid| {
            let ((sender, acks), adapter) = (oneshot::channel(), self.me());
            waiting.push((sid, acks));
            Some(Box::new(move |packet| {
                if let Some(adapter) = adapter.upgrade() {
                    let (acks, _) =
                        adapter.local.broadcast_with_ack(packet, BroadcastOptions::new(sid), Some(timeout));
                    // Fails after the timeout.
                    let _ = sender.send(acks);
                }
            }))
        });
        let (queued, _) = self.with_except(opts, &plan.excepted, |opts| {
            self.local.broadcast_with_ack(packet, opts, Some(timeout))
        });
        self.ctr.count_drops(&self.ns, plan.drops);
        self.settle(plan, true);
        LocalAcks::new(queued, waiting, timeout)
    }

    /// Queues a packet for one socket, for a caller that has checked for room, and can wait.
    pub(super) fn try_enqueue(
        &self,
        packet: Packet,
        sid: Sid,
        recipient: Option<&Arc<Recipient>>,
    ) -> Result<(), SocketError> {
        if recipient.map_or_else(|| self.backlogs.is_kicked(sid), |it| it.is_closed()) {
            return Ok(());
        }
        let mut plan = Plan::default();
        if let (Some(recipient), Some(bytes)) = (recipient, payload_bytes(&packet)) {
            let is_counted = recipient.backlog.as_ref().is_some_and(|backlog| backlog.counts(bytes));
            plan.lease = is_counted.then(|| self.ctr.engine.backlogs.new_lease(bytes));
            plan.charge(recipient, bytes);
        }
        let queued = self.local.broadcast(packet, BroadcastOptions::new(sid));
        self.settle(plan, queued.is_err());
        queued.or_else(|mut errors| errors.pop().map_or(Ok(()), Err))
    }

    /// Charges sockets for a message that the caller queues, and then [settles](Self::settle).
    pub(super) fn charge(&self, sids: impl Iterator<Item = Sid>, bytes: usize) -> Plan {
        let mut plan = Plan { lease: self.ctr.engine.backlogs.lease(bytes), ..Plan::default() };
        let table = self.backlogs.0.read();
        sids.filter_map(|sid| table.recipients.get(&sid)).for_each(|recipient| plan.charge(recipient, bytes));
        plan
    }

    /// `turn_of` is called for each socket in whose overflow the packet has to wait.
    fn plan(
        &self,
        packet: &Packet,
        opts: &BroadcastOptions,
        mut turn_of: impl FnMut(Sid) -> Option<Turn>,
    ) -> Plan {
        let table = self.backlogs.0.read();
        let is_needed = table.has_backlogs || !table.kicked.is_empty();
        drop(table);
        let Some(bytes) = payload_bytes(packet).filter(|_| is_needed) else { return Plan::default() };
        let backlogs = &self.ctr.engine.backlogs;
        let mut plan = Plan { lease: backlogs.lease(bytes), ..Plan::default() };
        let (selected, mut crowded) = (self.local.sockets(opts.clone()), Vec::new());
        let table = self.backlogs.0.read();
        for sid in selected {
            match table.recipients.get(&sid) {
                _ if table.kicked.contains(&sid) => plan.excepted.push(sid),
                Some(it) if it.is_closed() => plan.excepted.push(sid),
                Some(it) if it.backlog.is_none() => {}
                Some(it) if it.may_be_full() => crowded.push(Arc::clone(it)),
                Some(it) => plan.charge(it, bytes),
                None => {}
            }
        }
        // Probing a socket can drop its last reference, which runs user code.
        drop(table);
        for recipient in crowded {
            if recipient.takes_broadcast() {
                plan.charge(&recipient, bytes);
                continue;
            }
            let lease = plan.lease.get_or_insert_with(|| backlogs.new_lease(bytes));
            let is_kept = self.overflow(&recipient, packet, turn_of(recipient.sid), lease);
            *(if is_kept { &mut plan.clients } else { &mut plan.drops }) += 1;
            plan.excepted.push(recipient.sid);
        }
        self.count_single(plan.clients);
        plan
    }

    /// Counts the recipients of a broadcast that is not batched.
    pub(super) fn count_single(&self, clients: usize) {
        count(&self.ctr.engine.router.counters.client_deliveries[1], clients as u64);
    }

    /// socketioxide does not report which socket's buffer was full, so after a failure this probes each recipient.
    pub(super) fn settle(&self, Plan { charged, lease, .. }: Plan, may_have_failed: bool) {
        let Some(lease) = lease else { return };
        for recipient in charged.iter().filter(|it| may_have_failed && !it.has_slots(1)) {
            recipient.backlog.iter().for_each(|backlog| backlog.refund(&lease));
        }
        drop(lease);
        self.ctr.engine.backlogs.enforce();
    }
}

/// The same local selection. socketioxide cannot remove a flag.
fn without_volatile(opts: BroadcastOptions) -> BroadcastOptions {
    let mut plain = BroadcastOptions::default();
    if opts.has_flag(BroadcastFlags::Broadcast) {
        plain.add_flag(BroadcastFlags::Broadcast);
    }
    (plain.rooms, plain.except, plain.sid) = (opts.rooms, opts.except, opts.sid);
    plain
}

impl Plan {
    fn charge(&mut self, recipient: &Arc<Recipient>, bytes: usize) {
        let Some(backlog) = &recipient.backlog else { return };
        self.clients += 1;
        backlog.fill.add(bytes);
        if let Some(lease) = self.lease.as_ref().filter(|_| backlog.counts(bytes)) {
            backlog.charge(lease);
            // The others have too few messages to be full.
            self.charged.extend(recipient.may_be_full().then(|| Arc::clone(recipient)));
        }
    }
}
