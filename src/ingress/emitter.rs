//! The emitter: publishes from a process that is no server.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use crate::adapters::native::Namespace;
use crate::base::event::Events;
use crate::base::ids::IdError;
use crate::gossip::readiness::Readiness;
use crate::node::error::StartError;
use crate::node::{Node, NodeBuilder};
use crate::peers::peer::LinkState;
use crate::quic::tls::ClusterSecret;

/// How long [`Emitter::connect`] looks for the servers.
const CONNECT_TIME: Duration = Duration::from_secs(10);
/// The error without seeds, which would otherwise come after [`CONNECT_TIME`].
const NO_SEEDS: &str = "an emitter needs the address of a server, like 10.0.0.7:7946: give it as ROOMCAST_SEEDS, with `seeds`, or with \
                        `--seed` on the command line";

/// Publishes from a process that is no server: a job, a cron script, or an API without clients of its own.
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
/// An emitter links to every server of the cluster, and sends each message to all of them. To learn the rooms of every server would
/// cost more than most emitters send. It is no member of the cluster, accepts no connections, and needs no port that others can reach.
///
/// Each server gets the messages of an emitter once, and in order. Nothing is lost when a link breaks for a short time.
/// [`flush`](Self::flush) and [`Event::Gap`](crate::Event::Gap) report lost messages.
///
/// Cheap to clone. Dropping the last clone closes the links at once, so call [`close`](Self::close) first.
#[derive(Clone, Debug)]
pub struct Emitter {
    pub(crate) node: Node,
}

/// Why an emitter did not connect. Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A setting cannot be used, or the system refuses a socket.
    #[error(transparent)]
    Start(#[from] StartError),
    /// No server accepted the emitter in time.
    #[error("no server answered within {} s: {reason}", CONNECT_TIME.as_secs())]
    Unreachable {
        /// The last errors of the seeds.
        reason: String,
    },
}

/// Messages that some servers did not get, or may not have got. They are not sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{frames} messages for other servers were lost")]
pub struct Lost {
    /// How many messages. A message that two servers did not get counts twice.
    pub frames: u64,
}

impl Emitter {
    /// Connects to the cluster `roomcast`. For other settings use [`NodeBuilder::connect`].
    pub async fn connect<S: ToString>(
        seeds: impl IntoIterator<Item = S>,
        secret: ClusterSecret,
    ) -> Result<Self, ConnectError> {
        Node::builder().seeds(seeds).secret(secret).connect().await
    }

    /// A namespace of the cluster, to emit to its clients, move them between rooms, or ask about them.
    ///
    /// # Errors
    /// [`IdError`] when the path is empty, too long or begins with `!`.
    pub fn of(&self, path: &str) -> Result<Namespace, IdError> {
        self.node.namespace(path)
    }

    /// Gives the events of this emitter offsets, so that servers with [`keep_missed`](crate::adapters::socketioxide::RoomcastAdapterCtr::keep_missed)
    /// replay them. Without it, a client that misses one is told that its replay is incomplete.
    #[doc(alias = "replay")]
    pub fn keep_missed(self) -> Self {
        // An emitter issues no tickets, so it needs no key.
        let _ = self.node.engine().replay.keep();
        self
    }

    /// The events from the moment of the call: links, lost messages, members.
    pub fn events(&self) -> Events {
        self.node.events()
    }

    /// Waits until every server has received everything that was emitted before. Cancel safe.
    ///
    /// # Errors
    /// [`Lost`] if any message was lost since the emitter connected.
    pub async fn flush(&self) -> Result<(), Lost> {
        for peer in self.node.engine().router.peers() {
            peer.flushed().await;
        }
        self.lost()
    }

    /// Waits until everything is sent, at most for [`Config::drain_timeout`](crate::Config::drain_timeout), and closes the links.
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
        // A server has sent the list of all servers, and each of them has a link or seems to be dead.
        let is_linked = || {
            self.node.progress() == Readiness::Met
                && self.node.members().len() > 1
                && peers().iter().all(|peer| peer.state() >= LinkState::Dead)
        };
        if timeout(CONNECT_TIME, self.node.until(is_linked)).await.is_err() && peers().is_empty() {
            self.node.refused()?;
            let tried =
                self.node.inner.actors.tried().await.map(|tried| format!("{tried}; ")).unwrap_or_default();
            let reason = format!("{tried}check the seeds, the secret and the cluster name");
            return Err(ConnectError::Unreachable { reason });
        }
        Ok(())
    }

    fn lost(&self) -> Result<(), Lost> {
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
    /// [`ConnectError`], at once if there are no seeds.
    pub async fn connect(self) -> Result<Emitter, ConnectError> {
        if !self.has_seeds() {
            return Err(StartError::Config(NO_SEEDS.into()).into());
        }
        let emitter = Emitter { node: self.start_as(true).await? };
        emitter.linked().await?;
        Ok(emitter)
    }
}
