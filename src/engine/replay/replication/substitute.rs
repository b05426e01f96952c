//! Replaces a replica for a flush: another server copies the unconfirmed messages from this server's log.
//!
//! If no server can, all of them are told that these messages have a single copy, so that a crash of this server gives the verdict "lost".

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::base::tasks;
use crate::engine::Reply;
use crate::engine::replay::backfill::absorb::Selection;
use crate::engine::replay::backfill::exchange::{Kind, MessageRange, Part, send_batch};
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::{Replay, ReplayState, instance_of};
use crate::engine::router::Replica;
use crate::peers::peer::Peer;
use crate::quic::wire::decode_body;

/// How often a copy checks that its servers still respond, and the pause after a failed one.
pub(super) const CHECK_PAUSE: Duration = Duration::from_millis(50);

/// How unconfirmed messages become safe.
pub(in crate::engine) enum Remedy {
    /// This server copies them.
    Substitute(Arc<Peer>),
    /// These servers, which are all others, learn that the messages have a single copy.
    Notice(Vec<Arc<Peer>>),
}

impl Replay {
    /// The batch that covers this server's messages so far. `None` without replay.
    pub(in crate::engine) fn close_batch(&self) -> Option<u64> {
        self.is_enabled().then(|| self.lock().replicas.close_batch())
    }

    /// Whether this server has emitted a kept message.
    pub(in crate::engine) fn has_kept(&self) -> bool {
        self.is_enabled() && self.state.read(|state| state.replicas.is_used)
    }

    /// How distant a replica has to be, and the replicas that have not confirmed their part of a batch. `None` stands for messages without one.
    pub(in crate::engine) fn unconfirmed(&self, batch: u64) -> (Replica, Vec<Option<Arc<Peer>>>) {
        let state = &mut *self.lock();
        let required = self.settle_replicas(state);
        (required, state.replicas.unconfirmed(batch).map(Option::<&_>::cloned).collect())
    }

    /// Applies a remedy to the messages that no replica at the `required` distance will confirm, unless there are none or one is under way.
    pub(in crate::engine) fn begin_remedy(self: &Arc<Self>, remedy: Remedy, required: Replica) {
        let state = &mut *self.lock();
        let can_confirm = |peer: &Peer| peer.is_responsive() && self.router.distance(peer) >= required;
        let Some(range) = state.replicas.begin_copy(can_confirm) else { return };
        if matches!(remedy, Remedy::Notice(_)) {
            state.ledger.note_copies(Replica::None, range.newest);
        }
        if remedy.servers().is_empty() {
            state.replicas.end_copy(true);
            self.router.flush.wake();
        } else {
            tasks::spawn(Arc::clone(self).apply_remedy(remedy, range));
        }
    }

    /// Forgets the messages that are confirmed. Returns how distant a replica has to be for that.
    pub(in crate::engine::replay) fn settle_replicas(&self, state: &mut ReplayState) -> Replica {
        let required = self.router.required_replica();
        let expired = state.now().minus_us(state.retention_us());
        // A jump of the stamps makes messages seem older than they are.
        let expired = if state.ledger.horizon().clock_jump > expired { Stamp::ZERO } else { expired };
        state.replicas.settle(|peer| self.router.distance(peer) >= required, expired);
        required
    }

    /// Copies messages from another server's log, whose replica has not confirmed them.
    pub(in crate::engine::replay) async fn substitute(
        self: Arc<Self>,
        from: Arc<Peer>,
        range: MessageRange,
        reply: Reply,
    ) {
        let own = instance_of(&from).origins();
        let is_third_copy = range.origins.iter().any(|origin| !own.contains(origin));
        self.lock().handover.third_copies += usize::from(is_third_copy);
        let Some(response) = self.response_to(&from, Kind::FetchRange(range)).await else { return };
        if is_third_copy && response.messages.is_empty() && response.losses.is_empty() {
            self.lock().handover.third_copies -= 1;
        }
        self.add_losses(&response.losses).await;
        self.absorb(response.messages, Selection::Rooms(instance_of(&from))).await;
        if !self.lock().handover.is_draining {
            send_batch(&reply, &[Part::Accepted]).await;
        }
    }

    async fn apply_remedy(self: Arc<Self>, remedy: Remedy, range: MessageRange) {
        let has_succeeded = self.try_remedy(&remedy, range).await;
        if !has_succeeded {
            sleep(CHECK_PAUSE).await;
        }
        self.lock().replicas.end_copy(has_succeeded);
        self.router.flush.wake();
    }

    /// Returns whether it has succeeded. It ends when one of its servers no longer responds.
    pub(super) async fn try_remedy(&self, remedy: &Remedy, range: MessageRange) -> bool {
        let has_suspect = async {
            while remedy.servers().iter().all(|peer| peer.is_responsive()) {
                sleep(CHECK_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            has_succeeded = self.request_remedy(remedy, range) => has_succeeded,
            () = has_suspect => false,
        }
    }

    async fn request_remedy(&self, remedy: &Remedy, range: MessageRange) -> bool {
        match remedy {
            Remedy::Substitute(peer) => {
                let Some(mut request) = self.request(peer, Kind::Substitute(range)) else { return false };
                let parts = request.next(|body| decode_body::<Vec<Part>>(body)).await;
                parts.is_some_and(|(_, parts)| matches!(parts[..], [Part::Accepted]))
            }
            Remedy::Notice(peers) => {
                // Every request carries the horizon.
                let nothing =
                    || Kind::Fetch { version: u64::MAX, alive: Vec::new(), queries: Some(Vec::new()) };
                let requests: Vec<_> = peers.iter().map(|peer| self.request(peer, nothing())).collect();
                for request in requests {
                    let Some(request) = request else { return false };
                    if !request.finished().await.is_empty() {
                        return false;
                    }
                }
                true
            }
        }
    }
}

impl Remedy {
    fn servers(&self) -> &[Arc<Peer>] {
        match self {
            Self::Substitute(peer) => std::slice::from_ref(peer),
            Self::Notice(peers) => peers,
        }
    }
}
