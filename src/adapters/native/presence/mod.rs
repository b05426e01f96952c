//! Lists and numbers of the clients in a room, on all servers of the cluster.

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

/// A room whose clients are watched: see [`Namespace::presence`].
#[must_use = "nothing is watched before `watch` or `watch_count`"]
pub struct Presence {
    ns: Namespace,
    room: String,
    key: Key,
}

impl Namespace {
    /// Selects a room, to watch who is in it on all servers.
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
        Presence { ns: self.clone(), room: room.into(), key: Arc::new(own_key) }
    }
}

/// The default key, which is different for each client.
fn own_key(client: &SocketInfo) -> String {
    match client.server {
        Some(_) => client.id.clone(),
        None => format!("{} {}", client.node, client.id),
    }
}

impl Presence {
    /// Groups clients: those with the same key are one entry, for example all clients of one user. Without this, each client is an entry of
    /// its own. If the function panics, the client is left out, which is logged.
    pub fn by(mut self, key: impl Fn(&SocketInfo) -> String + Send + Sync + 'static) -> Self {
        self.key = Arc::new(key);
        self
    }

    /// Watches who is in the room. Returns when every server that can be reached has told of its clients, or after
    /// [`timeout`](crate::node::config::RequestsConfig::timeout).
    ///
    /// # Errors
    /// [`AskError::TooManyWatches`] if this server watches 65,536 rooms already, or 4 MiB of names over
    /// [`max_room_bytes`](crate::node::config::LinkConfig::max_room_bytes).
    pub async fn watch(self) -> Result<PresenceList, AskError> {
        let (watch, missing) = self.begin(false, None).await?;
        let mut list = PresenceList { watch, missing, people: Groups::new(self.key) };
        let _ = list.update();
        Ok(list)
    }

    /// Watches only the number of clients in the room. Each server sends one number, however many clients there are.
    ///
    /// # Errors
    /// As [`watch`](Self::watch).
    pub async fn watch_count(self) -> Result<PresenceCount, AskError> {
        let (watch, missing) = self.begin(true, None).await?;
        Ok(PresenceCount { last: watch.size(), watch, missing })
    }

    /// Begins a watch, and waits for the other servers, by default as long as for the answers to a request.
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

/// Who is in a room, from [`Presence::watch`]. Dropping it ends the watch.
pub struct PresenceList {
    watch: PresenceWatch,
    missing: Vec<NodeId>,
    people: Groups,
}

impl PresenceList {
    /// Who is in the room, in no particular order.
    pub fn list(&self) -> impl Iterator<Item = Present> {
        self.people.list()
    }

    /// The number of entries in the list.
    pub fn len(&self) -> usize {
        self.people.len()
    }

    /// Whether nobody is in the room.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The servers that had not told of their clients when the watch began. Their clients come later, as changes.
    pub fn missing(&self) -> &[NodeId] {
        &self.missing
    }

    /// Waits for the next changes, and applies them to the list. Changes are gathered for a moment. If someone comes and leaves in this
    /// time, there is no change. `None` after this server has stopped.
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
        self.people.apply(self.watch.take(), |server| self.watch.server(server))
    }
}

/// How many clients are in a room, from [`Presence::watch_count`]. Dropping it ends the watch.
pub struct PresenceCount {
    watch: PresenceWatch,
    missing: Vec<NodeId>,
    last: u64,
}

impl PresenceCount {
    /// The number of clients after the last call of [`next`](Self::next).
    pub fn count(&self) -> u64 {
        self.last
    }

    /// As [`PresenceList::missing`].
    pub fn missing(&self) -> &[NodeId] {
        &self.missing
    }

    /// Waits until the number of clients is another one. `None` after this server has stopped. Cancel safe.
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
