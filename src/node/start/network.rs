//! Binds a server's socket, and determines its seeds, its id and its advertised address.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::AsyncUdpSocket;

use super::{unusable, wall_clock};
use crate::base::clock::unix_us;
use crate::base::domain::Domain;
use crate::base::hash::HashSet;
use crate::base::ids::{Incarnation, NodeId};
use crate::base::parse::{MAX_PORTS, each_port, own_addresses, plain};
use crate::gossip::discovery::{Discovery, Seed};
use crate::gossip::hosting::Hosting;
use crate::gossip::neighbours::Neighbours;
use crate::node::advertise::advertised;
use crate::node::builder::{IdSource, NodeBuilder};
use crate::node::error::StartError;
use crate::peers::handshake::ServerIdentity;
use crate::quic::dial_pacing::SendBuffer;
use crate::quic::endpoint::{self, Endpoint};
use crate::quic::mtu::MtuDiscovery;
use crate::quic::own_address::OwnIp;
use crate::quic::tls::ClusterName;

/// How long startup waits for seeds to resolve, to find the local address that routes to them.
const FIRST_LOOKUP: Duration = Duration::from_millis(500);

/// A server's socket, and the values that a simulation supplies together with it.
struct Bound {
    socket: Arc<dyn AsyncUdpSocket>,
    send_buffer: Option<SendBuffer>,
    random_seed: u64,
    incarnation: Incarnation,
}

pub(super) struct Network {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) send_buffer: Option<SendBuffer>,
    pub(super) discovery: Arc<Discovery>,
    pub(super) identity: ServerIdentity,
    /// See [`Deps::own_ip`](crate::gossip::actor::Deps::own_ip).
    pub(super) own_ip: Option<OwnIp>,
    pub(super) local: SocketAddr,
    pub(super) random_seed: u64,
}

impl NodeBuilder {
    /// Validates the seeds and the cluster name.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), StartError> {
        self.seeds_and_cluster().map(drop)
    }

    /// Parses the seeds, grouped by port range, and the cluster name.
    fn seeds_and_cluster(&self) -> Result<(Vec<Vec<Seed>>, ClusterName), StartError> {
        let seeds: Result<Vec<_>, _> = self.seeds.iter().map(|text| Seed::parse_range(text)).collect();
        let mut seeds = seeds.map_err(StartError::Config)?;
        seeds.extend(self.seed_function.clone().map(|function| vec![Seed::of_function(function)]));
        Ok((seeds, ClusterName::new(&self.cluster).map_err(unusable)?))
    }

    /// Validates the settings, binds the socket, and determines the advertised address.
    pub(super) async fn network(&mut self, is_emitter: bool) -> Result<Network, StartError> {
        let (mut seeds, cluster) = self.seeds_and_cluster()?;
        let domain = self.failure_domain.as_deref().filter(|_| !is_emitter);
        // The status port shows the name to anyone.
        if domain
            .zip(self.secret.as_ref())
            .is_some_and(|(name, secret)| name.eq_ignore_ascii_case(&secret.to_text()))
        {
            return Err(StartError::Config(
                "the failure domain is the cluster secret: expected the name of a machine or zone".to_owned(),
            ));
        }
        let domain = domain.map(Domain::new).transpose().map_err(StartError::Config)?;
        let started = wall_clock();
        let tls_identity = self.identity(&cluster, seeds.is_empty())?;
        let test_mtu = MtuDiscovery::of_tests().filter(|_| self.simulated.is_none());
        let Bound { socket, send_buffer, random_seed, incarnation } = self.socket(started, is_emitter)?;
        let local = socket.local_addr()?;
        let id = self.unique_id(local.port(), random_seed, is_emitter)?;
        let mtu = test_mtu.unwrap_or_else(|| MtuDiscovery::new(local.ip(), self.platform.mtu()));
        let endpoint = Endpoint::new(
            socket,
            mtu,
            self.config.quic.clone(),
            self.config.trunk_timeout(),
            tls_identity,
            !is_emitter,
            started,
        );
        let endpoint = Arc::new(endpoint.map_err(unusable)?);
        let is_own = |seed: &Seed| seed.addresses.iter().any(|addr| addr.port() == local.port());
        for ports in
            seeds.iter_mut().filter(|ports| ports.len() > 1 && !is_emitter && ports.iter().any(is_own))
        {
            // No server listens on a free port. One that binds it later finds this server, because it has the same seeds.
            ports.retain(|seed| seed.addresses.iter().any(|addr| UdpSocket::bind(addr).is_err()));
        }
        // A seed that is given twice is looked up once.
        let mut sources = HashSet::default();
        let is_new = |seed: &Seed| sources.insert(seed.source.clone());
        let seeds = seeds.into_iter().flatten().filter(is_new).collect();
        // The headless service does not list emitters.
        let hosting = if is_emitter { Hosting::Machine } else { self.hosting };
        let discovery = Discovery::new(id.clone(), Arc::clone(&self.resolver), seeds, local.ip(), hosting);
        let (mut own, mut own_ip) = (local, None);
        if local.ip().is_unspecified() && self.advertise.is_none() && !is_emitter {
            let first = discovery.first_addresses(FIRST_LOOKUP).await;
            let found = OwnIp::find(local.ip(), discovery.configured_addresses().map(|_| first));
            own.set_ip(found.ip);
            own_ip = Some(found);
        }
        let advertise = if is_emitter { local } else { advertised(self.advertise.as_deref(), own)? };
        let domain = domain.or_else(|| {
            let name = || self.platform.container_id().unwrap_or_else(|| advertise.ip().to_string());
            (hosting == Hosting::Container).then(|| Domain::of_container(&name()))
        });
        let identity = ServerIdentity { cluster, id, incarnation, advertise, nonce: 0, is_emitter, domain };
        Ok(Network { endpoint, send_buffer, discovery, identity, own_ip, local, random_seed })
    }

    /// A server passes over all listed clusters, so with a misspelt name it would be alone without a warning.
    pub(super) fn listed_clusters(&self, is_emitter: bool) -> anyhow::Result<Vec<ClusterName>> {
        let listed: Vec<_> =
            self.all_clusters.iter().map(|it| ClusterName::new(it)).collect::<Result<_, _>>()?;
        anyhow::ensure!(
            listed.is_empty() || is_emitter || listed.contains(&ClusterName::new(&self.cluster)?),
            "the cluster name {:?} is not among {:?}: correct it, or add it to ROOMCAST_ALL_CLUSTERS",
            self.cluster,
            self.all_clusters
        );
        Ok(listed)
    }

    /// Simulated servers stand for separate processes, so they have no neighbours.
    pub(super) fn neighbours(
        &self,
        identity: &ServerIdentity,
        listed: &[ClusterName],
        is_simulated: bool,
    ) -> Neighbours {
        let has_range = self.seeds.iter().chain([&self.listen]).any(|text| each_port(text).len() > 1);
        if !has_range || is_simulated {
            Neighbours::None
        } else if identity.is_emitter {
            Neighbours::Any
        } else {
            listed.iter().for_each(|name| _ = Neighbours::register(name.as_str()));
            Neighbours::register(identity.cluster.as_str())
        }
    }

    /// The id of this process, which has bound `port`. An id from a shared environment gets a suffix.
    fn unique_id(&self, port: u16, random_seed: u64, is_emitter: bool) -> Result<NodeId, StartError> {
        let with_suffix =
            |id: &str, suffix: String| format!("{id:.*}{suffix}", NodeId::MAX_LEN - suffix.len());
        let random = format!("-{:08x}", random_seed >> 32);
        // The workers of a pod share its name and a port range. The one on the first port keeps the name.
        let is_further_worker =
            || own_addresses(&self.listen).first().is_some_and(|first| ![0, port].contains(&first.port()));
        let id = match self.id.as_deref().map(plain) {
            Some(id) if is_emitter && self.id_source != IdSource::Code => with_suffix(id, random),
            Some(id) if self.id_source == IdSource::PodName && is_further_worker() => {
                // Pod names differ in their last characters, so a long one loses its first ones.
                let id = format!("{id}.{port}");
                id.chars().skip(id.len().saturating_sub(NodeId::MAX_LEN)).collect()
            }
            Some(id) => id.to_owned(),
            None => with_suffix("node", random),
        };
        Ok(NodeId::new(id)?)
    }

    fn socket(&mut self, started: SystemTime, is_emitter: bool) -> Result<Bound, StartError> {
        if let Some((socket, random_seed, incarnation)) = self.simulated.take() {
            return Ok(Bound { socket, send_buffer: None, random_seed, incarnation });
        }
        let mut listen = own_addresses(&self.listen);
        if is_emitter && self.has_env_listen {
            listen.truncate(1);
            listen.iter_mut().for_each(|addr| addr.set_port(0));
        }
        // An emitter dials both address families if the system has IPv6. It is never dialled.
        let bind_both = || endpoint::bind((Ipv6Addr::UNSPECIFIED, 0).into(), &self.config.quic).ok();
        let is_default = listen == [(Ipv4Addr::UNSPECIFIED, 0).into()];
        let both = if is_emitter && is_default { bind_both() } else { None };
        let bound = both.map_or_else(|| self.bind(&listen), Ok).map_err(|error| match error {
            StartError::Bind { source, .. } if listen.len() > 1 => {
                StartError::of_range(&self.listen, &source)
            }
            error => error,
        })?;
        let send_buffer = Some(SendBuffer::of(&bound)?);
        let socket = endpoint::async_socket(bound)?;
        let incarnation = Incarnation(unix_us(started));
        Ok(Bound { socket, send_buffer, random_seed: RandomState::new().hash_one(incarnation), incarnation })
    }

    /// Binds the first of these addresses whose port is free.
    fn bind(&self, listen: &[SocketAddr]) -> Result<UdpSocket, StartError> {
        let [listen, others @ ..] = listen else {
            return Err(StartError::Config(format!(
                "invalid listen address {:?}: expected ip:port, like 0.0.0.0:7946 or [::]:7946, or up to {MAX_PORTS} ports, \
                 like 0.0.0.0:7946-7953",
                self.listen
            )));
        };
        match endpoint::bind(*listen, &self.config.quic) {
            // Windows denies the use of some ports.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied)
                    && !others.is_empty() =>
            {
                self.bind(others)
            }
            bound => bound.map_err(|source| StartError::Bind { listen: *listen, source }),
        }
    }
}
