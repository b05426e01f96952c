//! Cluster-wide room events. A watch keeps a streaming request open to each server, which responds with a snapshot of its room names and
//! then a delta for each room created or deleted. The watch reports a room as opened when the first server has it, and as closed when the
//! last server has deleted it.
//!
//! Without a watch, servers exchange only hashes of room names, which is enough for routing.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};

use crate::base::event::RoomEvent;
use crate::engine::presence::Presence;
use crate::engine::presence::room_index::RoomIndex;
use crate::engine::rpc::fan_in::ServerKey;
use crate::engine::rpc::fan_in::{ClusterSubscription, Source, Sources, subscribe_to_all};
use crate::engine::rpc::{OutgoingRequest, Reply, Rpc};
use crate::quic::wire::{FrameError, Op, decode_body, encode_body, parts};

/// The namespace in requests for the rooms of all namespaces. Socket.IO paths begin with `/`, so they cannot clash with it.
const ALL: &str = "!rooms";
/// The maximum number of rooms in a watch. Further rooms are omitted, which is logged. Cost: about 100 bytes per room.
const MAX_ROOMS: usize = 4_000_000;
/// The number of events buffered for the listener. A full buffer applies backpressure: the watch stops reading responses.
const EVENT_BUFFER: usize = 256;

/// A response in the stream. The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RoomUpdate<'a> {
    /// Begins a snapshot. Known rooms that it does not contain are closed.
    Begin,
    /// Rooms of a namespace that have clients.
    Rooms {
        ns: &'a str,
        #[serde(borrow)]
        rooms: Vec<&'a str>,
    },
    /// Ends the snapshot. Deltas follow.
    End,
    /// The last client has left a room.
    Deleted { ns: &'a str, room: &'a str },
}

impl Presence {
    /// Streams a snapshot of the local rooms, then deltas, until the watch ends.
    pub(in crate::engine) async fn serve_rooms(self: Arc<Self>, reply: Reply) {
        // Encoding cannot fail, because each part is far below the response size limit.
        let send =
            async |update: RoomUpdate<'_>| reply.respond(encode_body(&update).unwrap_or_default()).await;
        'snapshot: loop {
            // Subscribes before taking the snapshot, so that no change is missed.
            let mut events = self.router.room_events.listen();
            send(RoomUpdate::Begin).await;
            for (ns, adapter) in self.adapters.all() {
                let rooms = adapter.rooms();
                for rooms in parts(rooms.iter().map(|room| &**room).collect()) {
                    send(RoomUpdate::Rooms { ns: &ns, rooms }).await;
                }
            }
            send(RoomUpdate::End).await;
            while let Some(event) = events.recv().await {
                match &event {
                    RoomEvent::RoomCreated { ns, room } => {
                        send(RoomUpdate::Rooms { ns, rooms: vec![room] }).await
                    }
                    RoomEvent::RoomDeleted { ns, room } => send(RoomUpdate::Deleted { ns, room }).await,
                    // The watch lagged and events were dropped, so it needs a new snapshot.
                    RoomEvent::Missed(_) => continue 'snapshot,
                    _ => {}
                }
            }
            return;
        }
    }
}

/// A stream of cluster-wide [`RoomEvent::RoomOpened`] and [`RoomEvent::RoomClosed`] events, returned by
/// [`Node::watch_rooms`](crate::Node::watch_rooms). Dropping it ends the watch.
#[derive(Debug)]
pub struct RoomWatch {
    events: mpsc::Receiver<RoomEvent>,
}

impl RoomWatch {
    /// Receives the next event, or `None` after the server has stopped. A slow listener does not slow the server down: its events are
    /// delayed, and it may miss rooms that were opened and closed in the meantime.
    ///
    /// Cancel safe: no event is lost when the future is dropped.
    pub async fn recv(&mut self) -> Option<RoomEvent> {
        self.events.recv().await
    }
}

/// Creates a watch and the future that keeps it up to date. The caller runs this future until the server stops.
pub(crate) fn watch(rpc: &Arc<Rpc>) -> (RoomWatch, impl Future<Output = ()> + Send + use<>) {
    let (listener, events) = mpsc::channel(EVENT_BUFFER);
    let rooms = Mutex::new(RoomIndex::new(MAX_ROOMS));
    let watcher = Arc::new(Watcher { rpc: Arc::clone(rpc), sources: Sources::default(), rooms, listener });
    let task = async move {
        tokio::select! {
            () = watcher.listener.closed() => {}
            () = subscribe_to_all(&watcher) => {}
        }
    };
    (RoomWatch { events }, task)
}

struct Watcher {
    rpc: Arc<Rpc>,
    sources: Sources<()>,
    rooms: Mutex<RoomIndex>,
    listener: mpsc::Sender<RoomEvent>,
}

impl ClusterSubscription for Watcher {
    type State = ();

    fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    fn sources(&self) -> &Sources<()> {
        &self.sources
    }

    async fn subscribe(self: &Arc<Self>, source: &Source<()>) {
        // If this server is at its request limit, the subscription is retried after a pause.
        let request = OutgoingRequest::to_instance(Op::WatchRooms, ALL, source.peer.as_ref());
        let Ok(mut responses) = self.rpc.request(request, None, &Bytes::new()) else { return };
        while let Some((_, body)) = responses.next(|body| Ok::<_, FrameError>(body.clone())).await {
            if let Err(error) = self.change(|rooms, out| apply(rooms, source.key, &body, out)).await {
                let (node, peer) = (&self.rpc.router.id, &source.id);
                tracing::warn!(%node, %peer, %error, "failed to decode the rooms of another server: resubscribing");
                return;
            }
        }
    }

    async fn gone(&self, source: &Source<()>) {
        self.change(|rooms, out| rooms.gone(source.key, out)).await;
        self.sources.remove(source.key);
    }
}

impl Watcher {
    /// Updates the room index, and sends the resulting events to the listener.
    async fn change<T>(&self, change: impl FnOnce(&mut RoomIndex, &mut Vec<RoomEvent>) -> T) -> T {
        // Locked until the events are sent, so that they keep their order.
        let (mut rooms, mut out) = (self.rooms.lock().await, Vec::new());
        let was_full = rooms.refused > 0;
        let changed = change(&mut rooms, &mut out);
        if !was_full && rooms.refused > 0 {
            let (node, limit) = (&self.rpc.router.id, MAX_ROOMS);
            tracing::warn!(%node, limit, "the cluster exceeds the room limit of a watch: further rooms are omitted");
        }
        for event in out {
            // Fails if the listener was dropped. Then this task ends soon.
            let _ = self.listener.send(event).await;
        }
        changed
    }
}

/// Applies a server's response. Fails if it cannot be decoded.
pub(crate) fn apply(
    index: &mut RoomIndex,
    server: ServerKey,
    body: &[u8],
    out: &mut Vec<RoomEvent>,
) -> Result<(), FrameError> {
    match decode_body(body)? {
        RoomUpdate::Begin => index.begin(server),
        RoomUpdate::Rooms { ns, rooms } => {
            rooms.into_iter().for_each(|room| index.add(server, ns, room, out))
        }
        RoomUpdate::End => index.end(server, out),
        RoomUpdate::Deleted { ns, room } => index.remove(server, ns, room, out),
    }
    Ok(())
}
