//! The subscribing side of presence: keeps one streaming request open to every server, for all rooms watched on this one.
//!
//! Each new request subscribes to all watched rooms again, so new snapshots repair a lost message.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::sleep;

use super::BATCH_DELAY;
use super::watches::{PendingWatches, ShutdownGuard, WatchedRoom};
use crate::base::hash::HashMap;
use crate::engine::presence::Presence;
use crate::engine::rpc::fan_in::{ClusterSubscription, Source, Sources, subscribe_to_all};
use crate::engine::rpc::responses::ResponseStream;
use crate::engine::rpc::{OutgoingRequest, Rpc};
use crate::peers::peer::Peer;
use crate::quic::wire::{FrameError, Op, RoomChange, WatchChange, decode_body, encode_body, parts};

/// The namespace in requests for rooms of several namespaces. Socket.IO paths begin with `/`, so they cannot clash with it.
const ALL: &str = "!presence";

/// Rooms by watch number, as in [`PendingWatches::rooms`].
type Rooms = HashMap<u32, Option<Arc<WatchedRoom>>>;

impl ClusterSubscription for Presence {
    type State = PendingWatches;

    fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    fn sources(&self) -> &Sources<PendingWatches> {
        &self.watches.sources
    }

    async fn subscribe(self: &Arc<Self>, source: &Source<PendingWatches>) {
        if source.peer.as_ref().is_none_or(|peer| peer.has_linked()) {
            self.watch(source).await;
        }
        // Watches do not wait for an unreachable server.
        self.wake_watches();
    }

    async fn gone(&self, source: &Source<PendingWatches>) {
        self.watched().iter().for_each(|room| room.gone(source.key));
        self.watches.sources.remove(source.key);
        self.wake_watches();
    }
}

impl Presence {
    /// Subscribes to every server once the first watch exists. Runs until this server stops. Dropping the future ends all watches.
    pub(crate) async fn run_subscriber(self: Arc<Self>) {
        let _guard = ShutdownGuard(Arc::clone(&self));
        self.watches.first_watch.notified().await;
        subscribe_to_all(&self).await;
    }

    fn watched(&self) -> Vec<Arc<WatchedRoom>> {
        self.watches.table.lock().rooms.values().cloned().collect()
    }

    /// Wakes the watches that wait for their initial snapshots, so that they check again which servers are missing.
    fn wake_watches(&self) {
        self.watched().iter().for_each(|room| room.wake());
    }

    /// Returns all watched rooms and clears `pending`, which then collects the changes after this call.
    fn watched_rooms(&self, pending: &PendingWatches) -> Rooms {
        let table = self.watches.table.lock();
        pending.rooms.lock().clear();
        table.rooms.iter().map(|(number, room)| (*number, Some(Arc::clone(room)))).collect()
    }

    /// Subscribes to the rooms on one server until the request ends, for example because messages were lost.
    async fn watch(self: &Arc<Self>, source: &Source<PendingWatches>) {
        let (peer, pending) = (source.peer.as_ref(), &source.state);
        // If this server is at its request limit, the subscription is retried after a pause.
        let Ok(mut responses) =
            self.rpc.request(OutgoingRequest::to_instance(Op::WatchClients, ALL, peer), None, &Bytes::new())
        else {
            return;
        };
        if responses.is_over() {
            // The server cannot be reached.
            return;
        }
        self.send_watch_changes(peer, &responses, self.watched_rooms(pending));
        loop {
            tokio::select! {
                response = responses.next(|body| Ok::<_, FrameError>(body.clone())) => {
                    let Some((server, body)) = response else { return };
                    match decode_body::<Vec<RoomChange>>(&body) {
                        Ok(changes) => changes.into_iter().for_each(|change| self.apply_change(source.key, change)),
                        Err(error) => {
                            let node = &self.router.id;
                            tracing::warn!(%node, peer = %server, %error, "failed to decode the presence update of another server: resubscribing");
                            return;
                        }
                    }
                }
                () = pending.wake.notified() => {
                    sleep(BATCH_DELAY / 10).await;
                    let rooms = std::mem::take(&mut *pending.rooms.lock());
                    self.send_watch_changes(peer, &responses, rooms);
                }
            }
        }
    }

    /// Sends subscribe and unsubscribe commands to a server.
    fn send_watch_changes(
        self: &Arc<Self>,
        peer: Option<&Arc<Peer>>,
        responses: &ResponseStream,
        rooms: Rooms,
    ) {
        // Unsubscribes first, because the other server limits the number of subscriptions.
        let (begins, ends): (Vec<_>, Vec<_>) = rooms.iter().partition(|(_, room)| room.is_some());
        let changes = ends.into_iter().chain(begins).map(|(watch, room)| match room {
            Some(room) => {
                let WatchedRoom { ns, room, only_size, .. } = &**room;
                WatchChange::Begin { watch: *watch, ns, room, only_size: *only_size }
            }
            None => WatchChange::End { watch: *watch },
        });
        for changes in parts(changes.collect()) {
            let mut payload = BytesMut::new();
            payload.put_u64_le(responses.id());
            payload.put(encode_body(&changes).unwrap_or_default());
            // If the command is lost, the request that it belongs to ends too.
            let _ = self
                .rpc
                .command(OutgoingRequest::to_instance(Op::WatchClients, ALL, peer), &payload.freeze());
        }
    }
}
