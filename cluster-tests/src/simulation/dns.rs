//! The DNS of a simulation: a name for each server, and optionally one for all of them.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use roomcast::Resolver;

use crate::agent::id;

/// The name of the [`Service`].
pub(super) const SERVICE: &str = "peers";

/// A name that lists the running servers.
#[derive(Debug, Clone, Copy)]
pub struct Service {
    /// The most records in an answer. Each lookup chooses them at random.
    pub max_records: usize,
}

#[derive(Default)]
pub(super) struct Dns(Arc<Mutex<Zone>>);

#[derive(Default)]
struct Zone {
    /// The last address of each server, by its name.
    addresses: HashMap<String, SocketAddr>,
    /// How long the lookup of a name takes, if it is slow.
    delays: HashMap<String, Duration>,
    service: Option<Service>,
    running: BTreeMap<usize, IpAddr>,
}

/// The resolver of one process.
struct Client {
    zone: Arc<Mutex<Zone>>,
    random: Mutex<StdRng>,
}

impl Dns {
    pub(super) fn use_service(&self, service: Service) {
        self.0.lock().service = Some(service);
    }

    pub(super) fn has_service(&self) -> bool {
        self.0.lock().service.is_some()
    }

    pub(super) fn delay(&self, name: String, time: Duration) {
        self.0.lock().delays.insert(name, time);
    }

    pub(super) fn started(&self, server: usize, addr: SocketAddr) {
        let mut zone = self.0.lock();
        zone.addresses.insert(id(server), addr);
        zone.running.insert(server, addr.ip());
    }

    pub(super) fn ended(&self, server: usize) {
        self.0.lock().running.remove(&server);
    }

    pub(super) fn resolver(&self, seed: u64) -> Arc<dyn Resolver> {
        Arc::new(Client { zone: Arc::clone(&self.0), random: Mutex::new(StdRng::seed_from_u64(seed)) })
    }
}

#[async_trait]
impl Resolver for Client {
    async fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let delay = self.zone.lock().delays.get(name).copied();
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let zone = self.zone.lock();
        let Some(service) = zone.service.filter(|_| name == SERVICE) else {
            return Ok(zone
                .addresses
                .get(name)
                .copied()
                .into_iter()
                .filter(|it| it.port() == port)
                .collect());
        };
        let mut records: Vec<_> = zone.running.values().map(|ip| SocketAddr::new(*ip, port)).collect();
        records.shuffle(&mut *self.random.lock());
        records.truncate(service.max_records);
        if records.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(records) }
    }
}
