//! Sends clients the list of open rooms in the cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use roomcast::socketioxide::{Adapter, SocketRef};
use roomcast::{Node, RoomEvent};
use serde::Serialize;
use socketioxide::SocketIo;
use tokio::time::{Instant, sleep_until};

/// The minimum interval between two list updates.
const PAUSE: Duration = Duration::from_millis(200);
/// The maximum number of rooms in the list.
const MAX_LISTED: usize = 100;

/// The rooms that have clients on any server. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Rooms(Arc<Mutex<BTreeSet<Arc<str>>>>);

/// The payload of the `rooms` event.
#[derive(PartialEq, Serialize)]
struct List {
    rooms: Vec<Arc<str>>,
    /// The number of rooms omitted from the list.
    more: usize,
}

impl Rooms {
    /// Sends the list to a new client.
    pub(crate) fn greet(&self, socket: &SocketRef) {
        // Sending fails if the client has already disconnected.
        let _ = socket.emit("rooms", &self.list());
    }

    /// Sends each new list to all clients of this server, until the server stops.
    pub(crate) async fn tell(self, node: Node, io: SocketIo<Adapter>) {
        // The watch starts with an event for each room that is already open.
        let mut watch = node.watch_rooms();
        drop(node);
        let (mut told, mut next) = (self.list(), None);
        loop {
            tokio::select! {
                event = watch.recv() => {
                    match event {
                        Some(RoomEvent::RoomOpened { ns, room }) if &*ns == "/" => _ = self.open().insert(room),
                        Some(RoomEvent::RoomClosed { ns, room }) if &*ns == "/" => _ = self.open().remove(&room),
                        Some(_) => continue,
                        None => return,
                    }
                    next = next.or_else(|| Some(Instant::now() + PAUSE));
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    next = None;
                    let list = self.list();
                    if list != told {
                        let _ = io.local().emit("rooms", &list).await;
                        told = list;
                    }
                }
            }
        }
    }

    fn list(&self) -> List {
        let open = self.open();
        let rooms: Vec<Arc<str>> = open.iter().take(MAX_LISTED).cloned().collect();
        List { more: open.len() - rooms.len(), rooms }
    }

    fn open(&self) -> MutexGuard<'_, BTreeSet<Arc<str>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
