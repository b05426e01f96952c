//! The DNS of a simulation: a name for each server, and optionally one for all of them.

use std::collections::{BTreeSet, HashMap};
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
    /// How long after its start a server is listed.
    pub listing_delay: Duration,
    /// How long after its end a server stays listed.
    pub removal_delay: Duration,
    /// Whether an answer lacks the servers that a partition separates from the asking one, as in Docker Swarm.
    pub lists_own_side: bool,
    /// Whether the servers run with `ROOMCAST_CONTAINER`.
    pub has_containers: bool,
}

impl Service {
    /// A name for machines that is always current.
    pub const fn with_max_records(max_records: usize) -> Self {
        Self {
            max_records,
            listing_delay: Duration::ZERO,
            removal_delay: Duration::ZERO,
            lists_own_side: false,
            has_containers: false,
        }
    }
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
    now: Duration,
    /// Every process so far.
    records: Vec<Record>,
    /// The pairs of a sender and a receiver whose packets are dropped.
    cuts: BTreeSet<(usize, usize)>,
}

struct Record {
    server: usize,
    ip: IpAddr,
    started: Duration,
    ended: Option<Duration>,
}

/// The resolver of one process.
struct Client {
    host: usize,
    zone: Arc<Mutex<Zone>>,
    random: Mutex<StdRng>,
}

impl Dns {
    pub(super) fn use_service(&self, service: Service) {
        self.0.lock().service = Some(service);
    }

    pub(super) fn service(&self) -> Option<Service> {
        self.0.lock().service
    }

    pub(super) fn set_time(&self, now: Duration) {
        self.0.lock().now = now;
    }

    pub(super) fn set_cut(&self, from: usize, to: usize, is_cut: bool) {
        let cuts = &mut self.0.lock().cuts;
        if is_cut {
            cuts.insert((from, to));
        } else {
            cuts.remove(&(from, to));
        }
    }

    pub(super) fn delay(&self, name: String, time: Duration) {
        self.0.lock().delays.insert(name, time);
    }

    pub(super) fn started(&self, server: usize, addr: SocketAddr) {
        let mut zone = self.0.lock();
        zone.addresses.insert(id(server), addr);
        let started = zone.now;
        zone.records.push(Record { server, ip: addr.ip(), started, ended: None });
    }

    pub(super) fn ended(&self, server: usize) {
        let Zone { now, records, .. } = &mut *self.0.lock();
        for record in records.iter_mut().filter(|record| record.server == server) {
            record.ended.get_or_insert(*now);
        }
    }

    pub(super) fn resolver(&self, host: usize, seed: u64) -> Arc<dyn Resolver> {
        Arc::new(Client { host, zone: Arc::clone(&self.0), random: Mutex::new(StdRng::seed_from_u64(seed)) })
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
        let is_listed = |record: &&Record| {
            record.started + service.listing_delay <= zone.now
                && record.ended.is_none_or(|ended| zone.now < ended + service.removal_delay)
                && !(service.lists_own_side && zone.cuts.contains(&(self.host, record.server)))
        };
        let hosts: BTreeSet<IpAddr> = zone.records.iter().filter(is_listed).map(|record| record.ip).collect();
        let mut records: Vec<_> = hosts.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
        records.shuffle(&mut *self.random.lock());
        records.truncate(service.max_records);
        if records.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(records) }
    }
}
