//! Watches the rooms of the whole cluster. A watch sends a request to each server. The server answers with the names of its rooms, and then
//! with each room that is created or deleted. The watch reports when a room opens on the first server, and when it is closed on the last
//! one.
//!
//! Without a watch, servers only tell each other hashes of room names, which is enough for routing.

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
/// The most rooms in a watch. Further rooms are left out, which is logged. Cost: about 100 bytes for each room.
const MAX_ROOMS: usize = 4_000_000;
/// The most events that wait for the listener. If there are more, the watch takes no further answers until the listener has taken some.
const EVENT_BUFFER: usize = 256;

/// An answer of a server. The index of the variant is on the wire, so new variants go to the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RoomUpdate<'a> {
    /// Begins the list of all rooms. Earlier rooms that are not in the list are closed.
    Begin,
    /// Rooms of a namespace that have clients.
    Rooms {
        ns: &'a str,
        #[serde(borrow)]
        rooms: Vec<&'a str>,
    },
    /// Ends the list of all rooms. Changes follow.
    End,
    /// The last client has left a room.
    Deleted { ns: &'a str, room: &'a str },
}

impl Presence {
    /// Answers a request of a watch until the watch ends.
    pub(in crate::engine) async fn serve_rooms(self: Arc<Self>, reply: Reply) {
        // Encoding cannot fail, because each part is far below the limit of an answer.
        let send =
            async |update: RoomUpdate<'_>| reply.answer(encode_body(&update).unwrap_or_default()).await;
        'snapshot: loop {
            // Listens before it lists the rooms, so that no change is missed.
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
                    // The watch was too slow, and some changes were dropped.
                    RoomEvent::Missed(_) => continue 'snapshot,
                    _ => {}
                }
            }
            return;
        }
    }
}

/// The rooms of the cluster: [`RoomEvent::RoomOpened`] and [`RoomEvent::RoomClosed`], from
/// [`Node::watch_rooms`](crate::Node::watch_rooms). Dropping it ends the watch.
#[derive(Debug)]
pub struct RoomWatch {
    events: mpsc::Receiver<RoomEvent>,
}

impl RoomWatch {
    /// The next event. None after the server has stopped. A slow listener does not slow the server: it gets events later, and may miss
    /// rooms that were opened and closed in the meantime.
    ///
    /// Cancel safe: no event is lost when the future is dropped.
    pub async fn recv(&mut self) -> Option<RoomEvent> {
        self.events.recv().await
    }
}

/// Makes a watch, and the future that keeps it up to date. The caller runs this future until the server stops.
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

    async fn ask(self: &Arc<Self>, source: &Source<()>) {
        // If this server has reached its limit of requests, it asks again after the pause.
        let request = OutgoingRequest::to_instance(Op::WatchRooms, ALL, source.peer.as_ref());
        let Ok(mut responses) = self.rpc.request(request, None, &Bytes::new()) else { return };
        while let Some((_, body)) = responses.next(|body| Ok::<_, FrameError>(body.clone())).await {
            if let Err(error) = self.change(|rooms, out| apply(rooms, source.key, &body, out)).await {
                let (node, peer) = (&self.rpc.router.id, &source.id);
                tracing::warn!(%node, %peer, %error, "the rooms of another server cannot be decoded: asking again");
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
    /// Changes the rooms, and sends the events to the listener.
    async fn change<T>(&self, change: impl FnOnce(&mut RoomIndex, &mut Vec<RoomEvent>) -> T) -> T {
        // Locked until the events are sent, so that they keep their order.
        let (mut rooms, mut out) = (self.rooms.lock().await, Vec::new());
        let was_full = rooms.refused > 0;
        let changed = change(&mut rooms, &mut out);
        if !was_full && rooms.refused > 0 {
            let (node, limit) = (&self.rpc.router.id, MAX_ROOMS);
            tracing::warn!(%node, limit, "the cluster has more rooms than a watch holds: others are left out");
        }
        for event in out {
            // Fails if the listener was dropped. Then this task ends soon.
            let _ = self.listener.send(event).await;
        }
        changed
    }
}

/// Applies an answer of a server. Fails if it cannot be decoded.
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
