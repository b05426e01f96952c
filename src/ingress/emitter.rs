//! The emitter, which publishes from a process that is not a server. It links to every server without becoming a cluster member.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::adapters::native::Namespace;
use crate::base::event::Events;
use crate::base::ids::{IdError, InstanceId};
use crate::gossip::readiness::Readiness;
use crate::node::error::StartError;
use crate::node::{Node, NodeBuilder};
use crate::peers::peer::LinkState;
use crate::quic::tls::ClusterSecret;

/// How long [`Emitter::connect`] tries to reach the servers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The error for missing seeds, returned immediately instead of after [`CONNECT_TIMEOUT`].
const NO_SEEDS: &str = "an emitter needs the address of a server, like 10.0.0.7:7946: give it as ROOMCAST_SEEDS, with `seeds`, or with \
                        `--seed` on the command line";

/// Publishes from a process that is not a server: a job, a cron script, or an API without clients of its own.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use roomcast::{ClusterSecret, Emitter};
///
/// let secret = ClusterSecret::from_env("ROOMCAST_SECRET")?;
/// let emitter = Emitter::connect(["10.0.0.7:7946", "10.0.0.8:7946"], secret).await?;
/// emitter.of("/chat")?.to("lobby").except("muted").emit_event("message", "the shop opens")?;
/// emitter.close().await?;
/// # Ok(())
/// # }
/// ```
///
/// An emitter links to every server of the cluster and sends each message to all of them, because learning every server's rooms would
/// cost more traffic than most emitters send. It is not a cluster member, accepts no connections, and needs no inbound port.
///
/// Each server receives an emitter's messages once and in order. The emitter retains each message until the servers have acknowledged it,
/// and sends it to every server that it meets meanwhile. So nothing is lost in a short outage, or if the servers are replaced while its
/// process is paused. [`flush`](Self::flush) and [`Event::Gap`](crate::Event::Gap) report lost messages.
///
/// Cheap to clone. Dropping the last clone closes the links immediately, so call [`close`](Self::close) first.
#[derive(Clone, Debug)]
pub struct Emitter {
    pub(crate) node: Node,
}

/// The origin for the events that a process emits after its server has left. Only one emitter may [use](Emitter::follow) it.
#[doc(hidden)]
#[derive(Debug)]
pub struct LateOrigin(InstanceId);

impl Node {
    #[doc(hidden)]
    pub fn late_origin(&self) -> LateOrigin {
        LateOrigin(self.engine().replay.origin().late_origin())
    }
}

/// Why an emitter failed to connect. Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A setting is invalid, or a socket cannot be opened.
    #[error(transparent)]
    Start(#[from] StartError),
    /// No server accepted the emitter in time.
    #[error("no server answered within {} s: {reason}", CONNECT_TIMEOUT.as_secs())]
    Unreachable {
        /// The last error for each seed.
        reason: String,
    },
}

/// Messages that some servers did not receive, or may not have received. They are not retransmitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{frames} messages for other servers were lost")]
pub struct Lost {
    /// The number of messages. A message that two servers missed counts twice.
    pub frames: u64,
}

impl Emitter {
    /// Connects to the cluster named `roomcast`. For other settings, use [`NodeBuilder::connect`].
    pub async fn connect<S: ToString>(
        seeds: impl IntoIterator<Item = S>,
        secret: ClusterSecret,
    ) -> Result<Self, ConnectError> {
        Node::builder().seeds(seeds).secret(secret).connect().await
    }

    /// Opens a namespace, to emit to its clients, move them between rooms, or query them.
    ///
    /// # Errors
    /// [`IdError`] when the path is empty, too long or begins with `!`.
    pub fn of(&self, path: &str) -> Result<Namespace, IdError> {
        self.node.namespace(path)
    }

    /// Adds offsets to this emitter's events, so that servers with
    /// [`keep_missed`](crate::adapters::socketioxide::RoomcastAdapterCtr::keep_missed) can replay them. Without this, a client that
    /// misses one is notified that its replay is incomplete.
    #[doc(alias = "replay")]
    pub fn keep_missed(self) -> Self {
        // An emitter issues no tickets, so it needs no key.
        let _ = self.node.engine().replay.keep();
        self
    }

    /// For bindings and simulations: clients with replay get this emitter's events after those of a server that has left.
    #[doc(hidden)]
    pub fn follow(&self, server: &LateOrigin) {
        self.node.engine().replay.follow(server.0);
    }

    /// Subscribes to events about links, lost messages and members, from now on.
    pub fn events(&self) -> Events {
        self.node.events()
    }

    /// Waits until every server has received all previously emitted messages. Call it before the process may be paused, as at the end of
    /// a call on a function platform. Without a server, it fails after [`resume_window`](crate::config::LinkConfig::resume_window). Cancel safe.
    ///
    /// With [`keep_missed`](Self::keep_missed) and named failure domains, it does not wait for a silent domain once two others have the events.
    ///
    /// # Errors
    /// [`Lost`] if any message was lost since the emitter connected.
    pub async fn flush(&self) -> Result<(), Lost> {
        self.node.engine().router.flushed().await;
        self.lost()
    }

    /// Drains the queues for [`Config::drain_timeout`](crate::Config::drain_timeout), or for as long as a server keeps acknowledging a
    /// backlog. Then closes the links.
    ///
    /// # Errors
    /// [`Lost`] if any message was lost since the emitter connected.
    pub async fn close(self) -> Result<(), Lost> {
        self.node.drain().await;
        self.node.stop().await;
        self.lost()
    }

    /// Waits until every server is linked.
    pub(crate) async fn linked(&self) -> Result<(), ConnectError> {
        let peers = || self.node.engine().router.peers();
        // A server has sent the member list, and every member is linked or presumed dead.
        let is_linked = || {
            self.node.readiness() == Readiness::Ready
                && self.node.members().len() > 1
                && peers().iter().all(|peer| peer.state() >= LinkState::Dead)
        };
        let clock = &self.node.engine().router.clock.active;
        if clock.timeout(CONNECT_TIMEOUT, self.node.until(is_linked)).await.is_none() && peers().is_empty() {
            self.node.refused()?;
            let tried =
                self.node.inner.actors.tried().await.map(|tried| format!("{tried}; ")).unwrap_or_default();
            let reason = format!("{tried}check the seeds, the secret and the cluster name");
            return Err(ConnectError::Unreachable { reason });
        }
        Ok(())
    }

    pub(crate) fn lost(&self) -> Result<(), Lost> {
        match self.node.engine().router.counters.lost[0].load(Ordering::Relaxed) {
            0 => Ok(()),
            frames => Err(Lost { frames }),
        }
    }
}

impl NodeBuilder {
    /// Connects to the cluster as an [`Emitter`] instead of a server. Waits until every server is linked.
    ///
    /// # Errors
    /// [`ConnectError`], immediately if there are no seeds.
    pub async fn connect(self) -> Result<Emitter, ConnectError> {
        if !self.has_seeds() {
            return Err(StartError::Config(NO_SEEDS.into()).into());
        }
        let emitter = Emitter { node: self.start_as(true).await? };
        emitter.linked().await?;
        Ok(emitter)
    }
}
