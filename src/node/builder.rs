//! The builder of a server.

use std::sync::Arc;

use quinn::AsyncUdpSocket;

use super::Node;
use crate::base::ids::Incarnation;
use crate::base::parse::{list, plain};
use crate::base::trace::Tracer;
use crate::gossip::discovery::{Resolver, SeedFunction, SystemResolver};
use crate::node::config::Config;
use crate::node::error::StartError;
use crate::platform::{Os, Platform};
use crate::quic::tls::{ClusterSecret, PemFiles};

/// Runs when the server has started.
pub(crate) type OnStart = Box<dyn FnOnce(&Node) -> Result<(), StartError> + Send + Sync>;

/// Builds a [`Node`](crate::Node). See the crate's first page for an example.
pub struct NodeBuilder {
    pub(crate) cluster: String,
    pub(crate) id: Option<String>,
    pub(crate) listen: String,
    /// Whether `id` and `listen` come from the environment. For an emitter, this may be the environment of a server on the same machine.
    pub(crate) has_env_id: bool,
    pub(crate) has_env_listen: bool,
    pub(crate) advertise: Option<String>,
    pub(crate) seeds: Vec<String>,
    pub(super) seed_function: Option<SeedFunction>,
    /// Whether this server is a pod of Kubernetes.
    pub(crate) is_pod: bool,
    pub(crate) secret: Option<ClusterSecret>,
    pub(crate) accepted: Vec<ClusterSecret>,
    pub(crate) pem: Option<PemFiles>,
    pub(crate) emit_token: Option<String>,
    pub(crate) config: Config,
    pub(super) tracer: Option<Box<dyn Tracer>>,
    pub(super) resolver: Arc<dyn Resolver>,
    pub(super) platform: Arc<dyn Platform>,
    pub(crate) on_start: Vec<OnStart>,
    /// For simulations: the socket, the seed of all random numbers, and the incarnation.
    pub(super) simulated: Option<(Arc<dyn AsyncUdpSocket>, u64, Incarnation)>,
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            cluster: "roomcast".into(),
            id: None,
            listen: "0.0.0.0:0".into(),
            has_env_id: false,
            has_env_listen: false,
            advertise: None,
            seeds: Vec::new(),
            seed_function: None,
            is_pod: false,
            secret: None,
            accepted: Vec::new(),
            pem: None,
            emit_token: None,
            config: Config::default(),
            resolver: Arc::new(SystemResolver),
            platform: Arc::new(Os),
            tracer: None,
            on_start: Vec::new(),
            simulated: None,
        }
    }

    /// The name of the cluster: 1 to 63 letters, digits and `-`. Upper and lower case are the same. Default is `roomcast`. Servers of other
    /// clusters are refused.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = name.into();
        self
    }

    /// The name of this server, unique in the cluster. Default is a random one. With a stable name, for example the pod name, a
    /// restarted server takes the place of its earlier run at once.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self.has_env_id = false;
        self
    }

    /// The UDP address to listen on, as `ip:port`, or as `:port` for all IPv4 addresses. With port 0 the system chooses a free port. With
    /// several ports, as in `127.0.0.1:7946-7953`, the first free one is taken: then all processes of a machine can have the same settings,
    /// if their [`seeds`](Self::seeds) are these ports, too. Default is `0.0.0.0:0`, and for an emitter `[::]:0`, which dials both IPv4 and
    /// IPv6.
    pub fn listen(mut self, addr: impl ToString) -> Self {
        self.listen = addr.to_string();
        self.has_env_listen = false;
        self
    }

    /// The address that other servers dial, as `ip:port`, or as `ip` with the port of [`listen`](Self::listen). Default is the
    /// address listened on. If that is `0.0.0.0` or `[::]`, the default is the address of this machine that leads to a seed, or
    /// else to other networks, and it follows when this machine gets another address. To find it, the names of the seeds are looked up for
    /// at most half a second.
    pub fn advertise(mut self, addr: impl ToString) -> Self {
        self.advertise = Some(addr.to_string());
        self
    }

    /// Where to look for other servers, each as `host:port` or `host:first-last`. One text can have several, separated by commas or spaces.
    /// Names are looked up again and again. The address of this server itself is ignored, so all servers can have the same seeds. Default is
    /// none: the server waits for others.
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        for text in seeds {
            let text = text.to_string();
            let seeds = list(&text);
            // An empty text is kept, to be refused.
            self.seeds.extend(if seeds.is_empty() { vec![text] } else { seeds });
        }
        self
    }

    /// The secret that all servers of the cluster share. Each server makes its certificate from it. Required if there are seeds,
    /// unless [`certificates`](Self::certificates) are given. Beside certificates, it only signs the tickets of replay.
    pub fn secret(mut self, secret: ClusterSecret) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Also accepts servers with another secret, so that the secret can be changed without a break.
    pub fn also_accept(mut self, secret: ClusterSecret) -> Self {
        self.accepted.push(secret);
        self
    }

    /// Uses certificates from PEM files instead of a secret, for example those of cert-manager. The files are read again every 10
    /// s. If the new ones are not valid, the old ones stay in use. The certificate must be valid for `node.<cluster>.roomcast`, as
    /// client and as server.
    pub fn certificates(mut self, files: PemFiles) -> Self {
        self.pem = Some(files);
        self
    }

    /// Lets programs with this token emit to the clients of the cluster, by `POST /emit` on the status endpoint. Without a token,
    /// or with an empty one, that path is off. Default is none.
    pub fn emit_token(mut self, token: impl Into<String>) -> Self {
        self.emit_token = Some(plain(&token.into()).to_owned()).filter(|token| !token.is_empty());
        self
    }

    /// All other settings.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Takes part in traces: sends the trace context of sampled emits to other servers, and continues the traces of other servers.
    /// Default is none, and trace contexts are ignored. See [`crate::base::trace`].
    pub fn tracer(mut self, tracer: impl Tracer) -> Self {
        self.tracer = Some(Box::new(tracer));
        self
    }

    /// Adds a function that gives seeds, and is called as often as a name is looked up. Only for the npm package.
    #[doc(hidden)]
    pub fn seed_function<F>(mut self, function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = std::io::Result<Vec<String>>> + Send + 'static,
    {
        self.seed_function = Some(SeedFunction(Arc::new(move || Box::pin(function()))));
        self
    }

    pub(crate) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || self.seed_function.is_some()
    }

    /// How names of seeds are looked up. Default is the resolver of the system.
    pub fn resolver(mut self, resolver: Arc<dyn Resolver>) -> Self {
        self.resolver = resolver;
        self
    }

    /// For simulations: uses this socket, random seed and incarnation, and runs the actors in the actix system of the calling
    /// thread, so that many servers share a paused clock.
    #[doc(hidden)]
    pub fn simulated(
        mut self,
        socket: Arc<dyn AsyncUdpSocket>,
        random_seed: u64,
        incarnation: Incarnation,
    ) -> Self {
        self.simulated = Some((socket, random_seed, incarnation));
        self
    }

    /// For simulations: replaces the operating system.
    #[doc(hidden)]
    pub fn platform(mut self, platform: Arc<dyn Platform>) -> Self {
        self.platform = platform;
        self
    }

    /// Starts the server. It listens, and looks for other servers in the background for as long as it runs. Without a secret and
    /// certificates it stays alone.
    ///
    /// Must be called in a tokio runtime, which then runs the tasks of the server.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    pub async fn start(mut self) -> Result<Node, StartError> {
        let on_start = std::mem::take(&mut self.on_start);
        let node = self.start_as(false).await?;
        on_start.into_iter().try_for_each(|on_start| on_start(&node))?;
        Ok(node)
    }
}
