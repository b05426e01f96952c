//! Groups the clients in a room by a key that the application chooses (pure).
//!
//! Each client is in at most one group, and no group is empty.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::base::hash::HashMap;
use crate::base::ids::NodeId;
use crate::engine::presence::SocketInfo;
use crate::engine::presence::roster::{Change, ClientKey, ServerKey};
use crate::quic::wire::SocketRecord;

/// Returns the key of a client.
pub(crate) type Key = Arc<dyn Fn(&SocketInfo) -> String + Send + Sync>;

/// An entry in a room's presence list: all clients in the room that have the same key.
#[doc(alias = "member", alias = "presence entry")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Present {
    /// The key of the clients: see [`Presence::by`](crate::Presence::by).
    pub key: Arc<str>,
    /// The clients with this key, earliest first. Their [`rooms`](SocketInfo::rooms) are empty.
    pub clients: Vec<SocketInfo>,
}

/// A change to a room's presence list.
#[doc(alias = "delta")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PresenceChange {
    /// The first client with a key has joined.
    #[doc(alias = "joined")]
    Came(Present),
    /// Another client with the same key has joined or left, or a client's data has changed.
    Changed(Present),
    /// The last client with this key has left.
    Left(Arc<str>),
}

/// The clients by their keys.
pub(crate) struct Groups {
    key: Key,
    /// Each client's key, and its sequence number, which orders the group.
    clients: HashMap<ClientKey, (Arc<str>, u64)>,
    groups: HashMap<Arc<str>, BTreeMap<u64, SocketInfo>>,
    /// The last sequence number assigned.
    last: u64,
}

impl Groups {
    pub(crate) fn new(key: Key) -> Self {
        Self { key, clients: HashMap::default(), groups: HashMap::default(), last: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.groups.len()
    }

    /// The number of clients in all groups.
    pub(crate) fn clients(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = Present> {
        self.groups.iter().map(|(key, group)| present(key, group))
    }

    /// The key of a client. `None` if the application's key function panics.
    fn key_of(&self, client: &SocketInfo) -> Option<Arc<str>> {
        let key = catch_unwind(AssertUnwindSafe(|| (self.key)(client)));
        if key.is_err() {
            let (id, server) = (&client.id, &client.node);
            tracing::error!(client = id, %server, "the presence key function panicked: the client is omitted from the list");
        }
        key.ok().map(Arc::from)
    }

    /// Applies client changes. `server` resolves a server key to its id. Returns the group changes, and the clients that have joined,
    /// including those that have left and rejoined since the last call.
    pub(crate) fn apply(
        &mut self,
        changes: HashMap<ClientKey, Change>,
        server: impl Fn(ServerKey) -> Option<NodeId>,
    ) -> (Vec<PresenceChange>, Vec<SocketInfo>) {
        // The groups that have changed, and whether each was there before.
        let (mut touched, mut newcomers) = (HashMap::<Arc<str>, bool>::default(), Vec::new());
        for (client, Change { has_left, now, .. }) in changes {
            let before = self.clients.get(&client).cloned();
            let known =
                before.as_ref().and_then(|(key, number)| Some((key, self.groups.get(key)?.get(number)?)));
            // If the server of the client has just left, `server` returns `None`, and the next changes remove the client.
            let now = now.and_then(|record| {
                let info = SocketInfo::new(&server(client.0)?, SocketRecord::clone(&record));
                // A new snapshot repeats known clients. The key function is called only once for each.
                let same = known.filter(|(_, known)| **known == info).map(|(key, _)| Arc::clone(key));
                Some((same.or_else(|| self.key_of(&info))?, info))
            });
            if let Some((_, info)) = now.as_ref().filter(|_| has_left || before.is_none()) {
                newcomers.push(info.clone());
            }
            if let Some((key, number)) = &before
                && let Some(group) = self.groups.get_mut(key)
            {
                if now.as_ref().is_some_and(|(new, info)| new == key && group.get(number) == Some(info)) {
                    continue;
                }
                touched.entry(Arc::clone(key)).or_insert(true);
                group.remove(number);
                if group.is_empty() {
                    self.groups.remove(key);
                }
            }
            let Some((key, info)) = now else {
                self.clients.remove(&client);
                continue;
            };
            touched.entry(Arc::clone(&key)).or_insert(self.groups.contains_key(&key));
            // With the same key, the client keeps its position in the group.
            let (key, number) = before.filter(|(old, _)| *old == key).unwrap_or_else(|| {
                self.last += 1;
                (key, self.last)
            });
            self.groups.entry(Arc::clone(&key)).or_default().insert(number, info);
            self.clients.insert(client, (key, number));
        }
        let change = |(key, was_there): (Arc<str>, bool)| match (self.groups.get(&key), was_there) {
            (Some(group), false) => Some(PresenceChange::Came(present(&key, group))),
            (Some(group), true) => Some(PresenceChange::Changed(present(&key, group))),
            (None, true) => Some(PresenceChange::Left(key)),
            (None, false) => None,
        };
        (touched.into_iter().filter_map(change).collect(), newcomers)
    }
}

fn present(key: &Arc<str>, group: &BTreeMap<u64, SocketInfo>) -> Present {
    Present { key: Arc::clone(key), clients: group.values().cloned().collect() }
}

#[cfg(test)]
mod tests;
