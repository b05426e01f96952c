//! The adapters of this server, by namespace. The table holds them weakly, and never calls one while it is locked.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Adapter;
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{IdError, NamespaceId, RoomKey};
use crate::engine::presence::{PresenceSource, PresenceSources};
#[cfg(feature = "events")]
use crate::quic::wire::PayloadKind;
#[cfg(feature = "events")]
use crate::quic::wire::events::SocketIoParser;

pub(crate) struct AdapterTable {
    namespaces: RwLock<Namespaces>,
    /// The maximum number of namespaces.
    limit: usize,
    /// How many more namespaces may come into use before those in use are counted again.
    spare: AtomicUsize,
    /// Held while the native API opens a namespace.
    pub(crate) opening: Mutex<()>,
    /// When a Socket.IO server last closed. Its disconnect handlers may still emit after that.
    pub(crate) closed: Mutex<Option<Instant>>,
    /// Its waiters are woken when a client has gone. That may take some milliseconds.
    pub(crate) departures: Notify,
    /// By the room of each namespace.
    pub(super) occupancy: Mutex<HashMap<RoomKey, Occupancy>>,
}

/// How many adapters of a namespace have clients, and how many count as its servers anyway.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Occupancy {
    pub(super) clients: i32,
    pub(super) servers: i32,
}

impl Occupancy {
    pub(super) fn is_vacant(self) -> bool {
        self.servers > 0 && self.clients == 0
    }
}

/// The adapters of a namespace, with their ids.
type Registered = SmallVec<(u64, Weak<dyn Adapter>), 1>;

#[derive(Default)]
struct Namespaces {
    /// Keyed by namespace path.
    adapters: HashMap<Arc<str>, Registered>,
    /// The id of the last adapter.
    last_id: u64,
}

/// These methods return adapters instead of calling them, because a user handler may open a namespace, which needs the lock.
impl AdapterTable {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            namespaces: RwLock::default(),
            limit,
            spare: AtomicUsize::new(0),
            opening: Mutex::default(),
            closed: Mutex::default(),
            departures: Notify::new(),
            occupancy: Mutex::default(),
        }
    }

    /// The adapters of a namespace.
    pub(crate) fn of(&self, path: &str) -> SmallVec<Arc<dyn Adapter>, 1> {
        self.except(path, 0)
    }

    /// The adapters of a namespace, except the one with this id.
    pub(super) fn except(&self, path: &str, id: u64) -> SmallVec<Arc<dyn Adapter>, 1> {
        // For the usual single adapter, pushing takes three quarters of the instructions of `collect` (callgrind with `bench-worker`).
        let mut adapters = SmallVec::new();
        for (other, adapter) in self.namespaces.read().adapters.get(path).into_iter().flatten() {
            if *other != id
                && let Some(adapter) = adapter.upgrade()
            {
                adapters.push(adapter);
            }
        }
        adapters
    }

    /// All adapters, with the paths of their namespaces.
    pub(crate) fn all(&self) -> Vec<(Arc<str>, Arc<dyn Adapter>)> {
        let namespaces = self.namespaces.read();
        let all = namespaces.adapters.iter().flat_map(|(path, adapters)| {
            adapters.iter().filter_map(|(_, adapter)| Some((Arc::clone(path), adapter.upgrade()?)))
        });
        all.collect()
    }

    /// The parser of the local Socket.IO servers, or the default parser if there are none.
    #[cfg(feature = "events")]
    pub(crate) fn parser(&self) -> SocketIoParser {
        let is_binary =
            self.all().iter().find_map(|(_, adapter)| adapter.kind()) == Some(PayloadKind::SocketIoBytes);
        if is_binary { SocketIoParser::MsgPack } else { SocketIoParser::Common }
    }

    /// Returns the id for a new adapter. Fails if there are too many namespaces.
    pub(crate) fn reserve(&self, ns: &NamespaceId) -> Result<u64, IdError> {
        let (mut namespaces, limit) = (self.namespaces.write(), self.limit);
        if namespaces.adapters.len() >= limit && !namespaces.adapters.contains_key(ns.path()) {
            return Err(IdError::TooManyNamespaces { limit });
        }
        namespaces.last_id += 1;
        Ok(namespaces.last_id)
    }

    /// Like [`reserve`](Self::reserve) without a limit, for a framework that keeps its namespaces without clients. It calls [`admit`](Self::admit).
    #[cfg(any(feature = "socketioxide", feature = "bridge"))]
    pub(crate) fn reserve_kept(&self) -> u64 {
        let mut namespaces = self.namespaces.write();
        namespaces.last_id += 1;
        namespaces.last_id
    }

    /// Lets a namespace come into use, unless too many others have clients.
    #[cfg_attr(
        not(any(feature = "socketioxide", feature = "bridge")),
        expect(dead_code, reason = "only frameworks keep namespaces")
    )]
    pub(crate) fn admit(&self, ns: &NamespaceId) -> Result<(), IdError> {
        if self.spare.try_update(Ordering::Relaxed, Ordering::Relaxed, |spare| spare.checked_sub(1)).is_ok() {
            return Ok(());
        }
        let used =
            self.all().into_iter().filter(|(path, adapter)| **path != *ns.path() && adapter.clients() > 0);
        let used: HashSet<_> = used.map(|(path, _)| path).collect();
        let spare =
            self.limit.checked_sub(used.len() + 1).ok_or(IdError::TooManyNamespaces { limit: self.limit })?;
        self.spare.store(spare, Ordering::Relaxed);
        Ok(())
    }

    /// Adds an adapter with an id from [`reserve`](Self::reserve).
    pub(crate) fn add(&self, ns: &NamespaceId, id: u64, adapter: Weak<dyn Adapter>) {
        let mut namespaces = self.namespaces.write();
        namespaces.adapters.entry(Arc::clone(ns.shared_path())).or_default().push((id, adapter));
    }

    pub(crate) fn remove(&self, ns: &NamespaceId, id: u64) {
        let mut namespaces = self.namespaces.write();
        let Some(adapters) = namespaces.adapters.get_mut(ns.path()) else { return };
        adapters.retain(|(other, _)| *other != id);
        if adapters.is_empty() {
            namespaces.adapters.remove(ns.path());
        }
    }
}

impl PresenceSources for AdapterTable {
    fn of(&self, ns: &str) -> SmallVec<Arc<dyn PresenceSource>, 1> {
        Self::of(self, ns).into_iter().map(|adapter| adapter as _).collect()
    }

    fn all(&self) -> Vec<(Arc<str>, Arc<dyn PresenceSource>)> {
        Self::all(self).into_iter().map(|(ns, adapter)| (ns, adapter as _)).collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::Gate;
    use crate::engine::presence::SnapshotSink;
    use crate::engine::{Reply, Request};
    use crate::quic::wire::BroadcastHeader;

    struct EmptyAdapter;

    impl Adapter for EmptyAdapter {
        fn deliver(&self, _: &BroadcastHeader<'_>, _: &Bytes, _: Option<u64>, _: Option<&mut Gate<'_>>) {}

        fn clients(&self) -> usize {
            0
        }

        fn request(&self, _: &Request<'_, '_>, _: &Reply) {}
    }

    impl PresenceSource for EmptyAdapter {
        fn list(&self, _: &str, _: &SnapshotSink) {}

        fn size(&self, _: &str) -> u64 {
            0
        }

        fn rooms(&self) -> Vec<Arc<str>> {
            Vec::new()
        }
    }

    #[test]
    fn the_limit_counts_namespaces() {
        const MANY: usize = 100;
        let (adapters, adapter) = (AdapterTable::new(MANY), Arc::new(EmptyAdapter) as Arc<dyn Adapter>);
        let namespace = |number: usize| NamespaceId::new(format!("/{number}")).unwrap();
        let ids = (0..MANY).map(|number| {
            let id = adapters.reserve(&namespace(number)).unwrap();
            adapters.add(&namespace(number), id, Arc::downgrade(&adapter));
            id
        });
        let ids: Vec<u64> = ids.collect();
        assert_eq!(adapters.all().len(), MANY);

        // A second adapter for the same namespace does not count against the limit.
        let second = adapters.reserve(&namespace(0)).unwrap();
        adapters.add(&namespace(0), second, Arc::downgrade(&adapter));
        assert_eq!(adapters.of("/0").len(), 2);
        let refused = adapters.reserve(&namespace(MANY));
        assert!(matches!(refused, Err(IdError::TooManyNamespaces { limit: MANY })));

        adapters.remove(&namespace(0), ids[0]);
        assert!(adapters.reserve(&namespace(MANY)).is_err(), "the second adapter is still there");
        adapters.remove(&namespace(0), second);
        assert!(adapters.of("/0").is_empty());
        adapters.reserve(&namespace(MANY)).unwrap();
    }
}
