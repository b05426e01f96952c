//! Lets the workers of one application on one machine find each other, and share a generated secret if they have no settings.
//!
//! Each worker lists itself in a private folder, under the keys by which the binding names the application. Workers with a common key are
//! *siblings*. They start one at a time, so each sees all earlier ones.
//!
//! Siblings may share their settings. If the id is taken, a worker appends its process id, and a further thread also a number. If a single
//! `listen` port is taken, a worker takes the next free one and warns, because after a reload no worker may be on the port that the seeds name.

// folder     the locked files that list the workers
// ports      TCP ports that siblings serve together
// lending    passes a listening socket to a sibling
// passing    passes a client's WebSocket to the owner of its session
// status     the status endpoint on a shared port
// metrics    merges the metrics of siblings
// recycling  siblings end one at a time
// strangers  warns of workers that belong together, but are apart
// scripts    warns of processes that run one script, but are apart
// services   warns of workers that are together, but may belong apart

#[cfg(target_os = "linux")]
mod descriptors;
mod folder;
mod lending;
mod metrics;
#[cfg(target_os = "linux")]
pub(super) mod passing;
pub(super) mod ports;
pub(super) mod recycling;
pub(super) mod scripts;
pub(super) mod services;
mod status;
mod strangers;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use self::folder::{Folder, Locked};
use self::strangers::{Notice, Strangers};
use super::Result;
use crate::base::parse::{MAX_PORTS, own_addresses};
use crate::gossip::readiness::Readiness;
use crate::node::builder::IdSource;
use crate::node::{Node, NodeBuilder};
use crate::quic::tls::ClusterSecret;

/// How often a worker looks for siblings.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a start waits for a listed sibling, which may be stalled, and how often it checks.
const MEET_TIMEOUT: Duration = Duration::from_secs(10);
const MEET_POLL: Duration = Duration::from_millis(10);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    id: String,
    /// The advertised address. `None` for an emitter.
    address: Option<SocketAddr>,
    /// The listen address of a server, as it was configured.
    listen: Option<String>,
    /// Only a generated one.
    secret: Option<String>,
    /// A digest of the seeds with each secret or authority that the worker accepts. Only siblings with a common one dial each other.
    trust: Vec<Vec<u8>>,
}

/// A worker's turn to start. No other worker of this user starts until it is dropped.
pub(super) struct StartTurn {
    worker: Worker,
    siblings: Vec<Record>,
    /// The worker's only port, if it may take another one because a sibling may have it.
    widened: Option<SocketAddr>,
    strangers: Strangers,
    _lock: Locked,
}

pub(super) struct Worker {
    folder: Folder,
    keys: Vec<String>,
    own: Record,
    /// Whether its siblings are its seeds.
    has_sibling_seeds: bool,
    /// Whether it started after a server that it can link to.
    has_older_sibling: bool,
}

/// Whether the user has said how this process joins a cluster.
pub(super) fn has_settings(builder: &NodeBuilder) -> bool {
    let has_address = builder.has_env_listen || builder.listen != NodeBuilder::new().listen;
    has_address || builder.secret.is_some() || builder.pem.is_some() || builder.has_seeds()
}

impl StartTurn {
    pub(super) async fn take(keys: &[String], temp_dir: &Path, builder: &NodeBuilder) -> io::Result<Self> {
        let scoped = |kind: &str| -> Vec<_> {
            let scope = scope(&builder.cluster, kind);
            keys.iter().map(|key| format!("{scope} {key}")).collect()
        };
        let has_settings = has_settings(builder);
        let keys = scoped(&has_settings.to_string());
        let has_siblings = |folder: &Folder| folder.list::<Record>(&keys).is_ok_and(|it| !it.is_empty());
        let mut folder = Folder::find(temp_dir)?;
        if !has_siblings(&folder) {
            // The temporary folder may have been unusable when the siblings started.
            folder = Folder::fallback().filter(has_siblings).unwrap_or(folder);
        }
        let lock = folder.take_turn().await?;
        let mut siblings = folder.list(&keys)?;
        if siblings.is_empty() && !has_settings {
            // A second secret would split the workers for good.
            folder.await_repairs().await?;
            siblings = folder.list(&keys)?;
        }
        let strangers = Strangers {
            own: Notice {
                folder: folder.canonical_name(),
                has_settings,
                has_seeds: builder.has_seeds(),
                ..Notice::default()
            },
            folder: folder.clone(),
            keys: scoped(strangers::NOTICE),
            opposite_keys: scoped(&(!has_settings).to_string()),
        };
        let worker = Worker {
            folder,
            keys,
            own: Record::default(),
            has_sibling_seeds: false,
            has_older_sibling: false,
        };
        Ok(Self { worker, siblings, widened: None, strangers, _lock: lock })
    }

    /// Supplies the settings that a worker lacks, and keeps it from using the id or the port of a sibling.
    pub(super) fn configure(&mut self, mut builder: NodeBuilder, is_emitter: bool) -> Result<NodeBuilder> {
        let is_on_its_own = !has_settings(&builder);
        if is_on_its_own {
            // If the siblings differ in their secrets, the first key decides, so that a reload ends with one cluster.
            let closest: Vec<Record> = self.worker.folder.list(&self.worker.keys[..1]).unwrap_or_default();
            let shared = closest.iter().chain(&self.siblings).find_map(|sibling| sibling.secret.as_deref());
            let secret = shared.map_or_else(ClusterSecret::generate, ClusterSecret::parse)?;
            self.worker.own.secret = Some(secret.to_text());
            builder.advertise = None;
            builder = builder.pod(false);
            builder = builder.listen("127.0.0.1:0").secret(secret);
        }
        if !is_emitter {
            self.worker.own.listen = Some(builder.listen.clone());
            self.widen_port(&mut builder);
        }
        self.worker.own.trust = trust(&builder);
        self.worker.has_older_sibling = !addresses(&self.siblings, &self.worker.own.trust).is_empty();
        if self.worker.has_older_sibling {
            // The first worker has warned.
            builder.known_host = None;
        } else if !is_emitter {
            // Before the siblings become its seeds.
            builder.check_host();
        }
        // With seeds, the start waits for the links, so that the first clients miss nothing.
        if is_on_its_own || self.worker.has_older_sibling && !builder.has_seeds() {
            self.worker.has_sibling_seeds = true;
            let folder = self.worker.folder.clone();
            let keys = self.worker.keys.clone();
            let trust = self.worker.own.trust.clone();
            builder = builder.seed_function(move || {
                let found = folder.list(&keys).map(|siblings| addresses(&siblings, &trust));
                std::future::ready(found.map(|found| found.iter().map(SocketAddr::to_string).collect()))
            });
        }
        Ok(self.avoid_taken_id(builder, is_emitter))
    }

    /// Lists the worker until it stops.
    pub(super) fn register(self, node: &Node) -> io::Result<Arc<Worker>> {
        if let Some(listen) = self.widened.filter(|listen| listen.port() != node.local_addr().port()) {
            tracing::warn!(%listen, "another worker has this port, so this one takes the next free one: give ROOMCAST_LISTEN and \
                ROOMCAST_SEEDS a range with two ports for each worker, like 7946-7953, or other machines may not find the workers after a reload");
        }
        let mut worker = self.worker;
        worker.own.id = node.id().to_string();
        worker.own.address = (!node.engine().router.config.is_emitter).then(|| node.advertise_addr());
        node.run_until_stopped(worker.folder.register(&worker.keys, &worker.own)?.keep());
        self.strangers.look(node, worker.own.address.is_some());
        let worker = Arc::new(worker);
        if worker.own.secret.is_some() {
            node.run_until_stopped(Arc::clone(&worker).warn_of_second_secret());
        } else if !worker.has_sibling_seeds {
            node.run_until_stopped(Arc::clone(&worker).keep_dialling(node.downgrade()));
        }
        Ok(worker)
    }

    fn widen_port(&mut self, builder: &mut NodeBuilder) {
        let [listen] = own_addresses(&builder.listen)[..] else { return };
        if listen.port() != 0 && self.siblings.iter().any(|it| it.listen == self.worker.own.listen) {
            builder.listen = format!("{listen}-{}", listen.port().saturating_add(MAX_PORTS as u16 - 1));
            self.widened = Some(listen);
        }
    }

    fn avoid_taken_id(&self, builder: NodeBuilder, is_emitter: bool) -> NodeBuilder {
        let gets_suffix = if is_emitter {
            builder.id_source != IdSource::Code
        } else {
            builder.id_source == IdSource::PodName && own_addresses(&builder.listen).len() > 1
        };
        let is_taken = |id: &&String| !gets_suffix && self.siblings.iter().any(|it| it.id == **id);
        let Some(id) = builder.id.as_ref().filter(is_taken) else { return builder };
        // An id has at most 63 characters, and pod names differ in their last ones.
        let end = |chars: usize| id.chars().skip(id.len().saturating_sub(chars)).collect::<String>();
        let process = std::process::id();
        let mut unique = format!("{}.{process}", end(52));
        // The threads of a process need a further number.
        let mut number = 1;
        while is_taken(&&unique) {
            number += 1;
            unique = format!("{}.{process}.{number}", end(46));
        }
        builder.id(unique)
    }
}

impl Worker {
    /// Waits until the node has found a server, if one is known to run. A worker gets clients as soon as it listens, ready or not.
    pub(super) async fn meet_siblings(&self, node: &Node) {
        if self.has_older_sibling {
            let is_looking = || matches!(node.readiness(), Readiness::Looking | Readiness::Unlisted);
            let is_alone =
                || self.servers().is_ok_and(|servers| servers.iter().all(|it| Some(*it) == self.own.address));
            let meeting = async {
                while is_looking() && !is_alone() {
                    sleep(MEET_POLL).await;
                }
            };
            let _ = timeout(MEET_TIMEOUT, meeting).await;
        }
    }

    /// Whether the cluster is confined to this machine, and none of its servers runs.
    pub(super) fn has_no_servers(&self, node: &Node) -> bool {
        if self.own.secret.is_none() {
            return false;
        }
        let Ok(servers) = self.servers() else { return false };
        let is_empty = servers.is_empty();
        dial(node, servers);
        is_empty
    }

    /// The keys under which siblings list something other than themselves.
    fn keys_for(&self, subject: &str) -> Vec<String> {
        self.keys.iter().map(|key| format!("{subject} {key}")).collect()
    }

    /// The listed servers that this worker can link to, including itself.
    fn servers(&self) -> io::Result<Vec<SocketAddr>> {
        Ok(addresses(&self.folder.list(&self.keys)?, &self.own.trust))
    }

    /// The configured seeds may not lead to the siblings. A worker that never has any keeps only its configured seeds.
    async fn keep_dialling(self: Arc<Self>, node: impl Fn() -> Option<Node>) {
        let mut has_had_siblings = false;
        loop {
            let servers = self.servers().unwrap_or_default();
            has_had_siblings |= servers.iter().any(|address| Some(*address) != self.own.address);
            if let Some(node) = node().filter(|_| has_had_siblings) {
                dial(&node, servers);
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn warn_of_second_secret(self: Arc<Self>) {
        let is_other = |sibling: &Record| sibling.secret != self.own.secret;
        while !self.folder.list(&self.keys).is_ok_and(|siblings| siblings.iter().any(is_other)) {
            sleep(10 * LOOK_INTERVAL).await;
        }
        tracing::error!(node = %self.own.id, "the workers form separate clusters, because one started while it could not see the others: \
            restart all workers at once, or set ROOMCAST_SECRET");
    }
}

/// The start of a key.
fn scope(cluster: &str, kind: &str) -> String {
    // Containers can share a temporary folder without sharing their loopback interface.
    let network = std::fs::read_link("/proc/self/ns/net").unwrap_or_default();
    format!("{} {} {kind}", network.display(), cluster.to_lowercase())
}

fn dial(node: &Node, servers: Vec<SocketAddr>) {
    // An empty list would count as a failed lookup.
    if !servers.is_empty() {
        node.look_at("the other workers", servers);
    }
}

fn addresses(siblings: &[Record], trust: &[Vec<u8>]) -> Vec<SocketAddr> {
    let can_link = |sibling: &&Record| sibling.trust.iter().any(|it| trust.contains(it));
    siblings.iter().filter(can_link).filter_map(|sibling| sibling.address).collect()
}

fn trust(builder: &NodeBuilder) -> Vec<Vec<u8>> {
    let texts = match (&builder.pem, &builder.secret) {
        (Some(files), _) => vec![files.ca.display().to_string()],
        (None, Some(secret)) => builder.accepted.iter().chain([secret]).map(ClusterSecret::to_text).collect(),
        (None, None) => Vec::new(),
    };
    // Workers with different seeds may be meant for different clusters.
    let with_seeds = texts.iter().map(|text| format!("{text} {:?}", builder.seeds));
    with_seeds.map(|text| digest(&SHA256, text.as_bytes()).as_ref().to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn records_match_the_released_bytes() {
        let mut recording = Recording::of("worker record");
        let secret = |byte: &str| ClusterSecret::parse(&byte.repeat(32)).unwrap();
        let builder = || NodeBuilder::new().secret(secret("5e"));
        let server = Record {
            id: "a".into(),
            address: Some(([127, 0, 0, 1], 7946).into()),
            listen: Some("127.0.0.1:0".into()),
            secret: Some(secret("5e").to_text()),
            trust: trust(&builder()),
        };
        let with_settings = builder().seeds(["chat:7946-7947", "10.0.0.7:7946"]).also_accept(secret("6f"));
        let emitter = Record { id: "b".into(), trust: trust(&with_settings), ..Record::default() };
        for (name, record) in [("server", server), ("emitter with settings", emitter)] {
            let recorded = recording.check_bytes(name, serde_json::to_vec(&record).unwrap());
            let read: Record = serde_json::from_slice(&recorded).unwrap();
            assert_eq!(serde_json::to_vec(&read).unwrap(), recorded);
        }
    }
}
