//! An outgoing request: the servers that have not finished responding, and the sink for their responses.
//!
//! The link's reader passes a response to the sink before it reads the next frame. So responses, the end of a request, events and
//! broadcasts of one server keep their order.
//!
//! Lock order: a call, then the route table, the peers' queues and whatever its sink locks. No frame is sent under a call's lock, because a
//! frame for this server is handled at once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::Rpc;
use super::debt::{Absence, Debt, Facts, judge};
use super::missing::{Missing, MissingReason};
use super::open::Class;
use crate::base::ids::{PeerSlot, Seq};
use crate::peers::peer::{LinkState, Peer, count};
use crate::quic::wire::Header;
use crate::rooms::routes::{Members, Selector};

/// An acknowledged emit waits this long for a silent server without selected clients, or half its timeout if that is shorter.
const QUIET_MS: u64 = 1_000;
/// How often a call checks whether the search of a new server has ended.
const SEARCH_CHECK: Duration = Duration::from_millis(20);

/// How long a request waits for responses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeout {
    pub(super) time: Duration,
    /// Whether the timeout is extended while an awaited server is unreachable.
    is_patient: bool,
}

impl Timeout {
    /// For a list whose caller has chosen no timeout. A request timeout below the default is a choice, too.
    pub(crate) fn of_list(request_timeout: Duration) -> Self {
        Self { time: request_timeout, is_patient: request_timeout >= super::DEFAULT_TIMEOUT }
    }
}

impl From<Duration> for Timeout {
    fn from(time: Duration) -> Self {
        Self { time, is_patient: false }
    }
}

/// Takes the results of a request, on any thread. It must not block, nor send a request. Dropping it is the end of the request.
pub(crate) trait ResponseSink: Send {
    /// `None` stands for this server.
    fn response(&mut self, from: Option<&Arc<Peer>>, body: &Bytes);
    /// A server's responses are missing or incomplete. If they are `owed`, the call has failed: see [`debt`](super::debt).
    fn missing(&mut self, missing: Missing, is_owed: bool);
}

pub(crate) struct Call {
    pub(super) id: u64,
    pub(super) class: Class,
    /// The recipients of an acknowledged emit, or the clients of a list.
    selector: Option<Selector>,
    /// Whether that may be one socket of a Rust server, whose id has no route. Any server with clients may have it, until one responds.
    is_to_socket: bool,
    /// Whether the call leaves [`Rpc::pending`] at its end. Otherwise a stream removes it, because unread responses count against the limit.
    is_detached: bool,
    timeout: Option<Timeout>,
    /// When it began, in active time. Stalls of this process do not count, because responses then wait in the socket.
    began_ms: u64,
    /// How long it waits for a silent server without selected clients.
    quiet_ms: u64,
    state: Mutex<State>,
}

struct State {
    awaited: SmallVec<Awaited, 4>,
    /// `None` before [`Call::attach`], and at the end.
    sink: Option<Box<dyn ResponseSink>>,
    has_response: bool,
    /// Whether this server is new, and may yet find further servers.
    awaits_search: bool,
    /// When a list last found a server silent for which it waits.
    outage_ms: Option<u64>,
    /// The arguments of [`ResponseSink::missing`] from before there was a sink.
    early: Vec<(Missing, bool)>,
    /// The servers that may still be working on responses that are no longer wanted.
    cancelled: SmallVec<Option<Arc<Peer>>, 1>,
}

/// A server that has not finished responding.
struct Awaited {
    /// None for this server.
    peer: Option<Arc<Peer>>,
    /// The frame with the request, or one shortly before it.
    sent: Seq,
    /// [`Peer::arrivals`] at the call.
    arrivals: u64,
    /// Whether it had selected clients at the call, or has responded since.
    has_members: bool,
    /// Whether its port was closed at the call. If its end is established later, it has ended before the call.
    was_port_closed: bool,
}

/// The arguments of [`Call::new`].
pub(super) struct NewCall<'a> {
    pub(super) id: u64,
    pub(super) class: Class,
    pub(super) selector: Option<Selector>,
    pub(super) is_to_socket: bool,
    pub(super) is_detached: bool,
    pub(super) timeout: Option<Timeout>,
    pub(super) peers: &'a [Arc<Peer>],
    pub(super) here: bool,
    pub(super) awaits_search: bool,
}

impl Call {
    pub(super) fn new(rpc: &Rpc, call: NewCall<'_>) -> Arc<Self> {
        let NewCall { id, class, selector, is_to_socket, is_detached, timeout, peers, here, awaits_search } =
            call;
        let selected = selector
            .as_ref()
            .filter(|_| !is_to_socket && class != Class::List)
            .map(|selector| rpc.router.rooms.routes.select(selector));
        let other = |peer: &Arc<Peer>| Awaited {
            peer: Some(Arc::clone(peer)),
            sent: peer.last().next(),
            arrivals: peer.arrivals(),
            has_members: selected.as_ref().is_some_and(|it| it.members(peer.slot) == Members::Some),
            was_port_closed: !peer.state().is_linked() && peer.liveness().is_port_closed(),
        };
        let own =
            Awaited { peer: None, sent: Seq(0), arrivals: 0, has_members: true, was_port_closed: false };
        let awaited = here.then_some(own).into_iter().chain(peers.iter().map(other)).collect();
        let half_ms =
            timeout.map_or(u64::MAX, |it| u64::try_from(it.time.as_millis() / 2).unwrap_or(u64::MAX));
        Arc::new(Self {
            id,
            class,
            selector,
            is_to_socket,
            is_detached,
            timeout,
            began_ms: rpc.router.clock.now_ms(),
            quiet_ms: half_ms.clamp(1, QUIET_MS),
            state: Mutex::new(State {
                awaited,
                sink: None,
                has_response: false,
                awaits_search,
                outage_ms: None,
                early: Vec::new(),
                cancelled: SmallVec::new(),
            }),
        })
    }

    /// Call it before the request is sent. Until then, the call does not end.
    pub(super) fn attach(&self, mut sink: Box<dyn ResponseSink>) {
        let mut state = self.state.lock();
        state.early.drain(..).for_each(|(missing, is_owed)| sink.missing(missing, is_owed));
        state.sink = Some(sink);
    }

    /// Judges the servers that are absent at the call. `unsent` are those to which the request was not sent. Call it after the request was
    /// registered and queued, so that [`Rpc::on_absence`] reports all later changes.
    pub(super) fn begin(&self, rpc: &Rpc, absent: &[(PeerSlot, Absence)], unsent: &[PeerSlot]) {
        self.change(rpc, |state| {
            for &(slot, absence) in absent {
                let Some(index) = state.find(slot) else { continue };
                let debt = match self.debt(rpc, state, index, absence, true) {
                    Debt::Awaited if unsent.contains(&slot) => Debt::Owed(MissingReason::Unreachable),
                    debt => debt,
                };
                let cancelled = state.cancelled.len();
                state.settle(rpc, index, debt);
                if unsent.contains(&slot) {
                    state.cancelled.truncate(cancelled);
                }
            }
        });
    }

    /// How a peer is absent now, if it is.
    pub(super) fn absence_of(&self, rpc: &Rpc, peer: &Peer) -> Option<Absence> {
        let is_unlisted = || rpc.router.config.is_emitter && !peer.is_listed();
        match peer.state() {
            LinkState::Gone => Some(Absence::Ended),
            state
                if self.class.outlasts_outages()
                    && !state.is_linked()
                    && (peer.has_ended() || is_unlisted()) =>
            {
                Some(Absence::Ended)
            }
            LinkState::Unreachable => Some(Absence::Unreachable),
            LinkState::Dead => Some(Absence::Dead),
            _ if self.selector.is_none() => None,
            // The first test spares the lock of the peer's queue.
            _ if peer.heard_ms() + QUIET_MS > self.began_ms => None,
            _ => peer.is_quiet(self.began_ms, QUIET_MS).then_some(Absence::Quiet),
        }
    }

    /// The socket that the call names is on this server.
    #[cfg(feature = "socketioxide")]
    pub(super) fn note_local_socket(&self) {
        self.state.lock().has_response = true;
    }

    pub(super) fn on_response(&self, from: Option<&Arc<Peer>>, body: &Bytes) {
        let state = &mut *self.state.lock();
        if let (Some(index), Some(sink)) = (state.find(slot_of(from)), &mut state.sink) {
            state.awaited[index].has_members = true;
            state.has_response = true;
            sink.response(from, body);
        }
    }

    /// The search has found a server, and has queued the request for it.
    pub(super) fn on_found(&self, peer: &Arc<Peer>) {
        let mut state = self.state.lock();
        if state.awaits_search && state.find(peer.slot).is_none() {
            let (sent, arrivals, peer) = (Seq(1), peer.arrivals(), Some(Arc::clone(peer)));
            state.awaited.push(Awaited { peer, sent, arrivals, has_members: false, was_port_closed: false });
        }
    }

    /// A server has sent all its responses.
    pub(super) fn on_done(&self, rpc: &Rpc, slot: PeerSlot) {
        self.change(rpc, |state| state.awaited.retain(|server| server.slot() != slot));
    }

    pub(super) fn on_absence(&self, rpc: &Rpc, slot: PeerSlot, absence: Absence) {
        self.change(rpc, |state| {
            if let Some(index) = state.find(slot) {
                let debt = self.debt(rpc, state, index, absence, false);
                state.settle(rpc, index, debt);
            }
        });
    }

    /// Requests among the frames up to `until`, or their responses, may be lost. A request that was not sent yet continues. An internal one
    /// without a timeout always ends, because its caller retries.
    pub(super) fn on_loss(&self, rpc: &Rpc, slot: PeerSlot, until: Seq) {
        let is_affected =
            |server: &Awaited| server.slot() == slot && (self.timeout.is_none() || server.sent <= until);
        if self.state.lock().awaited.iter().any(is_affected) {
            self.on_absence(rpc, slot, Absence::Failed(MissingReason::Lost));
        }
    }

    /// The time until the next [`review`](Self::review). `None` if no server's silence can change anything.
    pub(super) fn until_review(&self, rpc: &Rpc) -> Option<Duration> {
        if self.state.lock().awaits_search {
            return Some(SEARCH_CHECK);
        }
        self.selector.as_ref()?;
        let first_ms = (self.began_ms + self.quiet_ms).saturating_sub(rpc.router.clock.now_ms());
        let is_open = |server: &Awaited| self.class == Class::List || !server.has_members;
        let is_due = self.state.lock().awaited.iter().any(is_open);
        is_due.then(|| Duration::from_millis(if first_ms > 0 { first_ms } else { self.quiet_ms.div_ceil(2) }))
    }

    /// Excuses the servers without selected clients that have not acknowledged the request. Any other may be waiting for a client that the
    /// route table does not show yet.
    pub(super) fn review(&self, rpc: &Rpc) {
        if self.state.lock().awaits_search {
            return self.change(rpc, |state| {
                state.awaits_search &= rpc.router.search.is_on();
                state.outage_ms = Some(rpc.router.clock.now_ms());
            });
        }
        if self.class == Class::List {
            return self.review_list(rpc);
        }
        let if_quiet = |server: &Awaited| {
            server.peer.as_ref().filter(|peer| peer.acked() < server.sent).map(|peer| peer.slot)
        };
        let quiet: Vec<_> = self.state.lock().awaited.iter().filter_map(if_quiet).collect();
        quiet.into_iter().for_each(|slot| self.on_absence(rpc, slot, Absence::Quiet));
    }

    /// Notes an outage of an awaited server, and stops waiting once that has lasted too long.
    fn review_list(&self, rpc: &Rpc) {
        let now_ms = rpc.router.clock.now_ms();
        let peers: Vec<_> = self.state.lock().awaited.iter().filter_map(|it| it.peer.clone()).collect();
        for peer in peers.iter().filter(|peer| !peer.state().is_linked() || peer.is_quiet(now_ms, QUIET_MS)) {
            if self.is_outage_short(rpc, peer) {
                self.state.lock().outage_ms = Some(now_ms);
            } else {
                self.give_up_on(rpc, peer);
            }
        }
    }

    pub(super) fn give_up_on(&self, rpc: &Rpc, peer: &Peer) {
        if let Some(absence) = self.absence_of(rpc, peer) {
            self.on_absence(rpc, peer.slot, absence);
        }
    }

    /// Whether a peer has been silent for less time than messages wait for it.
    fn is_outage_short(&self, rpc: &Rpc, peer: &Peer) -> bool {
        if peer.has_linked() { !peer.liveness().is_overdue() } else { rpc.is_short_outage(self.began_ms) }
    }

    /// Ends the call at its timeout, or returns by how much an outage extends that.
    pub(super) fn expire(&self, rpc: &Rpc) -> Option<Duration> {
        self.review(rpc);
        if self.is_over() {
            return None;
        }
        let outage_ms = self.state.lock().outage_ms;
        if let (Some(Timeout { time, is_patient: true }), Some(outage_ms)) = (self.timeout, outage_ms)
            && let waited = Duration::from_millis(rpc.router.clock.now_ms().saturating_sub(outage_ms))
            && waited < time
        {
            return Some(time - waited);
        }
        count(&rpc.router.counters.requests_timed_out, 1);
        self.abandon(rpc);
        None
    }

    /// Stops waiting for all servers.
    pub(super) fn abandon(&self, rpc: &Rpc) {
        self.change(rpc, |state| {
            if std::mem::take(&mut state.awaits_search)
                && let Some(sink) = &mut state.sink
            {
                sink.missing(Missing { node: rpc.router.id.clone(), reason: MissingReason::Starting }, true);
            }
            while let Some(server) = state.awaited.first() {
                let is_away = server.peer.as_ref().is_some_and(|peer| !peer.state().is_linked());
                let reason = if is_away { MissingReason::Unreachable } else { MissingReason::TimedOut };
                state.settle(rpc, 0, Debt::Owed(reason));
            }
        });
    }

    pub(super) fn is_over(&self) -> bool {
        self.state.lock().sink.is_none()
    }

    /// Changes the awaited servers, and ends the call if none is left.
    fn change(&self, rpc: &Rpc, change: impl FnOnce(&mut State)) {
        let (cancelled, sink) = {
            let mut state = self.state.lock();
            change(&mut state);
            let is_over = state.awaited.is_empty() && !state.awaits_search;
            (std::mem::take(&mut state.cancelled), state.sink.take_if(|_| is_over))
        };
        for server in &cancelled {
            rpc.send_header(server.as_ref(), &Header::Cancel { id: self.id });
        }
        if sink.is_some() && self.is_detached {
            rpc.pending.lock().remove(self.id);
            #[cfg(feature = "bridge")]
            rpc.timers.remove(self.id);
        }
    }

    fn debt(&self, rpc: &Rpc, state: &State, index: usize, absence: Absence, is_at_call: bool) -> Debt {
        let server = &state.awaited[index];
        let members = |peer: &Peer| match &self.selector {
            _ if server.has_members => Members::Some,
            Some(_) if self.is_to_socket && state.has_response => Members::None,
            Some(selector) => rpc.router.rooms.routes.select(selector).members(peer.slot),
            None => Members::Some,
        };
        let Some(peer) = &server.peer else {
            let Absence::Failed(reason) = absence else { return Debt::Awaited };
            return Debt::Owed(reason);
        };
        let has_finished = peer.liveness().has_finished();
        let lacks_receipt = peer.has_ended() && peer.has_linked() && peer.arrivals() == server.arrivals;
        let is_listed =
            if rpc.router.config.is_emitter { peer.is_listed() } else { peer.liveness().is_vouched_for() };
        let facts = Facts {
            members: members(peer),
            is_before_call: is_at_call || (server.was_port_closed && absence == Absence::Ended),
            may_have_begun: server.sent <= if has_finished { peer.acked() } else { peer.reached() }
                && !lacks_receipt,
            may_have_run: peer.has_linked() || is_listed,
            has_finished,
            // A server that was never reached, although others reach it, is behind a firewall.
            may_return: !peer.liveness().is_port_closed()
                && (peer.has_linked() || absence != Absence::Unreachable)
                && self.is_outage_short(rpc, peer),
        };
        match judge(self.class, absence, facts) {
            // While this server leaves, all others appear to have left.
            Debt::Excused(MissingReason::Left)
                if rpc.serving.is_leaving() && !has_finished && facts.members != Members::None =>
            {
                Debt::Owed(MissingReason::Left)
            }
            debt @ Debt::Excused(_) if self.class == Class::List && facts.members == Members::Some => {
                if !peer.has_ended() && !peer.liveness().is_port_closed() && !self.is_outage_short(rpc, peer)
                {
                    rpc.warn_of_omission(peer);
                }
                debt
            }
            debt => debt,
        }
    }
}

impl State {
    fn find(&self, slot: PeerSlot) -> Option<usize> {
        self.awaited.iter().position(|server| server.slot() == slot)
    }

    fn settle(&mut self, rpc: &Rpc, index: usize, debt: Debt) {
        let (Debt::Excused(reason) | Debt::Owed(reason)) = debt else { return };
        let server = self.awaited.swap_remove(index);
        let missing = Missing { node: rpc.name_of(server.peer.as_ref()).clone(), reason };
        let is_owed = debt == Debt::Owed(reason);
        match &mut self.sink {
            Some(sink) => sink.missing(missing, is_owed),
            None => self.early.push((missing, is_owed)),
        }
        self.cancelled.push(server.peer);
    }
}

impl Awaited {
    fn slot(&self) -> PeerSlot {
        slot_of(self.peer.as_ref())
    }
}

pub(super) fn slot_of(server: Option<&Arc<Peer>>) -> PeerSlot {
    server.map_or(PeerSlot::SELF, |peer| peer.slot)
}
