//! Replay for socketioxide: tracks the replay session of each socket, and delivers each form of a message to the right sockets.

use std::sync::{Arc, Weak};

use serde::Deserialize;
use serde::de::IgnoredAny;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastOptions, Room, SocketEmitter};
use socketioxide_core::packet::Packet;
use socketioxide_core::parser::Parse;
use socketioxide_core::{Sid, Value};

use super::RoomcastAdapter;
use super::shared::{EXCEPT_COST, Selected};
use super::workarounds::overflow::{Recipient, payload_bytes};
use super::workarounds::unguarded::{Decision, Unguarded};
use crate::base::hash::HashSet;
use crate::base::tasks;
use crate::engine::replay::ResumeRequest;
use crate::engine::replay::{Admission, Gate, LogEntry, ReplayTarget, RoomName, Session};
use crate::quic::wire::PayloadKind;
use crate::rooms::late_join::JOIN_GRACE_US;

/// The maximum number of offsets per socket in [`Sessions::early`](super::sessions::Sessions::early).
const MAX_EARLY: usize = 64;

#[derive(Deserialize)]
struct Auth<T> {
    roomcast: Option<T>,
}

/// A socket as the engine's replay target.
struct Target<E> {
    adapter: Weak<RoomcastAdapter<E>>,
    kind: PayloadKind,
    sid: Sid,
    recipient: Option<Arc<Recipient>>,
    unguarded: Option<Unguarded>,
}

impl<E: SocketEmitter> ReplayTarget for Target<E> {
    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn send(&self, event: Value, is_control: bool) -> bool {
        let Some(adapter) = self.adapter.upgrade() else { return true };
        let backlog = self.recipient.as_ref().and_then(|recipient| recipient.backlog.as_ref());
        if !is_control && backlog.is_some_and(|backlog| !backlog.has_capacity()) {
            return false;
        }
        let packet = Packet::event(adapter.local.path().clone(), event);
        if let Some(unguarded) = &self.unguarded {
            match unguarded.decide(payload_bytes(&packet).unwrap_or_default()) {
                Decision::Send => {}
                Decision::Wait => return false,
                Decision::SendAndWatch => adapter.report_drop_if(self.sid, unguarded.upgraded()),
            }
        }
        let recipient = self.recipient.as_ref();
        let is_queued = recipient.is_none_or(|recipient| recipient.has_room())
            && !matches!(
                adapter.try_enqueue(packet, self.sid, recipient),
                Err(SocketError::InternalChannelFull)
            );
        adapter.count_single(usize::from(is_queued && !is_control && backlog.is_some()));
        is_queued
    }

    fn send_anyway(&self, _: Option<&Arc<LogEntry>>, event: Value) -> bool {
        if self.send(event.clone(), true) {
            return true;
        }
        let (Some(adapter), Some(recipient)) = (self.adapter.upgrade(), &self.recipient) else {
            return false;
        };
        let packet = Packet::event(adapter.local.path().clone(), event);
        let backlogs = &adapter.ctr.engine.backlogs;
        let is_kept = !recipient.is_closed()
            && adapter.overflow(
                recipient,
                &packet,
                None,
                &backlogs.new_lease(payload_bytes(&packet).unwrap_or_default()),
            );
        backlogs.enforce();
        is_kept
    }

    fn wants_replay(&self) -> bool {
        self.recipient.as_ref().is_none_or(|recipient| recipient.is_within_window())
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Opens the session of a socket whose handshake requests replay. Closes the session of an earlier socket with the same id.
    pub(super) fn open_session(
        &self,
        sid: Sid,
        auth: Option<&Value>,
        is_connected: bool,
        unguarded: Option<Unguarded>,
    ) -> Option<Arc<Session>> {
        if !self.ctr.has_replay {
            return None;
        }
        self.session(sid).inspect(|before| before.close());
        let session = self.read_field(auth).and_then(|field| {
            let target = Box::new(Target {
                adapter: self.me(),
                kind: self.kind,
                sid,
                recipient: self.backlogs.get(sid),
                unguarded,
            });
            let (session, _) =
                Session::open(&self.ctr.engine.replay, &self.ns, sid.as_str(), &field, target)?;
            Some(Arc::new(session))
        });
        let early = {
            let sessions = &mut self.members.lock().sessions;
            sessions.has_middleware |= !is_connected;
            sessions.by_socket.remove(&sid);
            if let Some(session) = &session {
                sessions.by_socket.insert(sid, (session.id, Arc::downgrade(session)));
            }
            sessions.early.remove(&sid)
        };
        if let (Some(session), Some(early)) = (&session, early) {
            session.skip(early);
        }
        session
    }

    fn report_drop_if(&self, sid: Sid, has_dropped: impl Future<Output = bool> + Send + 'static) {
        let (Some(runtime), adapter) = (self.runtime(), self.me()) else { return };
        tasks::spawn_on(&runtime, async move {
            if has_dropped.await {
                adapter.upgrade().and_then(|it| it.session(sid)).inspect(|session| session.report_drop());
            }
        });
    }

    /// Queues the messages that a gate holds back for a socket. Returns whether there were any: then its disconnect must follow.
    pub(super) fn send_held(&self, sid: Sid) -> bool {
        self.session(sid).and_then(|session| session.before_disconnect()).is_some()
    }

    pub(super) fn session(&self, sid: Sid) -> Option<Arc<Session>> {
        self.ctr.has_replay.then(|| self.members.lock().sessions.by_socket.get(&sid)?.1.upgrade()).flatten()
    }

    /// Delivers a broadcast to the selected local sockets. `late_us` is as in [`Adapter::deliver`](crate::engine::Adapter::deliver).
    pub(super) fn deliver_locally(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) -> Result<(), Vec<SocketError>> {
        if let Some(gate) = gate.filter(|_| self.ctr.has_replay) {
            let may_have_sessions = {
                let sessions = &self.members.lock().sessions;
                !sessions.by_socket.is_empty() || (opts.rooms.is_empty() && !sessions.has_middleware)
            };
            if may_have_sessions {
                return self.deliver_through(gate, &packet, opts, late_us);
            }
        }
        self.with_present_before(late_us, JOIN_GRACE_US, opts, |opts| self.enqueue(packet, opts))
    }

    /// Warns that `rejoin` is a plain join if replay is disabled, or if the adapter has not seen the socket's handshake.
    pub(super) fn warn_without_replay(&self, has_seen_handshake: bool) {
        let remedy = if !self.ctr.has_replay {
            "enable replay with `RoomcastAdapterCtr::new(&node).keep_missed()`"
        } else if !has_seen_handshake {
            "the connect handler or a middleware must take `roomcast::socketioxide::SocketRef` as an argument; `SocketRef::from` is not enough"
        } else {
            return;
        };
        if self.ctr.warnings.rejoin.is_due() {
            tracing::warn!(node = %self.ctr.engine.router.id, ns = %self.ns, "`rejoin` only joins: {remedy}");
        }
    }

    /// Delivers a logged message. A large majority of the sockets shares one broadcast, [with replay](super::shared) or without. The
    /// others get the message individually.
    fn deliver_through(
        &self,
        gate: &mut Gate<'_>,
        packet: &Packet,
        opts: BroadcastOptions,
        late_us: Option<u64>,
    ) -> Result<(), Vec<SocketError>> {
        let newer = late_us.map(|late_us| self.newer(&opts.rooms, late_us, late_us + JOIN_GRACE_US));
        let newer: HashSet<Sid> = newer.into_iter().flatten().collect();
        let selected = self.local.sockets(opts.clone());
        let selected: Vec<Selected> = {
            let members = &mut *self.members.lock();
            let is_watched = opts.rooms.is_empty() && !members.sessions.has_middleware;
            let session = |sid: &Sid| {
                let id = members.sessions.by_socket.get(sid).map(|(id, ..)| *id);
                if id.is_none() && is_watched && !newer.contains(sid) && !members.known.contains_key(sid) {
                    let early = members.sessions.early.entry(*sid).or_default();
                    early.extend((early.len() < MAX_EARLY).then(|| gate.offset()));
                }
                (*sid, id)
            };
            selected.iter().map(session).collect()
        };
        let others = newer.is_empty().then(|| self.deliver_shared(gate, &opts, &selected)).flatten();
        let individuals = selected.iter().filter(|(_, session)| session.is_some()).count() + newer.len();
        let is_shared =
            others.is_none() && !opts.rooms.is_empty() && individuals * (1 + EXCEPT_COST) <= selected.len();
        let (mut errors, mut excepted) = (Vec::new(), Vec::new());
        for (sid, session) in others.unwrap_or(selected) {
            let has_joined = !newer.contains(&sid);
            if is_shared {
                if session.is_none() && has_joined {
                    continue;
                }
                excepted.push(sid);
            }
            if session.is_none_or(|id| gate.deliver(id, has_joined) == Admission::Plain) && has_joined {
                errors.extend(
                    self.enqueue(packet.clone(), BroadcastOptions::new(sid)).err().into_iter().flatten(),
                );
            }
        }
        if is_shared {
            // Another thread may be adding one of these to the room. It gets the message from the log.
            excepted.extend(gate.members().filter_map(|id| id.parse::<Sid>().ok()));
            excepted.sort_unstable();
            excepted.dedup();
            let shared = self.with_except(opts, &excepted, |opts| self.enqueue(packet.clone(), opts));
            errors.extend(shared.err().into_iter().flatten());
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// The `roomcast` field of a handshake.
    fn read_field(&self, auth: Option<&Value>) -> Option<serde_json::Value> {
        let parser = self.local.parser();
        match parser.decode_default::<Auth<serde_json::Value>>(auth) {
            Ok(auth) => auth.roomcast,
            Err(_) => parser
                .decode_default::<Auth<IgnoredAny>>(auth)
                .ok()?
                .roomcast
                .map(|_| ResumeRequest::unreadable_field()),
        }
    }
}

pub(super) fn room_names(rooms: &[Room]) -> Vec<RoomName> {
    rooms.iter().map(|room| Some(Arc::from(&**room))).collect()
}
