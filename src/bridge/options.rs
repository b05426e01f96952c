//! The settings of a host.

use std::sync::Arc;

use serde::Deserialize;

use super::workers::scripts::Script;
use super::{Queue, Result};
use crate::base::variables::Variables;
use crate::gossip::neighbours::Neighbours;
use crate::node::NodeBuilder;
use crate::node::config::{FRAME_SIZES, FRAME_SIZES_TEXT, small_size_warning};
use crate::quic::tls::{ClusterName, ClusterSecret};

/// The settings from the binding. A setting that is missing comes from its environment variable.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Options {
    cluster: Option<String>,
    #[serde(default)]
    all_clusters: Vec<String>,
    /// The clusters of the further servers that the application has created, which may start much later.
    #[serde(default)]
    created_clusters: Vec<String>,
    id: Option<String>,
    listen: Option<String>,
    advertise: Option<String>,
    failure_domain: Option<String>,
    rebalance: Option<String>,
    seeds: Option<Vec<String>>,
    /// Further seeds, which do not replace those of the environment.
    #[serde(default)]
    pub(super) more_seeds: Vec<String>,
    /// Whether the seeds come from a function: see `Seeds`.
    #[serde(default)]
    pub(super) has_seed_function: bool,
    secret: Option<String>,
    also_accept: Option<Vec<String>>,
    memory_bytes: Option<usize>,
    max_frame_bytes: Option<usize>,
    client_memory_bytes: Option<usize>,
    max_namespaces: Option<usize>,
    reconnect_on_loss: Option<bool>,
    /// Whether replay is on.
    #[serde(default)]
    pub(super) keep_missed: bool,
    /// The memory limit of the replay log, in bytes.
    missed_bytes: Option<usize>,
    /// The limit of the message queue to the binding, in bytes.
    queue_bytes: Option<usize>,
    /// Names of the application. Processes of this user on this machine that share one are its workers.
    #[serde(default)]
    pub(super) worker_keys: Vec<String>,
    /// Enables the warning about processes that run the same script apart.
    pub(super) script: Option<Script>,
    /// The environment, as the binding's language sees it.
    #[serde(default)]
    pub(super) variables: Variables,
    /// Whether roomcast logs from the level `DEBUG` up, and not only warnings and errors.
    #[serde(default)]
    pub verbose: bool,
}

impl Options {
    /// A queue with the configured limit. `wake` is called on any thread when it has messages, and must not block.
    pub fn queue(&self, wake: impl Fn() + Send + Sync + 'static) -> Result<Arc<Queue>> {
        let bytes = self.queue_bytes.map_or_else(|| self.variables.queue_bytes(), Ok)?;
        if let Some(warning) = small_size_warning("ROOMCAST_QUEUE_BYTES", bytes) {
            tracing::warn!("{warning}");
        }
        Ok(Queue::new(bytes, wake))
    }

    pub(super) fn into_builder(self) -> Result<NodeBuilder> {
        let replaced = [
            ("ROOMCAST_SEEDS", self.seeds.is_some() || self.has_seed_function),
            ("ROOMCAST_SECRET", self.secret.is_some()),
            ("ROOMCAST_SECRET_FILE", self.secret.is_some()),
            ("ROOMCAST_ALSO_ACCEPT", self.also_accept.is_some()),
            ("ROOMCAST_MEMORY_BYTES", self.memory_bytes.is_some()),
            ("ROOMCAST_MAX_FRAME_BYTES", self.max_frame_bytes.is_some()),
            ("ROOMCAST_CLIENT_MEMORY_BYTES", self.client_memory_bytes.is_some()),
            ("ROOMCAST_MISSED_MEMORY_BYTES", self.missed_bytes.is_some()),
        ];
        let replaced = replaced.into_iter().filter_map(|(name, is_replaced)| is_replaced.then_some(name));
        let mut builder = NodeBuilder::from_variables(&self.variables, &replaced.collect::<Vec<_>>())?;
        builder = builder.seeds(self.seeds.unwrap_or_default());
        // An invalid name fails the start of its own server.
        for name in self.created_clusters.iter().filter_map(|name| ClusterName::new(name).ok()) {
            Neighbours::register(name.as_str());
        }
        builder = builder.all_clusters(self.all_clusters);
        if let Some(cluster) = self.cluster {
            builder = builder.cluster(cluster);
        }
        if let Some(id) = self.id {
            builder = builder.id(id);
        }
        if let Some(listen) = self.listen {
            builder = builder.listen(listen);
        }
        if let Some(advertise) = self.advertise {
            builder = builder.advertise(advertise);
        }
        if let Some(name) = self.failure_domain {
            builder = builder.failure_domain(name);
        }
        if let Some(pool) = self.rebalance {
            builder = builder.rebalance(pool);
        }
        if let Some(secret) = self.secret {
            builder = builder.secret(ClusterSecret::parse(&secret)?);
        }
        for text in self.also_accept.unwrap_or_default() {
            let secrets = ClusterSecret::parse_all(&text, "the option alsoAccept")?;
            builder = secrets.into_iter().fold(builder, NodeBuilder::also_accept);
        }
        builder.has_memory_limit |= self.memory_bytes.is_some();
        builder.has_client_memory_limit |= self.client_memory_bytes.is_some();
        let config = &mut builder.config;
        config.memory_bytes = self.memory_bytes.unwrap_or(config.memory_bytes);
        config.client_memory_bytes = self.client_memory_bytes.unwrap_or(config.client_memory_bytes);
        if let Some(bytes) = self.max_frame_bytes {
            if !FRAME_SIZES.contains(&bytes) {
                return Err(format!(
                    "invalid option maxFrameBytes: expected {FRAME_SIZES_TEXT}, not {bytes}"
                )
                .into());
            }
            config.link.max_frame_bytes = bytes;
        }
        config.reconnect_on_loss = self.reconnect_on_loss.unwrap_or(config.reconnect_on_loss);
        config.max_namespaces = self.max_namespaces.unwrap_or(config.max_namespaces);
        config.missed.memory_bytes = self.missed_bytes.unwrap_or(config.missed.memory_bytes);
        Ok(builder)
    }
}
