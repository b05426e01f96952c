//! Lets the calls of `rejoin` in a loop share one backfill (pure).
//!
//! Each call waits for its verdict, so each would need a round of its own. From the second call on, a *prefetch session* rejoins all other rooms for
//! which the client has tickets. It is a session that never connects, like that of a client in a middleware, so the usual rules keep its proof
//! current. A later call takes that proof over, and judges it.
//!
//! Invariant: a prefetch session only fills this server's log. It sends nothing, gives no verdict, and is no member of a room.

use std::sync::Arc;

use socketioxide_core::Value;

use super::needs::Progress;
use super::protocol::{ResumeRequest, RoomName};
use super::{ReplayTarget, Room, SessionState, Stage};
use crate::engine::replay::boundary::Output;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::{Context, ReplayState, SessionId};
use crate::quic::wire::PayloadKind;

/// Calls of `rejoin` are a loop while each begins within this time of the previous one. Its prefetch session ends with it.
const LOOP_MS: u64 = 1_000;
/// A verdict needs a complete round that began within this time, in microseconds. Any round will do, because the servers have sent the
/// prefetch session's messages here since its own.
const FRESH_US: u64 = 250_000;

/// A session has at most one.
#[derive(Clone, Copy)]
pub(crate) struct Prefetch {
    prefetch_session: SessionId,
    began: Stamp,
}

/// The target of a prefetch session, which can read what its client can.
struct Nobody {
    kind: PayloadKind,
    opens_envelopes: bool,
}

impl ReplayState {
    /// Begins the prefetch of a session that is in a loop, unless it has one.
    pub(super) fn begin_prefetch(&mut self, id: SessionId) {
        if self.prefetches.contains_key(&id) {
            return;
        }
        let (sessions, cx) = self.sessions();
        let Some(session) = sessions.get_mut(id).filter(|session| !session.claims.is_empty()) else { return };
        let prefetch_session = session.prefetch_session(&cx);
        let rooms: Vec<_> =
            prefetch_session.rooms.iter().map(|(key, room)| (*key, room.name.clone())).collect();
        let prefetch = Prefetch { prefetch_session: sessions.insert(prefetch_session), began: cx.now };
        for (key, _) in &rooms {
            self.sessions.set_member(*key, prefetch.prefetch_session, true);
            self.output(Output::Subscribe(key.key));
        }
        self.prefetches.insert(id, prefetch);
        self.with_session(prefetch.prefetch_session, |prefetch_session, _| {
            rooms.iter().for_each(|(_, name)| prefetch_session.joined(name));
        });
    }

    /// Gives rooms that a client has just rejoined the proof of its prefetch session. The others get a round as usual.
    pub(super) fn take_prefetched(&mut self, id: SessionId, names: &[RoomName]) {
        let Some(&Prefetch { prefetch_session, began }) = self.prefetches.get(&id) else { return };
        let (sessions, cx) = self.sessions();
        let Some(session) = sessions.get_mut(id) else { return };
        let is_due = |room: &Room| room.stage == Stage::Joining && room.catch_up.is_some();
        let keys = names.iter().map(|name| session.key(name));
        let keys: Vec<_> = keys.filter(|key| session.rooms.get(key).is_some_and(is_due)).collect();
        let mut is_spoiled = cx.ledger.missed_until() >= began;
        let mut proofs = Vec::new();
        let mut taken = Vec::new();
        for key in &keys {
            let Some(room) = sessions.get_mut(prefetch_session).and_then(|it| it.rooms.remove(key)) else {
                continue;
            };
            sessions.set_member(*key, prefetch_session, false);
            taken.push(*key);
            is_spoiled |= room.proof.has_holes();
            proofs.extend(room.proof.progress.filter(|progress| is_current(progress, &cx)));
        }
        taken.into_iter().for_each(|key| self.output(Output::Unsubscribe(key.key)));
        if is_spoiled {
            return self.end_prefetch(id);
        }
        // The rooms of one call are in order together, so they need the same round.
        let is_shared = proofs.len() == keys.len() && proofs.iter().all(|it| Arc::ptr_eq(it, &proofs[0]));
        let Some(session) = self.sessions.get_mut(id).filter(|_| is_shared && !keys.is_empty()) else {
            return;
        };
        for (key, progress) in keys.iter().zip(proofs) {
            let Some(room) = session.rooms.get_mut(key) else { continue };
            if progress.is_complete {
                room.stage = Stage::Prefetched;
            }
            room.proof.progress = Some(progress);
        }
        self.sessions.request_step(id);
        self.wake();
    }

    /// Ends the stand-ins of the loops that are over.
    pub(crate) fn expire_prefetches(&mut self) {
        let now_ms = self.time.ms;
        for id in Vec::from_iter(self.prefetches.keys().copied()) {
            let is_running = |it: &mut SessionState| it.has_recent_rejoin(now_ms) || !it.waiters.is_empty();
            if !self.sessions.get_mut(id).is_some_and(is_running) {
                self.end_prefetch(id);
            }
        }
    }

    fn end_prefetch(&mut self, id: SessionId) {
        let prefetch_session =
            self.prefetches.remove(&id).and_then(|it| self.sessions.remove(it.prefetch_session));
        for key in prefetch_session.iter().flat_map(|session| session.rooms.keys()) {
            self.output(Output::Unsubscribe(key.key));
        }
    }
}

impl SessionState {
    /// Records a call of `rejoin` that has gated rooms. Returns whether it is part of a loop. Calls that overlap share a round anyway.
    pub(super) fn note_rejoin(&mut self, now_ms: u64) -> bool {
        let is_loop = self.has_recent_rejoin(now_ms) && self.waiters.is_empty();
        self.last_rejoin_ms = Some(now_ms);
        is_loop
    }

    fn has_recent_rejoin(&self, now_ms: u64) -> bool {
        self.last_rejoin_ms.is_some_and(|at_ms| now_ms < at_ms + LOOP_MS)
    }

    fn prefetch_session(&self, cx: &Context<'_>) -> Self {
        let target = Nobody { kind: self.target.kind(), opens_envelopes: self.target.opens_envelopes() };
        let mut prefetch_session = Self::new(&self.ns, "", ResumeRequest::default(), Box::new(target), cx);
        prefetch_session.is_prefetch = true;
        prefetch_session.rooms =
            self.claims.iter().map(|(key, claim)| (*key, claim.clone().redeem(Stamp::ZERO, cx))).collect();
        prefetch_session
    }
}

/// Whether a call can rely on the progress of a prefetch session. An overdue one only lets it return `pending`, and a round of its own follows.
fn is_current(progress: &Progress, cx: &Context<'_>) -> bool {
    let is_fresh = cx.now.us_since(cx.position) < FRESH_US && !cx.ledger.has_unlinked();
    progress.is_overdue || (progress.is_complete && is_fresh && !progress.omits_server && !progress.is_fenced)
}

impl ReplayTarget for Nobody {
    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn opens_envelopes(&self) -> bool {
        self.opens_envelopes
    }

    fn send(&self, _: Value, _: bool) -> bool {
        true
    }
}
