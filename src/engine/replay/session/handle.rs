//! The handle through which an adapter reports the joins and leaves of a client with replay.
//!
//! No adapter lock may be held during a call. A join takes two calls: [`join`](Session::join) or [`rejoin`](Session::rejoin) before the
//! client can get a message from the room, and [`joined`](Session::joined) once the join has been announced to the cluster.

use std::sync::Arc;
use std::time::SystemTime;

use smallvec::SmallVec;

use super::protocol::{ResumeRequest, RoomName};
use super::{ReplayTarget, SessionState, Waiter};
use crate::base::clock::unix_us;
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, NamespaceId};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::room_id::Digest;
use crate::engine::replay::verdict::Incomplete;
use crate::engine::replay::{Context, Replay, ReplayState, SessionId};
use crate::peers::peer::count;

/// A client that has sent the field `roomcast`. Dropping it ends the session.
pub(crate) struct Session {
    replay: Arc<Replay>,
    pub(crate) id: SessionId,
}

impl Session {
    /// Begins a session, and the replay of broadcasts to the whole namespace. Also returns whether these are gated. `field` is the
    /// handshake's `roomcast`. `None` if the client could not read the events of a replay, and has to be served without one.
    pub(crate) fn open(
        replay: &Arc<Replay>,
        ns: &NamespaceId,
        client: &str,
        field: &serde_json::Value,
        target: Box<dyn ReplayTarget>,
    ) -> Option<(Self, bool)> {
        let Some(request) = ResumeRequest::read(field) else {
            count(&replay.router.counters.replay_malformed, 1);
            if replay.unversioned.is_due() {
                tracing::warn!(node = %replay.router.id, %ns,
                    "a client sent a `roomcast` field without `v: 2`, so it is served without replay: update its `roomcast/client`; \
                     the metric roomcast_replay_malformed_total counts further ones");
            }
            return None;
        };
        if request.is_malformed {
            count(&replay.router.counters.replay_malformed, 1);
            if replay.malformed.is_due() {
                tracing::warn!(node = %replay.router.id, %ns,
                    "a client sent a malformed `roomcast` field, so its replay is reported as incomplete; \
                     the metric roomcast_replay_malformed_total counts further ones");
            }
        }
        let id = replay.with_state(|state, _| {
            state.note_activity();
            state.serving_since_us.get_or_insert(state.time.us);
            let (sessions, cx) = state.sessions();
            sessions.insert(SessionState::new(ns, client, request, target, &cx))
        });
        let session = Self { replay: Arc::clone(replay), id };
        let is_gated = session.change(&[None], SessionState::enter_namespace);
        Some((session, is_gated == Some(true)))
    }

    /// The client has got these messages as plain events, before the adapter saw its handshake. Call it before [`connected`](Self::connected).
    #[cfg(feature = "socketioxide")]
    pub(crate) fn skip(&self, early: Vec<crate::engine::replay::offset::Offset>) {
        self.change(&[], |session, _| session.early = early);
    }

    /// The client has missed an unlogged broadcast, because its buffer was full.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn report_drop(&self) {
        self.change(&[], |session, cx| session.report_gap(Incomplete::Unkept, cx));
    }

    /// The binding's queue may have dropped messages to these rooms while it held the command to join them.
    #[cfg(feature = "bridge")]
    pub(crate) fn report_overflow(&self, rooms: &[RoomName]) {
        self.change(&[], |session, cx| {
            let keys = rooms.iter().map(|room| session.key(room).key).collect();
            session.cause = Some(super::Cause::Undeliverable);
            session.report_overflow(
                &keys,
                crate::engine::replay::Overflow { number: None, reason: Incomplete::Lost },
                cx,
            );
        });
    }

    /// Like [`Gate::deliver`](super::gate::Gate::deliver), after a join that counts from before the message.
    #[cfg(feature = "bridge")]
    pub(crate) fn deliver_late(&self, gate: &super::gate::ClosedGate) -> super::delivery::Admission {
        self.replay.with_state(|state, _| gate.reopen(state).deliver(self.id, true))
    }

    /// The adapter could not read a replayed message.
    #[cfg(feature = "bridge")]
    pub(crate) fn report_unreadable(&self) {
        self.change(&[], |session, cx| {
            session.cause = Some(super::Cause::Undeliverable);
            session.report_gap(Incomplete::Lost, cx);
        });
    }

    /// The client has received its CONNECT packet. Returns the result of [`SessionState::resume_namespace`]. An adapter with a local origin
    /// must have published everything that it has emitted.
    pub(crate) fn connected(&self) -> Option<Vec<socketioxide_core::Value>> {
        self.advance(|session| session.connected_ms.is_none(), SessionState::connect)
    }

    /// The application's connection handlers have ended, and have not disconnected the client. It may precede
    /// [`connected`](Self::connected), and is otherwise like that.
    pub(crate) fn admitted(&self) -> Option<Vec<socketioxide_core::Value>> {
        self.advance(|session| !session.is_admitted, SessionState::admit_to_namespace)
    }

    /// Takes the next step of the replay now, which the driver would do a few turns later. A room whose short replay was ready before the
    /// client connected is then live before any handler runs.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn step_now(&self) {
        self.replay.lock().step_session(self.id);
        self.replay.wake.notify_one();
    }

    /// Takes one of the two steps after which the namespace is replayed, if it is due.
    fn advance(
        &self,
        is_due: fn(&SessionState) -> bool,
        advance: fn(&mut SessionState, &Context<'_>),
    ) -> Option<Vec<socketioxide_core::Value>> {
        let events = self.replay.with_state(|state, now| {
            let was_connected =
                state.sessions.get_mut(self.id).filter(|it| is_due(it))?.connected_ms.is_some();
            let held = state.held_at_connect(self.id, now);
            let events = state.with_session(self.id, |session, cx| {
                advance(session, cx);
                session.flush();
                session.resume_namespace(held?, cx)
            });
            if !was_connected {
                state.sessions.add_deadlines(self.id);
            }
            events
        });
        self.step();
        events.flatten()
    }

    /// The client joins rooms, now or since an earlier time on the monotonic clock of this server.
    pub(crate) fn join(&self, rooms: &[RoomName], since_us: Option<u64>) {
        self.change(rooms, |session, cx| {
            let since = since_us.map_or(cx.now, |since_us| cx.now.min(cx.epoch.plus_us(since_us)));
            rooms.iter().for_each(|room| session.join(room, since, cx));
        });
    }

    /// The client joins rooms and requests a replay of its missed messages, but of none before `since`. `end` gets the verdict, under the
    /// replay lock. Returns the rooms that are gated from now on.
    pub(crate) fn rejoin(
        &self,
        rooms: &[RoomName],
        since: Option<SystemTime>,
        end: impl FnOnce(Result<(), Incomplete>) + Send + 'static,
    ) -> Vec<RoomName> {
        // A point on the monotonic clock. An age would be outdated by the wait for the lock.
        let since_us = since.map(|since| {
            let start_us = self.replay.router.clock.start_unix_us(wall_clock);
            unix_us(since).checked_signed_diff(start_us).unwrap_or(i64::MAX)
        });
        let mut end = Some(Box::new(end));
        let mut is_loop = false;
        let gated = self.change(rooms, |session, cx| {
            let earliest =
                since_us.map_or(Stamp::ZERO, |us| Stamp::of_clock(us, cx.epoch.as_epoch()).min(cx.now));
            let (mut gated, mut reason) = (Vec::new(), None);
            let has_replay = rooms.iter().any(|room| session.claims.contains_key(&session.key(room)));
            for room in rooms {
                match session.rejoin(room, earliest, has_replay, cx) {
                    Ok(is_gated) => gated.extend(is_gated.then(|| room.clone())),
                    Err(why) => {
                        cx.count(Some(why));
                        reason = Some(why);
                    }
                }
            }
            is_loop = gated.iter().any(Option::is_some) && session.note_rejoin(cx.now_ms);
            let mut rooms: HashSet<_> = rooms.iter().map(|room| session.key(room)).collect();
            if is_loop && !has_replay {
                // These are first joins in a middleware, which have missed nothing.
                for room in &gated {
                    rooms.remove(&session.key(room));
                }
            }
            session.waiters.extend(end.take().map(|end| Waiter { rooms, reason, end }));
            gated
        });
        if let Some(end) = end {
            end(Err(Incomplete::Pending));
        }
        if is_loop {
            self.replay.lock().begin_prefetch(self.id);
        }
        gated.unwrap_or_default()
    }

    /// A join has been announced to the cluster.
    pub(crate) fn joined(&self, rooms: &[RoomName]) {
        self.replay.lock().take_prefetched(self.id, rooms);
        self.change(&[], |session, cx| {
            rooms.iter().for_each(|room| session.joined(room));
            session.wake_waiters(cx);
        });
    }

    /// The client leaves rooms, or would if it were a member. Returns whether it must discard a ticket.
    /// Unless it is disconnecting, it first gets the live messages that a gate [holds back](super::held). The rest of a replay is discarded.
    pub(crate) fn leave(&self, rooms: &[RoomName], is_disconnecting: bool) -> bool {
        let had_ticket = self.change(rooms, |session, cx| {
            let ns = session.ns.clone();
            session.pass_excepted(cx);
            let has_sent = !is_disconnecting && session.before_leave(rooms, cx);
            let left = rooms.iter().filter(|room| session.leave(room, cx));
            let left: SmallVec<_, 1> = left.map(|room| Digest::of(&ns, room.as_deref())).collect();
            let had_ticket = !left.is_empty();
            // Applications often leave rooms when a connection has dropped. The client does not hear of that, and may return.
            if had_ticket && !is_disconnecting {
                session.record_removal(left, cx);
            }
            if has_sent {
                // The messages may have filled the buffer, and a disconnect would not wait for the end of the tickets.
                session.flush_anyway();
            }
            session.wake_waiters(cx);
            had_ticket
        });
        had_ticket.unwrap_or(false)
    }

    /// The client leaves all rooms, also those that it has not rejoined yet.
    pub(crate) fn leave_all(&self, is_disconnecting: bool) {
        let rooms = self.change(&[], |session, _| session.all_rooms());
        self.leave(&rooms.unwrap_or_default(), is_disconnecting);
    }

    /// The server is about to disconnect the client, which ends its tickets. Returns the result of [`SessionState::before_disconnect`]. If that is not `None`, the
    /// disconnect must follow.
    pub(crate) fn before_disconnect(&self) -> Option<Vec<socketioxide_core::Value>> {
        self.change(&[], SessionState::before_disconnect).flatten()
    }

    /// The response to [`ReplayTarget::opened`]: returns the messages of the local origin that the adapter has held back. The adapter must
    /// have published everything that it has emitted.
    #[cfg(feature = "bridge")]
    pub(crate) fn take_local(&self, rooms: &[RoomName]) -> Vec<socketioxide_core::Value> {
        let events = self.change(&[], |session, cx| session.take_local(rooms, cx));
        self.step();
        events.unwrap_or_default()
    }

    /// See [`SessionState::take_new_tickets`].
    #[cfg(feature = "bridge")]
    pub(crate) fn take_new_tickets(&self) -> Option<socketioxide_core::Value> {
        self.change(&[], SessionState::take_new_tickets).flatten()
    }

    /// Ends the session. Further calls do nothing.
    pub(crate) fn close(&self) {
        // The session may hold the last reference to its adapter, so it is dropped without the lock.
        let session = self.replay.lock().sessions.remove(self.id);
        drop(session);
    }

    fn step(&self) {
        self.replay.lock().sessions.request_step(self.id);
        self.replay.wake.notify_one();
    }

    /// Changes the session, sends the resulting control, and updates the index for `rooms`.
    fn change<T>(
        &self,
        rooms: &[RoomName],
        change: impl FnOnce(&mut SessionState, &Context<'_>) -> T,
    ) -> Option<T> {
        let mut state = self.replay.lock();
        let (result, memberships) = state.with_session(self.id, |session, cx| {
            let result = change(session, cx);
            session.flush();
            let keys = rooms.iter().map(|room| session.key(room));
            (result, keys.map(|key| (key, session.rooms.contains_key(&key))).collect::<Vec<_>>())
        })?;
        for (room, is_member) in memberships {
            state.sessions.set_member(room, self.id, is_member);
        }
        Some(result)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // A delivery can drop the last reference to a socket while it holds the lock.
        self.replay.closed.lock().push(self.id);
        self.replay.wake.notify_one();
    }
}

impl ReplayState {
    /// The origins whose broadcasts to the whole namespace only a backfill can replay for a client that connects. `None` if it needs no
    /// replay, or if this server does not know the cluster yet.
    fn held_at_connect(&mut self, id: SessionId, now: Stamp) -> Option<HashSet<InstanceId>> {
        let session = self.sessions.get_mut(id)?;
        let key = session.everyone.key;
        let range =
            &session.rooms.get(&session.everyone).filter(|it| it.is_resumed && it.proof.is_closed())?.range;
        let position = range.position.max(range.since);
        let whole_after = self.log.whole_after;
        if position >= whole_after.max(self.clock.epoch) || self.preload.covers(key, position, whole_after) {
            return Some(self.ledger.relayed_after(position.max(self.clock.epoch)));
        }
        (self.rounds.position() > Stamp::ZERO)
            .then(|| self.waiting(self.ledger.alive().collect(), HashSet::from_iter([key]), now))
    }
}

#[expect(clippy::disallowed_methods, reason = "the application gives `since` on the wall clock")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}
