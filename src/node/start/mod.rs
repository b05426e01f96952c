//! Server startup: validates the settings, then builds the components from the lowest layer up.

mod bootstrap;
mod credentials;
mod gossip;
mod network;

use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::bootstrap::{refuse_handshakes_until_ready, watch_bootstrap};
use self::credentials::keep_certificates;
use self::gossip::{gossip_over_links, keep_gossiping};
use self::network::Network;
use super::actors::Actors;
use super::advertise::wait_to_be_found;
use super::builder::NodeBuilder;
use super::files::warn_at_limit;
use super::hosts::expect_others;
use super::{Inner, Node};
use crate::base::ids::NodeId;
use crate::base::tasks;
use crate::engine::Engine;
use crate::engine::flush::Start;
use crate::engine::forwarding::Forwarder;
use crate::engine::forwarding::session_id::SessionIds;
use crate::engine::rebalance::{PoolName, Rebalancing};
use crate::engine::router::{Router, RouterConfig};
use crate::gossip::actor::connect::accept_all;
use crate::gossip::actor::{Deps, MemberList, Stage, own_member};
use crate::gossip::chitchat::Gossip;
use crate::gossip::hosting::Hosting;
use crate::gossip::readiness::Readiness;
use crate::node::error::StartError;
use crate::peers::handshake::ServerIdentity;
use crate::peers::link::CpuLoad;
use crate::quic::wire::{FrameLimits, ListedMember};

/// The default memory budget of an emitter, in which a job's burst waits for the servers.
const EMITTER_MEMORY_BYTES: usize = 512 << 20;
/// The capacity of the member list queue. Each new link delivers one list, and a new server needs all of them.
const LISTS_QUEUE: usize = 1024;

/// Member lists received from other servers, each with its sender's id.
type MemberLists = mpsc::Receiver<(NodeId, Vec<ListedMember>)>;

impl NodeBuilder {
    /// Starts a server or an emitter. An emitter has no gossip and accepts no connections. It learns the members from the servers.
    pub(crate) async fn start_as(mut self, is_emitter: bool) -> Result<Node, StartError> {
        self.config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        self.config.limit();
        if is_emitter && !self.has_memory_limit && self.config.memory_bytes == super::config::MEMORY_BYTES {
            self.config.memory_bytes = EMITTER_MEMORY_BYTES;
        }
        let has_seeds = self.has_seeds();
        if let Some(setting) = self.config.link_blocking_setting().filter(|_| has_seeds) {
            return Err(StartError::Config(format!(
                "`{setting}` is 0, which prevents all links to other servers"
            )));
        }
        self.check_emit_token()?;
        let is_simulated = self.simulated.is_some();
        let doubtful_host = self.doubtful_host().filter(|_| !is_emitter);
        let session_keys = self.session_keys().map_err(unusable)?;
        #[cfg(feature = "events")]
        let (ticket_keys, cluster) =
            (self.ticket_keys()?, crate::quic::tls::ClusterName::new(&self.cluster).map_err(unusable)?);
        let has_secret = self.secret.is_some() || self.pem.is_some();
        let all_clusters = self.listed_clusters(is_emitter).map_err(unusable)?;
        let pool = self.pool.as_deref().filter(|_| !is_emitter).map_or(Ok(None), PoolName::parse);
        let pool = pool.map_err(StartError::Config)?;
        let begun = Instant::now();
        let Network { endpoint, send_buffer, discovery, identity, own_ip, local, random_seed } =
            self.network(is_emitter).await?;
        let neighbours = self.neighbours(&identity, &all_clusters, is_simulated);
        let (engine, gossip, member_lists) = self.engine(&identity);
        let setup_time = begun.elapsed();
        if let Some(pool) = pool {
            engine.rebalancing.get_or_init(|| Arc::new(Rebalancing::new(pool)));
        }
        let _ = engine.links.load.set(CpuLoad::new(Arc::clone(&self.platform)));
        let config = self.config;
        let is_default =
            !self.has_client_memory_limit && config.client_memory_bytes == super::config::CLIENT_MEMORY_BYTES;
        engine.backlogs.set_limit(config.client_memory_bytes, is_default);
        self.platform.memory_limit().inspect(|bytes| engine.backlogs.fit_into(*bytes));
        if config.memory_bytes < 1 << 20 {
            tracing::warn!(node = %identity.id, bytes = config.memory_bytes, "the memory limit for messages to other servers is very low: see ROOMCAST_MEMORY_BYTES");
        }
        let link = config.link.clone();
        let stage = watch::Sender::new(Stage::Running);
        let (published, members) =
            watch::channel(Arc::new(vec![own_member(&engine, &identity, Stage::Running)]));
        let is_first = !is_emitter
            && !has_seeds
            && discovery.only_own(|addr| [identity.advertise, local].contains(addr));
        let (progress_tx, readiness) =
            watch::channel(if is_first { Readiness::Ready } else { Readiness::Looking });
        if discovery.hosting == Hosting::Container {
            refuse_handshakes_until_ready(&engine, readiness.clone());
        }
        engine.router.set_searching(has_seeds && !is_emitter);
        let progress = readiness.clone();
        engine.flushes.watch_start(move || match *progress.borrow() {
            Readiness::Ready => Start::Ready,
            Readiness::Bootstrap => Start::Joining,
            Readiness::Looking | Readiness::Unlisted | Readiness::Unanswered(_) | Readiness::Refused(_) => {
                Start::Apart
            }
        });
        let deps = Deps {
            engine: Arc::clone(&engine),
            gossip: gossip.clone(),
            endpoint: Arc::clone(&endpoint),
            send_buffer,
            identity: identity.clone(),
            own_ip,
            discovery: Arc::clone(&discovery),
            neighbours,
            runtime: tokio::runtime::Handle::current(),
            config: config.membership.timeouts(),
            gossip_interval: config.gossip.interval,
            link: link.clone(),
            stage: stage.subscribe(),
            published,
            readiness: progress_tx,
            random_seed,
            setup_time,
            platform: Arc::clone(&self.platform),
        };
        let actors = Actors::start(deps, is_simulated).await?;
        #[cfg(feature = "events")]
        engine.replay.configure(config.missed.clone(), ticket_keys, cluster.as_str());
        let (first, own) = (identity.clone(), members.clone());
        let now = move || {
            // The first member is this server.
            let own = &own.borrow()[0];
            ServerIdentity { advertise: own.addr, incarnation: own.incarnation, ..first.clone() }
        };
        let (router, ids) = (Arc::clone(&engine.router), SessionIds::new(session_keys));
        let forwarder =
            Forwarder::new(router, Arc::clone(&engine.keys), Arc::clone(&endpoint), Box::new(now), ids);
        let ServerIdentity { id, cluster, incarnation, advertise, .. } = identity.clone();
        let mut running = vec![
            tasks::spawn(keep_certificates(Arc::clone(&endpoint), id.clone())),
            forward_member_lists(member_lists, &actors),
        ];
        if let Some(gossip) = &gossip {
            let clock = Arc::clone(&engine.router.clock);
            let (gossip, engine, members) = (Arc::clone(gossip), Arc::clone(&engine), members.clone());
            running.push(tasks::spawn(keep_gossiping(
                gossip,
                engine,
                config.gossip.clone(),
                identity,
                members,
            )));
            let (forwarder, membership) = (Arc::clone(&forwarder), actors.membership.clone());
            running.push(tasks::spawn(accept_all(
                forwarder,
                endpoint.quinn(),
                membership,
                link,
                neighbours,
                watch_bootstrap(readiness.clone(), Arc::clone(&discovery), clock),
            )));
        }
        running.push(tasks::spawn(Arc::clone(&engine.presence).run_subscriber()));
        #[cfg(feature = "events")]
        running.push(tasks::spawn(Arc::clone(&engine.replay).drive()));
        if !is_simulated {
            running.push(tasks::spawn(warn_at_limit(id.clone())));
        }
        tracing::info!(node = %id, %cluster, %local, %advertise, %incarnation, "started");
        if !is_emitter && !has_seeds {
            // Not in the task list, because it finishes before the server stops.
            tasks::spawn(wait_to_be_found(id.clone(), has_secret, Arc::clone(&discovery), members.clone()));
        }
        if let Some(host) = doubtful_host {
            tasks::spawn(expect_others(host, members.clone()));
        }
        let inner = Inner {
            engine,
            config,
            cluster,
            endpoint,
            forwarder,
            gossip,
            actors,
            members,
            readiness,
            discovery,
            emit_token: self.emit_token,
            #[cfg(feature = "status")]
            large_commands: Arc::new(tokio::sync::Semaphore::new(1)),
            #[cfg(feature = "status")]
            request_limits: Arc::default(),
            application: Default::default(),
            #[cfg(feature = "status")]
            surveys: Default::default(),
            #[cfg(feature = "status")]
            platform: self.platform,
            has_drained: Default::default(),
            local,
            stage,
            running_tasks: watch::Sender::default(),
            has_panicked_task: Arc::default(),
            tasks: running,
        };
        let node = Node { inner: Arc::new(inner) };
        #[cfg(feature = "status")]
        node.serve_surveys();
        node.limit_search();
        node.start_rebalancing();
        node.start_reconnecting_stale_clients();
        Ok(node)
    }

    /// Creates the engine, gossip (`None` for an emitter), and the channel for member lists.
    fn engine(&mut self, identity: &ServerIdentity) -> (Arc<Engine>, Option<Arc<Gossip>>, MemberLists) {
        let (config, link) = (&self.config, &self.config.link);
        let limits =
            FrameLimits { max_frame_bytes: link.max_frame_bytes, max_room_bytes: link.max_room_bytes };
        let router = RouterConfig {
            host: identity.advertise.ip(),
            domain: identity.domain.clone(),
            limits,
            memory_bytes: config.memory_bytes,
            max_rooms_per_peer: config.max_rooms_per_peer,
            event_buffer: config.event_buffer,
            is_emitter: identity.is_emitter,
        };
        let router = Router::new(identity.id.clone(), identity.incarnation, router);
        if let Some(tracer) = self.tracer.take() {
            let _ = router.tracer.set(tracer);
        }
        let engine =
            Engine::new(Arc::clone(&router), config.requests.clone(), link.clone(), config.max_namespaces);
        #[cfg(feature = "events")]
        engine.replay.set_clock(|| self.platform.wall_clock());
        let (member_lists_tx, member_lists) = mpsc::channel(LISTS_QUEUE);
        let _ = engine.directory.received.set(member_lists_tx);
        let gossip = (!identity.is_emitter).then(|| gossip_over_links(&engine));
        (engine, gossip, member_lists)
    }
}

fn unusable(error: anyhow::Error) -> StartError {
    StartError::Config(format!("{error:#}"))
}

/// Forwards received member lists to `Membership`.
fn forward_member_lists(mut member_lists: MemberLists, actors: &Actors) -> JoinHandle<()> {
    let membership = actors.membership.clone();
    tasks::spawn(async move {
        while let Some((by, members)) = member_lists.recv().await {
            let _ = membership.send(MemberList { by, members }).await;
        }
    })
}

#[expect(clippy::disallowed_methods, reason = "incarnations and certificates need the wall clock")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests;
