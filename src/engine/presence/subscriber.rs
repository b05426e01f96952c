//! Asks all servers for the clients in the rooms that users of this server watch.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::sleep;

use super::GATHER;
use super::watches::{Over, Untold, WatchedRoom};
use crate::base::hash::HashMap;
use crate::engine::presence::Presence;
use crate::engine::rpc::fan_in::{Followed, Follower, Runs, follow_all};
use crate::engine::rpc::responses::OpenRequest;
use crate::engine::rpc::{Ask, Rpc};
use crate::peers::peer::Peer;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{FrameError, Op, RoomChange, WatchChange, decode_body, encode_body, parts};

/// The namespace in requests for rooms of several namespaces. Socket.IO paths begin with `/`, so they cannot clash with it.
const ALL: &str = "!presence";

/// Rooms by their numbers, as in [`Untold::rooms`].
type Rooms = HashMap<u32, Option<Arc<WatchedRoom>>>;

impl Follower for Presence {
    type Own = Untold;

    fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    fn runs(&self) -> &Runs<Untold> {
        &self.watches.runs
    }

    async fn ask(self: &Arc<Self>, run: &Followed<Untold>) {
        // A server that does not name this extension is not linked yet, or is of version 0.1.0: its clients are missing.
        if run.peer.as_ref().is_none_or(|peer| peer.knows(Extension::Presence)) {
            self.watch(run).await;
        }
        // Nobody waits for a server that cannot be reached.
        self.wake_watches();
    }

    async fn gone(&self, run: &Followed<Untold>) {
        self.watched().iter().for_each(|room| room.gone(run.key));
        self.watches.runs.remove(run.key);
        self.wake_watches();
    }
}

impl Presence {
    /// Follows every server from the first watch on. Runs until this server stops. Dropping the future ends all watches.
    pub(crate) async fn follow_clients(self: Arc<Self>) {
        let _over = Over(Arc::clone(&self));
        self.watches.begun.notified().await;
        follow_all(&self).await;
    }

    fn watched(&self) -> Vec<Arc<WatchedRoom>> {
        self.watches.table.lock().rooms.values().cloned().collect()
    }

    /// Wakes the watches that wait for their first lists, so that they check again which servers are missing.
    fn wake_watches(&self) {
        self.watched().iter().for_each(|room| room.wake());
    }

    /// All rooms that are watched. Clears `news`, which from now on has the changes since this call.
    fn watched_rooms(&self, news: &Untold) -> Rooms {
        let table = self.watches.table.lock();
        news.rooms.lock().clear();
        table.rooms.iter().map(|(number, room)| (*number, Some(Arc::clone(room)))).collect()
    }

    /// Watches the rooms on a server until the request ends, for example because messages were lost.
    async fn watch(self: &Arc<Self>, run: &Followed<Untold>) {
        let (peer, news) = (run.peer.as_ref(), &run.own);
        // If this server has reached its limit of requests, it asks again after the pause.
        let Ok(mut asked) = self.rpc.ask(Ask::to_run(Op::WatchClients, ALL, peer), None, &Bytes::new())
        else {
            return;
        };
        if !asked.missing.is_empty() {
            // The server cannot be reached.
            return;
        }
        self.tell_rooms_to(peer, &asked, self.watched_rooms(news));
        loop {
            tokio::select! {
                answer = asked.next(|body| Ok::<_, FrameError>(body.clone())) => {
                    let Some((server, body)) = answer else { return };
                    match decode_body::<Vec<RoomChange>>(&body) {
                        Ok(changes) => changes.into_iter().for_each(|change| self.heard_clients(run.key, change)),
                        Err(error) => {
                            let node = &self.router.id;
                            tracing::warn!(%node, peer = %server, %error, "the clients on another server cannot be decoded: asking again");
                            return;
                        }
                    }
                }
                () = news.wake.notified() => {
                    sleep(GATHER / 10).await;
                    let rooms = std::mem::take(&mut *news.rooms.lock());
                    self.tell_rooms_to(peer, &asked, rooms);
                }
            }
        }
    }

    /// Tells a server which rooms are watched from now on, and which are not watched any more.
    fn tell_rooms_to(self: &Arc<Self>, peer: Option<&Arc<Peer>>, asked: &OpenRequest, rooms: Rooms) {
        // Ends first, because the other server limits the number of watches.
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
            payload.put_u64_le(asked.id);
            payload.put(encode_body(&changes).unwrap_or_default());
            // If the server does not get the command, the request that it belongs to ends, too.
            let _ = self.rpc.command(Ask::to_run(Op::WatchClients, ALL, peer), &payload.freeze());
        }
    }
}
