//! The inbound side of a namespace: queues broadcasts and requests for the binding.
//!
//! Nothing here waits for the event loop. If the queue is full, a broadcast is dropped and counted, and a request ends as busy.

use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use serde_json::json;

use super::Namespace;
use crate::bridge::messages::{Broadcast, Message};
use crate::engine::presence::PresenceSource;
use crate::engine::presence::SnapshotSink;
use crate::engine::{Adapter, Gate, Reply, Request};
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{BroadcastHeader, EndStatus, Op, PayloadKind};

impl Adapter for Namespace {
    fn kind(&self) -> Option<PayloadKind> {
        Some(self.kind)
    }

    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) {
        let is_other = header.server.is_some_and(|server| server != self.server);
        if is_other || header.kind == PayloadKind::Native {
            return;
        }
        // The message may wait in the queue, and must not reach clients that connect meanwhile.
        let before_us = late_us.unwrap_or_else(|| self.now_us());
        let mut rooms = header.rooms.clone();
        // Few server events join a room, so the broadcasts to empty rooms must not displace those that clients wait for.
        // Without spare space, a handler's join misses them, and only clients with replay are told.
        let has_events = self.queue.has_pending_events();
        let keeps_for_events = has_events && self.queue.has_spare_space();
        let has_joins = {
            let state = self.state.lock();
            let has_commands = state.joins.len() > state.events.len();
            if !has_commands && !keeps_for_events {
                // A message may name thousands of rooms, and the binding only needs those with clients here.
                rooms.retain(|room| state.rooms.contains(*room));
            }
            has_commands || has_events
        };
        if has_events && rooms.len() < header.rooms.len() && header.flags & VOLATILE == 0 {
            self.note_drop_before_join();
        }
        let is_wanted = header.rooms.is_empty() || !rooms.is_empty();
        if is_wanted && !self.is_reserved(header.kind, payload) {
            let held = |gate: &Gate<'_>| gate.held(has_joins).map_or(json!(true), |ids| json!(ids));
            let kept = gate.as_deref().map(|gate| (gate.offset().to_string(), held(gate), gate.number()));
            let record = Broadcast {
                receiver: self.receiver,
                kind: header.kind,
                flags: header.flags,
                rooms: &rooms,
                except: &header.except,
                socket: header.socket,
                attachments: &header.attachments,
                before_us,
                replay: json!(kept),
            };
            let is_lost = !self.queue.offer(&record, payload);
            self.count_missed(is_lost);
            if is_lost && header.flags & VOLATILE == 0 {
                self.handle.engine.losses.report();
                self.on_overflow(header, gate);
            }
        }
    }

    fn language(&self) -> Option<&'static str> {
        Some("Node.js")
    }

    fn clients(&self) -> usize {
        self.state.lock().clients
    }

    /// If connection state recovery is off, no message is marked for it.
    fn recovers(&self) -> bool {
        true
    }

    fn request(&self, request: &Request<'_, '_>, reply: &Reply) {
        let (header, to) = (request.header, &request.header.to);
        let is_other = to.server.is_some_and(|server| server != self.server);
        let is_own = *self.requesting_thread.lock() == Some(thread::current().id());
        let is_refused = || to.kind == PayloadKind::Native || self.is_reserved(to.kind, request.payload);
        if is_other || is_own || (header.op == Op::Deliver && is_refused()) {
            return;
        }
        let mut since_us = request.since_us;
        let number = {
            let mut state = self.state.lock();
            if state.is_closed || self.selects_nobody(&state, request) {
                // Dropping `reply` signals to the requester that this server has finished.
                return;
            }
            state.last = state.last.wrapping_add(1);
            let number = state.last;
            if header.may_join() {
                // The binding executes the join later, but the clients must receive messages that are emitted from now on.
                let begun_us = self.handle.engine.router.rooms.begin_joins(since_us);
                state.joins.insert(number, (begun_us, self.queue.begin_join(request.from)));
                since_us = Some(begun_us);
                if header.op == Op::ServerEvent {
                    state.events.insert(number, self.queue.begin_event());
                }
            }
            state.open.insert(number, header, reply.clone());
            number
        };
        if header.op == Op::Leave {
            let rooms = header.names.iter().map(|name| self.handle.ns.room(name).0).collect();
            let now_ms = self.handle.engine.router.clock.now_ms().cast_signed();
            self.leaves.lock().add(number, now_ms, rooms);
        }
        let wanted = reply.is_wanted();
        if wanted && header.op == Op::ServerEvent {
            let (queue, taken) = (Arc::clone(&self.queue), self.queue.pieces_taken());
            reply.waits_while(move || queue.pieces_taken() == taken);
        }
        let before_us = request.late_us.unwrap_or_else(|| self.now_us());
        let message = Message::Request {
            receiver: self.receiver,
            reply: number,
            wanted,
            since_us,
            before_us,
            request: header,
        };
        if !self.queue.offer(&message, request.payload) {
            self.count_missed(header.op.is_for_clients());
            if header.op.is_for_clients() && header.to.flags & VOLATILE == 0 {
                self.handle.engine.losses.report();
            }
            self.end(number, Some(EndStatus::Busy));
        } else if wanted && header.op == Op::ServerEvent {
            self.excuse_while_loading(number, header);
        } else if header.op == Op::Deliver {
            let queue = Arc::clone(&self.queue);
            let receiver = self.receiver;
            reply.on_eviction(move || {
                queue.put(&Message::RequestEnded { receiver, request: number.into() }, &[])
            });
        }
    }
}

impl PresenceSource for Namespace {
    fn rooms(&self) -> Vec<Arc<str>> {
        self.state.lock().rooms.iter().cloned().collect()
    }

    fn list(&self, room: &str, sink: &SnapshotSink) {
        self.list_clients(room, sink);
    }

    fn watch_ended(&self, room: &str) {
        self.on_watch_ended(room);
    }

    fn size(&self, room: &str) -> u64 {
        self.size_of(room)
    }
}
