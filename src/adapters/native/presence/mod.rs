//! Presence for the native API: the member list or member count of a room, across the cluster. A watch yields a snapshot followed by
//! deltas.

#[cfg(feature = "events")]
mod push;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "events")]
pub use self::push::Inform;
use super::{AskError, Namespace, SocketInfo};
use crate::base::ids::NodeId;
use crate::engine::presence::groups::{Groups, Key};
pub use crate::engine::presence::groups::{PresenceChange, Present};
use crate::engine::presence::{MAX_WATCHES, PresenceWatch};

/// A room selected for a presence watch: see [`Namespace::presence`].
#[must_use = "nothing is watched before `watch` or `watch_count`"]
pub struct Presence {
    ns: Namespace,
    room: String,
    key: Key,
}

impl Namespace {
    /// Selects a room, to watch its members across all servers.
    ///
    /// ```no_run
    /// # async fn doc(chat: roomcast::Namespace) -> Result<(), roomcast::AskError> {
    /// use roomcast::PresenceChange;
    ///
    /// // Clients with the same data count as one, for example the tabs of one person.
    /// let mut people = chat.presence("lobby").by(|client| String::from_utf8_lossy(&client.data).into()).watch().await?;
    /// for person in people.list() {
    ///     println!("{} is here, with {} clients", person.key, person.clients.len());
    /// }
    /// while let Some(changes) = people.next().await {
    ///     for change in changes {
    ///         match change {
    ///             PresenceChange::Came(person) => println!("{} comes", person.key),
    ///             PresenceChange::Left(key) => println!("{key} leaves"),
    ///             _ => {}
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn presence(&self, room: impl Into<String>) -> Presence {
        Presence { ns: self.clone(), room: room.into(), key: Arc::new(default_key) }
    }
}

/// The default key, which is unique per client.
fn default_key(client: &SocketInfo) -> String {
    match client.server {
        Some(_) => client.id.clone(),
        None => format!("{} {}", client.node, client.id),
    }
}

impl Presence {
    /// Groups clients by key: clients with the same key form one entry, for example all clients of one user. By default each client is
    /// its own entry. If `key` panics, the client is omitted and the panic is logged.
    pub fn by(mut self, key: impl Fn(&SocketInfo) -> String + Send + Sync + 'static) -> Self {
        self.key = Arc::new(key);
        self
    }

    /// Subscribes to the room's member list. Returns once every reachable server has sent its snapshot, or after
    /// [`timeout`](crate::config::RequestsConfig::timeout).
    ///
    /// # Errors
    /// [`AskError::TooManyWatches`] if this server already watches 65,536 rooms, or 4 MiB of room names longer than
    /// [`max_room_bytes`](crate::config::LinkConfig::max_room_bytes).
    pub async fn watch(self) -> Result<PresenceList, AskError> {
        let (watch, missing) = self.begin(false, None).await?;
        let mut list = PresenceList { watch, missing, groups: Groups::new(self.key) };
        let _ = list.update();
        Ok(list)
    }

    /// Subscribes to the room's client count only. Each server sends a single number, regardless of its client count.
    ///
    /// # Errors
    /// As [`watch`](Self::watch).
    pub async fn watch_count(self) -> Result<PresenceCount, AskError> {
        let (watch, missing) = self.begin(true, None).await?;
        Ok(PresenceCount { last: watch.size(), watch, missing })
    }

    /// Starts a watch and waits for the snapshots of the other servers. `timeout` defaults to the request timeout.
    async fn begin(
        &self,
        only_size: bool,
        timeout: Option<Duration>,
    ) -> Result<(PresenceWatch, Vec<NodeId>), AskError> {
        let inner = &self.ns.inner;
        let engine = inner.engine();
        let watch = engine.presence.watch_clients(inner.ns().shared_path(), &self.room, only_size);
        let watch = watch.ok_or(AskError::TooManyWatches { limit: MAX_WATCHES })?;
        let missing = watch.complete(timeout.unwrap_or(engine.rpc.config.timeout)).await;
        Ok((watch, missing))
    }
}

/// The live member list of a room, from [`Presence::watch`]. Dropping it ends the watch.
pub struct PresenceList {
    watch: PresenceWatch,
    missing: Vec<NodeId>,
    groups: Groups,
}

impl PresenceList {
    /// The current entries, in no particular order.
    pub fn list(&self) -> impl Iterator<Item = Present> {
        self.groups.list()
    }

    /// The number of entries in the list.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The servers that had not sent their snapshot when the watch started. Their clients arrive later, as changes.
    pub fn missing(&self) -> &[NodeId] {
        &self.missing
    }

    /// Waits for the next batch of changes and applies it to the list. Changes are batched briefly, and a join followed by a leave within
    /// one batch cancels out. Returns `None` after this server has stopped.
    ///
    /// Cancel safe: no change is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<Vec<PresenceChange>> {
        while self.watch.changed().await {
            let (changes, _) = self.update();
            if !changes.is_empty() {
                return Some(changes);
            }
        }
        None
    }

    /// Applies the changes since the last call, and returns them: see [`Groups::apply`].
    pub(super) fn update(&mut self) -> (Vec<PresenceChange>, Vec<SocketInfo>) {
        self.groups.apply(self.watch.take(), |server| self.watch.server(server))
    }
}

/// The live client count of a room, from [`Presence::watch_count`]. Dropping it ends the watch.
pub struct PresenceCount {
    watch: PresenceWatch,
    missing: Vec<NodeId>,
    last: u64,
}

impl PresenceCount {
    /// The client count as of the last call to [`next`](Self::next).
    pub fn count(&self) -> u64 {
        self.last
    }

    /// As [`PresenceList::missing`].
    pub fn missing(&self) -> &[NodeId] {
        &self.missing
    }

    /// Waits until the client count changes. Returns `None` after this server has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<u64> {
        while self.watch.changed().await {
            let before = std::mem::replace(&mut self.last, self.watch.size());
            if before != self.last {
                return Some(self.last);
            }
        }
        None
    }
}

impl fmt::Debug for Presence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Presence").field("ns", &self.ns).field("room", &self.room).finish_non_exhaustive()
    }
}

impl fmt::Debug for PresenceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PresenceList").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl fmt::Debug for PresenceCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PresenceCount").field("count", &self.last).finish_non_exhaustive()
    }
}
