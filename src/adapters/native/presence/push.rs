//! Pushes presence lists to Socket.IO clients. Each server serves its own clients, and a client receives deltas only after a snapshot.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{PresenceChange, PresenceList, Present, default_key};
use crate::adapters::native::{EmitError, Namespace, SocketInfo};
use crate::base::event::RoomEvent;
use crate::base::hash::{HashMap, HashSet};
use crate::engine::everyone;
use crate::engine::presence::groups::Key;
use crate::engine::presence::{BATCH_DELAY, PushedRoom};
use crate::quic::wire::BroadcastHeader;
use crate::quic::wire::events::{SocketIoParser, check_name, encode_event};

/// The minimum interval between two presence events of a room is this value times the room's client count, and at least [`BATCH_DELAY`]. This
/// limits a room to 10,000 deltas per second across all its clients, and a client that keeps requesting a resync to 10,000 entries per
/// second. The first snapshot for a new client is not delayed.
const INTERVAL_PER_CLIENT: Duration = Duration::from_micros(100);
/// How long a room's first snapshot waits for the other servers. Clients on slower servers follow as deltas.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_millis(500);

/// Pushes the presence lists of rooms to their Socket.IO clients: see [`Namespace::inform`].
#[doc(alias = "push")]
#[must_use = "nothing is sent before `run`"]
pub struct Inform {
    ns: Namespace,
    event: Arc<str>,
    rooms: Box<dyn Fn(&str) -> bool + Send + Sync>,
    key: Key,
    parser: SocketIoParser,
}

impl Namespace {
    /// Pushes each room's cluster-wide presence list to the Socket.IO clients in that room. A server pushes only to its own clients, so
    /// call this on every server. `rooms` selects rooms by name. Every client in a selected room sees the room's name and its members.
    ///
    /// The event has three arguments: a list of `[key, value]` pairs, whether this list is a full snapshot, and the room. A client that
    /// joins a room receives a snapshot first, and then deltas. A key that has left has the value `null`. A client can resync by emitting
    /// the event name followed by a question mark, such as `people?`: it then receives a new snapshot for each of its rooms.
    ///
    /// ```no_run
    /// # async fn doc(node: roomcast::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// // The data of each client is the name of its user: `socket.set_data(name)`.
    /// let name = |client: &roomcast::SocketInfo| String::from_utf8_lossy(&client.data).into_owned();
    /// let people = node.namespace("/")?.inform("people", |room| room == "lobby").by(name);
    /// tokio::spawn(people.run(|person| person.clients.len()));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// ```js
    /// // A client that is in several of the rooms needs a list for each.
    /// socket.on("people", (people, isAll, room) => {
    ///   if (isAll) list.replaceChildren();
    ///   for (const [name, devices] of people) show(name, devices); // null: has left
    /// });
    /// ```
    #[doc(alias = "push")]
    pub fn inform(
        &self,
        event: impl Into<String>,
        rooms: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Inform {
        let (ns, event, rooms) = (self.clone(), event.into().into(), Box::new(rooms));
        Inform { ns, event, rooms, key: Arc::new(default_key), parser: SocketIoParser::default() }
    }
}

impl Inform {
    /// Groups clients by a key: see [`Presence::by`](super::Presence::by).
    pub fn by(mut self, key: impl Fn(&SocketInfo) -> String + Send + Sync + 'static) -> Self {
        self.key = Arc::new(key);
        self
    }

    /// The Socket.IO parser that the servers use. Defaults to the common parser.
    pub fn parser(mut self, parser: SocketIoParser) -> Self {
        self.parser = parser;
        self
    }

    /// Pushes presence until this server stops or the future is dropped. `value` maps an entry to the value that clients see. Deltas
    /// contain only entries whose value has changed. An entry is hidden if its value serializes to JSON `null`, as `None` does, or if
    /// `value` panics.
    ///
    /// # Errors
    /// [`EmitError::Data`] if the event name is reserved.
    pub async fn run<T: Serialize>(
        self,
        value: impl Fn(&Present) -> T + Send + Sync + 'static,
    ) -> Result<(), EmitError> {
        check_name(self.event.as_bytes()).map_err(EmitError::Data)?;
        let value = move |present: &Present| {
            let result = catch_unwind(AssertUnwindSafe(|| serde_json::to_value(value(present))));
            let error = match result {
                Ok(Ok(value)) => return Some(value).filter(|value| !value.is_null()),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the function panicked".to_owned(),
            };
            tracing::error!(
                key = &*present.key,
                error,
                "failed to compute a presence value: the entry is hidden from clients"
            );
            None
        };
        let (inform, value) = (Arc::new(self), Arc::new(value));
        // One task per room. Dropping a room's `JoinSet` aborts its task.
        let mut rooms = HashMap::<Arc<str>, JoinSet<()>>::default();
        let engine = inform.ns.inner.engine();
        engine.presence.events.add(inform.ns.inner.ns().shared_path(), &inform.event);
        engine.adapters.of(inform.ns.path()).iter().for_each(|adapter| adapter.enable_resync(&inform.event));
        // Subscribe before listing the rooms, so that none is missed.
        let mut events = engine.router.room_events.listen().only(inform.ns.path());
        let start_room = |rooms: &mut HashMap<_, _>, room: Arc<str>| {
            if (inform.rooms)(&room) && !rooms.contains_key(&room) {
                let mut task = JoinSet::new();
                task.spawn(Arc::clone(&inform).push_room(Arc::clone(&room), Arc::clone(&value)));
                rooms.insert(room, task);
            }
        };
        let all = || engine.adapters.of(inform.ns.path()).into_iter().flat_map(|adapter| adapter.rooms());
        all().for_each(|room| start_room(&mut rooms, room));
        while let Some(event) = events.recv().await {
            match event {
                RoomEvent::RoomCreated { room, .. } => start_room(&mut rooms, room),
                RoomEvent::RoomDeleted { room, .. } => drop(rooms.remove(&room)),
                RoomEvent::Missed(_) => {
                    let now: HashSet<_> = all().collect();
                    rooms.retain(|room, _| now.contains(room));
                    now.into_iter().for_each(|room| start_room(&mut rooms, room));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Pushes presence to the local clients of one room.
    async fn push_room(self: Arc<Self>, room: Arc<str>, value: Arc<impl Fn(&Present) -> Option<Value>>) {
        let presence = super::Presence { key: Arc::clone(&self.key), ..self.ns.presence(&*room) };
        let (watch, missing) = match presence.begin(false, Some(SNAPSHOT_TIMEOUT)).await {
            Ok(begun) => begun,
            Err(error) => {
                let ns = self.ns.path();
                return tracing::warn!(ns, room = &*room, %error, "failed to watch a room: its clients receive no presence events");
            }
        };
        let mut list = PresenceList { watch, missing, groups: super::Groups::new(presence.key) };
        let (mut sent, local_id) = (HashMap::<Arc<str>, Value>::default(), &self.ns.inner.router().id);
        let pushed = Arc::new(PushedRoom::new(&room, &self.event));
        // Unsent deltas, clients that requested a resync, and the earliest time at which either may be served.
        let (mut pending, mut resyncs, mut due) = (HashMap::<_, _>::default(), Vec::new(), Instant::now());
        loop {
            let (changes, newcomers) = list.update();
            for change in changes {
                let (key, value) = match change {
                    PresenceChange::Came(present) | PresenceChange::Changed(present) => {
                        (Arc::clone(&present.key), value(&present))
                    }
                    PresenceChange::Left(key) => (key, None),
                };
                let before = match &value {
                    Some(value) => sent.insert(Arc::clone(&key), value.clone()),
                    None => sent.remove(&key),
                };
                if before != value {
                    pending.insert(key, value);
                }
            }
            let is_local = |client: &SocketInfo| client.node == *local_id && client.server.is_some();
            let mut newcomers: Vec<_> =
                newcomers.into_iter().filter(is_local).map(|client| client.id).collect();
            if due <= Instant::now() && (!pending.is_empty() || !resyncs.is_empty()) {
                if !pending.is_empty() {
                    self.push(&pushed, None, &(pending.drain().collect::<Vec<_>>(), false, &*room));
                }
                newcomers.append(&mut resyncs);
                let clients = u32::try_from(list.groups.clients()).unwrap_or(u32::MAX);
                due = Instant::now() + INTERVAL_PER_CLIENT.saturating_mul(clients).max(BATCH_DELAY);
            }
            if !newcomers.is_empty() {
                self.push(&pushed, Some(&newcomers), &(sent.iter().collect::<Vec<_>>(), true, &*room));
            }
            tokio::select! {
                is_running = list.watch.changed() => if !is_running { return },
                mut clients = pushed.resync_requests() => resyncs.append(&mut clients),
                () = sleep_until(due), if !pending.is_empty() || !resyncs.is_empty() => {}
            }
        }
    }

    /// Sends the event to local clients: see [`push_presence`](crate::engine::presence::PresenceSource::push_presence).
    fn push(&self, room: &Arc<PushedRoom>, newcomers: Option<&[String]>, data: &impl Serialize) {
        let (engine, ns) = (self.ns.inner.engine(), self.ns.path());
        match encode_event(self.parser, &self.event, data) {
            Ok((kind, (payload, attachments))) => {
                let header = BroadcastHeader { attachments, ..everyone(ns, kind) };
                let adapters = engine.adapters.of(ns);
                adapters.iter().for_each(|adapter| adapter.push_presence(room, newcomers, &header, &payload));
            }
            Err(error) => {
                tracing::warn!(
                    ns,
                    event = &*self.event,
                    error,
                    "failed to encode a presence event: clients do not receive it"
                )
            }
        }
    }
}

impl fmt::Debug for Inform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inform").field("ns", &self.ns).field("event", &self.event).finish_non_exhaustive()
    }
}
