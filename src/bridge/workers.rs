//! Lets the workers of one application on one machine find each other, and share a generated secret if they have no settings.
//!
//! Each worker keeps a locked file in a folder that only its user can enter. The file holds the keys by which the binding names the
//! application, and workers with a common key are *siblings*. They start one at a time, so each sees all earlier ones.

use std::fs::{self, File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Result;
use crate::base::parse::own_addresses;
use crate::node::{Node, NodeBuilder};
use crate::quic::tls::ClusterSecret;

/// How long a worker waits for the starts of the others, and how often it looks.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
const TURN_POLL: Duration = Duration::from_millis(5);
/// How often a worker checks that no cleaner has removed its file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most ports in a range.
const PORTS: u16 = 64;
const EXTENSION: &str = "worker";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    keys: Vec<String>,
    id: String,
    /// `None` for an emitter.
    address: Option<SocketAddr>,
    /// Only a generated one.
    secret: Option<String>,
}

/// A worker's turn to start. No other worker of this user starts until it is dropped.
pub(super) struct Turn {
    folder: PathBuf,
    own: Record,
    siblings: Vec<Record>,
    _lock: Locked,
}

/// A worker that has started.
pub(super) struct Worker {
    folder: PathBuf,
    own: Record,
}

/// A forked child shares the lock, so closing the file would not release it.
struct Locked(File);

/// The file of a running worker.
struct Registration {
    path: PathBuf,
    _lock: Locked,
}

/// Whether the user has said how this process joins a cluster.
pub(super) fn has_settings(builder: &NodeBuilder) -> bool {
    let has_address = builder.has_env_listen || builder.listen != NodeBuilder::new().listen;
    has_address || builder.secret.is_some() || builder.pem.is_some() || builder.has_seeds()
}

impl Turn {
    pub(super) async fn take(keys: &[String], builder: &NodeBuilder) -> io::Result<Self> {
        let folder = own_folder();
        make_private(&folder)?;
        let lock = File::create(folder.join("turn"))?;
        let locking = async {
            while is_locked(lock.try_lock())? {
                sleep(TURN_POLL).await;
            }
            io::Result::Ok(())
        };
        // A stalled process must not keep all others from starting.
        tokio::time::timeout(TURN_TIMEOUT, locking).await.unwrap_or(Ok(()))?;
        // Containers can share a temporary folder without sharing their loopback interface.
        let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
        let scope =
            format!("{} {} {}", network.display(), builder.cluster.to_lowercase(), has_settings(builder));
        let keys: Vec<_> = keys.iter().map(|key| format!("{scope} {key}")).collect();
        Ok(Self {
            siblings: siblings(&folder, &keys)?,
            folder,
            own: Record { keys, ..Record::default() },
            _lock: Locked(lock),
        })
    }

    /// Supplies the settings that a worker lacks, and keeps it from using the id or the port of a sibling.
    pub(super) fn configure(&mut self, mut builder: NodeBuilder, is_emitter: bool) -> Result<NodeBuilder> {
        if let Some(id) = builder.id.clone().filter(|id| self.siblings.iter().any(|it| it.id == *id)) {
            // An id has at most 63 characters, and pod names differ in their last ones.
            let end: String = id.chars().skip(id.len().saturating_sub(52)).collect();
            builder = builder.id(format!("{end}.{}", std::process::id()));
        }
        if has_settings(&builder) {
            if !is_emitter {
                self.widen_port(&mut builder);
            }
            return Ok(builder);
        }
        let shared = self.siblings.iter().find_map(|sibling| sibling.secret.as_deref());
        let secret = shared.map_or_else(ClusterSecret::generate, ClusterSecret::parse)?;
        self.own.secret = Some(secret.to_text());
        builder.advertise = None;
        builder.is_pod = false;
        let folder = self.folder.clone();
        let keys = self.own.keys.clone();
        let seeds = move || {
            let addresses = |siblings: Vec<Record>| {
                siblings.iter().filter_map(|it| Some(it.address?.to_string())).collect()
            };
            std::future::ready(siblings(&folder, &keys).map(addresses))
        };
        Ok(builder.listen("127.0.0.1:0").secret(secret).seed_function(seeds))
    }

    /// Lists the worker until it stops.
    pub(super) fn register(mut self, node: &Node) -> io::Result<Arc<Worker>> {
        self.own.id = node.id().to_string();
        self.own.address = (!node.engine().router.config.is_emitter).then(|| node.advertise_addr());
        let worker = Arc::new(Worker { folder: self.folder, own: self.own });
        let mut registration = Registration::new(&worker.folder, &worker.own)?;
        let running = node.downgrade();
        let listed = Arc::clone(&worker);
        node.run_until_stopped(async move {
            loop {
                if let Some(node) = running().filter(|_| listed.own.secret.is_none()) {
                    listed.dial_siblings(&node);
                }
                sleep(CHECK_INTERVAL).await;
                if !registration.path.exists()
                    && let Ok(new) = Registration::new(&listed.folder, &listed.own)
                {
                    registration = new;
                }
            }
        });
        Ok(worker)
    }

    fn widen_port(&self, builder: &mut NodeBuilder) {
        let [listen] = own_addresses(&builder.listen)[..] else { return };
        if self.siblings.iter().any(|it| it.address.is_some_and(|addr| addr.port() == listen.port())) {
            builder.listen = format!("{listen}-{}", listen.port().saturating_add(PORTS - 1));
            tracing::warn!(%listen, "another worker has this port, so this one takes the next free one: give ROOMCAST_LISTEN and \
                ROOMCAST_SEEDS a range with two ports for each worker, like 7946-7953, or other machines may not find the workers after a reload");
        }
    }
}

impl Worker {
    /// Whether the cluster is confined to this machine, and none of its servers runs.
    pub(super) fn has_no_servers(&self, node: &Node) -> bool {
        self.own.secret.is_some() && self.dial_siblings(node) == Some(0)
    }

    /// Returns the number of listed servers.
    fn dial_siblings(&self, node: &Node) -> Option<usize> {
        let addresses: Vec<_> =
            siblings(&self.folder, &self.own.keys).ok()?.iter().filter_map(|it| it.address).collect();
        let servers = addresses.len();
        node.look_at("the other workers", addresses);
        Some(servers)
    }
}

impl Registration {
    fn new(folder: &Path, record: &Record) -> io::Result<Self> {
        static LAST: AtomicU64 = AtomicU64::new(0);
        make_private(folder)?;
        let number = LAST.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("{}-{}-{number}.{EXTENSION}", record.id, std::process::id()));
        // Under its final name, the file is complete and locked from the start.
        let draft = path.with_extension("new");
        fs::write(&draft, serde_json::to_vec(record)?)?;
        let file = File::open(&draft)?;
        file.lock_shared()?;
        fs::rename(draft, &path)?;
        Ok(Self { path, _lock: Locked(file) })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The live workers with one of these keys. Removes the files of dead ones.
fn siblings(folder: &Path, keys: &[String]) -> io::Result<Vec<Record>> {
    make_private(folder)?;
    let read = |path: PathBuf| {
        let file = File::open(&path).ok()?;
        if !is_locked(file.try_lock()).ok()? {
            let _ = fs::remove_file(path);
            return None;
        }
        serde_json::from_reader::<_, Record>(io::BufReader::new(file)).ok()
    };
    let paths = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    let records = paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)).filter_map(read);
    Ok(records.filter(|record| record.keys.iter().any(|key| keys.contains(key))).collect())
}

fn is_locked(attempt: std::result::Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(unix)]
fn own_folder() -> PathBuf {
    std::env::temp_dir().join(format!("roomcast-{}", rustix::process::geteuid().as_raw()))
}

/// Creates the folder, and checks that no other user has prepared it.
#[cfg(unix)]
fn make_private(folder: &Path) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt};

    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let found = fs::symlink_metadata(folder)?;
    if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!("{} is not a private folder of this user", folder.display())))
}

/// On Windows, the temporary folder is in the user's profile.
#[cfg(not(unix))]
fn own_folder() -> PathBuf {
    std::env::temp_dir().join("roomcast")
}

#[cfg(not(unix))]
fn make_private(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)
}
