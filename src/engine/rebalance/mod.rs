//! Rebalancing: a server with clearly more clients than the mean of its pool closes its oldest ones, which then reconnect through the load
//! balancer. [`rule`] decides how many, and [`sessions`] which. The node runs both, because it also knows the members and the readiness.
//!
//! A server's load is its number of Engine.IO sessions, including exempt ones. A server without a pool neither closes clients nor counts.

pub(crate) mod rule;
pub(crate) mod sessions;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::ids::NodeId;
use crate::quic::wire::load::{Condition, LoadReport};

/// The rebalancing state of a server that is in a pool.
pub(crate) struct Rebalancing {
    pub(crate) pool: PoolName,
    has_layer: AtomicBool,
    has_binding: AtomicBool,
    /// `None` while this server does not count as a member of the pool.
    report: Mutex<Option<LoadReport>>,
    status: Mutex<Option<Status>>,
}

/// The name of the servers behind one load balancer, in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolName(String);

/// What an overloaded server does about its load, for the cluster report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    /// A clause that is the same on all servers in the same situation.
    pub(crate) text: String,
    /// The clients that the current run has closed. `None` between runs.
    pub(crate) closed: Option<u64>,
}

impl Rebalancing {
    pub(crate) fn new(pool: PoolName) -> Self {
        let report = LoadReport { pool: pool.hash(), sessions: 0, condition: Condition::NotReady };
        Self {
            pool,
            has_layer: AtomicBool::new(false),
            has_binding: AtomicBool::new(false),
            report: Mutex::new(Some(report)),
            status: Mutex::default(),
        }
    }

    /// The `any_server` layer registers the sessions from now on.
    #[cfg(feature = "status")]
    pub(crate) fn attach_layer(&self) {
        self.has_layer.store(true, Ordering::Relaxed);
    }

    /// A binding registers and closes the sessions from now on.
    #[cfg(feature = "bridge")]
    pub(crate) fn attach_binding(&self) {
        self.has_binding.store(true, Ordering::Relaxed);
    }

    /// Whether this server can count and close its clients. The layer closes a WebSocket through a tracked listener.
    pub(crate) fn sees_clients(&self, has_listener: bool) -> bool {
        self.has_binding.load(Ordering::Relaxed) || (has_listener && self.has_layer.load(Ordering::Relaxed))
    }

    /// Sets the report of the next heartbeats.
    pub(crate) fn announce(&self, report: Option<LoadReport>) {
        *self.report.lock() = report;
    }

    pub(crate) fn report(&self) -> Option<LoadReport> {
        *self.report.lock()
    }

    pub(crate) fn set_status(&self, status: Option<Status>) {
        *self.status.lock() = status;
    }

    #[cfg(feature = "status")]
    pub(crate) fn status(&self) -> Option<Status> {
        self.status.lock().clone()
    }
}

impl PoolName {
    /// `None` for the words with which users turn a setting off, which would otherwise turn this one on.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, String> {
        let name = text.to_ascii_lowercase();
        if ["", "false", "0", "off", "no", "none"].contains(&name.as_str()) {
            return Ok(None);
        }
        match NodeId::new(&name) {
            Ok(_) => Ok(Some(Self(name))),
            Err(_) => Err(format!(
                "invalid pool name {text:?} for rebalancing (ROOMCAST_REBALANCE): expected 1 to 63 letters, digits, '-', '_' or '.', or false"
            )),
        }
    }

    /// Whether it is a word with which users turn a setting on. Unrelated pools would then share it.
    pub(crate) fn looks_like_switch(&self) -> bool {
        ["true", "1", "on", "yes", "y", "enable", "enabled"].contains(&self.0.as_str())
    }

    pub(crate) fn hash(&self) -> u64 {
        xxh3_64(self.0.as_bytes())
    }
}

impl fmt::Display for PoolName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn a_word_that_turns_a_setting_on_is_a_name_that_looks_like_a_switch() {
        let is_switch = |name| PoolName::parse(name).unwrap().unwrap().looks_like_switch();
        assert_eq!(
            ["True", "1", "on", "YES", "web", "10"].map(is_switch),
            [true, true, true, true, false, false]
        );
    }

    #[test]
    fn a_pool_name_ignores_case_and_false_is_no_name() {
        assert_eq!(PoolName::parse("Web-1"), PoolName::parse("web-1"));
        assert_eq!(["False", "0", "off", ""].map(PoolName::parse), [const { Ok(None) }; 4]);
        assert!(PoolName::parse("a b").unwrap_err().contains("ROOMCAST_REBALANCE"));
        Recording::of("pool")
            .check_bytes("web", PoolName::parse("WEB").unwrap().unwrap().hash().to_le_bytes());
    }
}
