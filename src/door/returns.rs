//! Clients of Node.js that come back and get what they missed.
//!
//! What they missed is put into the queue of JavaScript, and then a message that the client joins. So both are in order with what other
//! servers send. What JavaScript itself has emitted meanwhile is known here only later: when it reads that message, it takes the
//! [`rest`](Back::rest).

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{from_str, json};
use socketioxide_core::adapter::Room;

use super::Door;
use crate::engine::missed::returns::{Place, Return, ReturnHost, Returning};
use crate::hash::HashSet;
use crate::ids::{Incarnation, NodeId, RoomKey, RunId};
use crate::rooms::history::History;
use crate::tasks;
use crate::wire::{PayloadKind, marks};

/// Later than any client has connected: JavaScript drops messages from before that. The largest whole number there.
const ALWAYS_US: u64 = (1 << 53) - 1;

/// A return, by the number of the request of JavaScript, and the id of the client.
type Client = (u64, Arc<str>);

/// A client that comes back to rooms, and has not got yet what it missed there.
pub(super) struct Coming {
    client: Client,
    rooms: Vec<RoomKey>,
    /// The runs whose messages it does not get now. `None` stands for all: it is no member yet.
    silent: Option<HashSet<RunId>>,
    /// Set until JavaScript takes the rest: the last message of this run that was in the history, and the rooms.
    rest: Option<(u64, Vec<Place>)>,
}

/// A client that says what it has seen.
pub struct Back {
    door: Arc<Door>,
    id: Arc<str>,
    of: Arc<Returning>,
}

impl Door {
    /// The name of this run in the marks of messages.
    pub fn run_name(&self) -> String {
        self.run().1.to_string()
    }

    /// Names a run for this Socket.IO server alone. Its clients get messages of the other ones on this node later than its own, so one number
    /// cannot say what they have seen of both.
    pub(super) fn run_apart(&self) {
        if let Ok(id) = NodeId::new(&*self.server) {
            let run = RunId::new(&id, Incarnation(0));
            let _ = self.run.set((run, marks::run_name(run).into()));
        }
    }

    fn run(&self) -> &(RunId, Arc<str>) {
        self.run.get_or_init(|| self.place.engine.missed.run())
    }

    /// Reads what `keepUp` puts into `auth.roomcast` of a client, in JSON. `None` if it is invalid, or if no messages are kept.
    pub fn back(self: &Arc<Self>, id: &str, said: &str) -> Option<Back> {
        let of = Arc::new(Returning::new(self.kept.as_ref()?, from_str(said).ok()?));
        Some(Back { door: Arc::clone(self), id: id.into(), of })
    }

    /// The clients that do not get a message of a run to these rooms, because earlier ones come first.
    pub(super) fn coming(&self, run: RunId, rooms: &[&str]) -> Vec<Arc<str>> {
        let coming = self.coming.lock();
        if coming.is_empty() {
            return Vec::new();
        }
        let ns = &self.place.ns;
        let keys: Vec<_> = if rooms.is_empty() {
            vec![ns.everyone()]
        } else {
            rooms.iter().map(|room| ns.room(room)).collect()
        };
        let waits = |coming: &&Coming| {
            coming.silent.as_ref().is_none_or(|silent| silent.contains(&run))
                && coming.rooms.iter().any(|room| keys.contains(room))
        };
        coming.iter().filter(waits).map(|coming| Arc::clone(&coming.client.1)).collect()
    }

    /// Whether a client comes back to a room, and JavaScript does not know yet that it is a member.
    pub(super) fn is_expected(&self, room: &str) -> bool {
        let coming = self.coming.lock();
        let is_open = |coming: &Coming| coming.silent.is_none() || coming.rest.is_some();
        !coming.is_empty() && {
            let room = self.place.ns.room(room);
            coming.iter().any(|coming| is_open(coming) && coming.rooms.contains(&room))
        }
    }

    /// Changes a return. Removes it when all servers have answered.
    fn change(&self, client: &Client, change: impl FnOnce(&mut Coming)) {
        let mut all = self.coming.lock();
        if let Some(place) = all.iter().position(|coming| coming.client == *client) {
            change(&mut all[place]);
            if all[place].silent.as_ref().is_some_and(HashSet::is_empty) {
                all.swap_remove(place);
            }
        }
    }
}

impl Back {
    /// Begins the return of the client to rooms; `None` stands for the whole namespace. Returns the rooms in which it was before: JavaScript
    /// gets an answer to the request `id` when it joins them. It joins the others at once. The request ends with `missing` if the client has
    /// not got everything. Must be called in the runtime of the server.
    pub fn rejoin(&self, id: u64, rooms: Vec<Option<String>>) -> Vec<Option<String>> {
        let rooms = rooms.into_iter().map(|room| room.map(Room::from)).collect();
        let begun = Return::new(&self.door, (id, Arc::clone(&self.id)), &self.of, rooms);
        let known = begun.known().map(|room| room.map(str::to_owned)).collect();
        let mailbox = Arc::clone(&self.door.mailbox);
        tasks::spawn(async move {
            let missing: &[&str] = if begun.finish().await { &[] } else { &["messages"] };
            mailbox.put(&json!({ "answerTo": id, "missing": missing }).to_string(), &[], true);
        });
        known
    }

    /// Ends the return to a room that the client has left. Messages to that room are no longer held back, in case it joins again.
    pub fn left(&self, room: &str) {
        self.of.left(room);
        let key = self.door.place.ns.room(room);
        let mut all = self.door.coming.lock();
        for coming in all.iter_mut().filter(|coming| coming.client.1 == self.id) {
            coming.rooms.retain(|room| *room != key);
        }
    }

    /// Takes what JavaScript has emitted since the answer to the request `id` was put into its queue: the head and the payload of each
    /// message. Everything that it has emitted must have been given to [`Door::order`].
    pub fn rest(&self, id: u64) -> Vec<(String, Bytes)> {
        let Some(kept) = &self.door.kept else { return Vec::new() };
        let (log, run, mut rest) = (kept.lock(), self.door.run().0, None);
        self.door.change(&(id, Arc::clone(&self.id)), |coming| {
            rest = coming.rest.take();
            coming.silent.iter_mut().for_each(|silent| _ = silent.remove(&run));
        });
        let Some((last, places)) = rest else { return Vec::new() };
        let mut missed = self.of.missed(&log.history, &places);
        missed.retain(|message| message.run == run && message.number > last);
        let head = |kind, attachments| self.door.head_for(&self.id, kind, attachments);
        missed
            .iter()
            .map(|message| (head(message.kind, &message.attachments), message.payload.clone()))
            .collect()
    }
}

impl Door {
    /// The head of an event for one client, which is in the room with its id.
    fn head_for(&self, id: &str, kind: PayloadKind, attachments: &[u32]) -> String {
        let nobody = [(); 0];
        json!([self.receiver, kind, 0, [id], nobody, null, attachments, ALWAYS_US]).to_string()
    }
}

impl ReturnHost for Door {
    type Client = Client;

    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn is_here(&self, client: &Client) -> bool {
        self.coming.lock().iter().any(|coming| coming.client == *client)
    }

    /// JavaScript does it.
    fn join(&self, _: &Client, _: Vec<Room>) {}

    fn open(&self, client: &Client, rooms: &[Option<Room>]) {
        let Some(kept) = self.kept.as_ref().filter(|_| !rooms.is_empty()) else { return };
        {
            // Waits for the message that is just being delivered: it is not for this client.
            let _log = kept.lock();
            let rooms = rooms.iter().map(|room| kept.key(room.as_deref())).collect();
            self.coming.lock().push(Coming { client: client.clone(), rooms, silent: None, rest: None });
        }
        rooms.iter().flatten().for_each(|room| self.join(room, None));
    }

    fn send(&self, (_, id): &Client, kind: PayloadKind, attachments: &[u32], payload: &Bytes) -> bool {
        !self.mailbox.is_full() && self.mailbox.put(&self.head_for(id, kind, attachments), payload, true)
    }

    fn enter(&self, client: &Client, places: &[Place], silent: &HashSet<RunId>, history: &History) {
        let run = self.run().0;
        let last = places.iter().filter_map(|place| history.newest(place.key).get(&run).copied()).max();
        self.change(client, |coming| {
            // JavaScript has the newer messages of this run.
            coming.silent = Some(silent.iter().copied().chain([run]).collect());
            coming.rest = Some((last.unwrap_or(0), places.to_vec()));
        });
        self.mailbox.put(&json!({ "answerTo": client.0 }).to_string(), &[], true);
    }

    fn entered(&self, _: &Client) {}

    fn answered(&self, client: &Client, _: &[Place], runs: &HashSet<RunId>) {
        self.change(client, |coming| {
            coming.silent.iter_mut().for_each(|silent| silent.retain(|run| !runs.contains(run)));
        });
    }

    fn is_over(&self, _: &Client) {}
}
