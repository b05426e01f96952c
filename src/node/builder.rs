//! [`NodeBuilder`] collects a server's settings. The setters never fail: values are validated at startup.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Once};

use quinn::AsyncUdpSocket;

use super::Node;
use super::hosts::KnownHost;
use crate::base::ids::Incarnation;
use crate::base::parse::{bind, each_port, list, own_addresses, plain};
use crate::base::trace::Tracer;
use crate::gossip::discovery::{Resolver, SeedFunction, SystemResolver};
use crate::gossip::hosting::Hosting;
use crate::node::config::Config;
use crate::node::error::StartError;
use crate::platform::{Os, Platform};
use crate::quic::tls::clusters::other_cluster;
use crate::quic::tls::{ClusterSecret, PemFiles};

/// The default retention time of the replay log in a container. It covers a crashed container's resume window, and a host's slow deploy.
#[cfg(feature = "events")]
const CONTAINER_RETENTION: std::time::Duration = std::time::Duration::from_secs(180);

/// A hook that runs once the server has started.
pub(crate) type OnStart = Box<dyn FnOnce(&Node) -> Result<(), StartError> + Send + Sync>;

/// What a TCP port of a server is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Status,
    Redis,
}

/// A TCP port that an environment variable asks for. It opens once the server has started.
pub(crate) struct Port {
    pub(crate) service: Service,
    /// The value of the variable.
    pub(crate) setting: String,
    /// Serves the port until the server stops.
    pub(crate) serve: fn(&Node, TcpListener) -> io::Result<()>,
}

impl Port {
    pub(crate) fn addr(&self) -> &str {
        let scheme = match self.service {
            Service::Status => "http://",
            Service::Redis => "redis://",
        };
        self.setting.strip_prefix(scheme).unwrap_or(&self.setting)
    }

    pub(crate) fn error(&self, error: &io::Error) -> StartError {
        let (action, example) = match self.service {
            Service::Status => ("serve the status on ROOMCAST_STATUS", 9001),
            Service::Redis => ("listen on ROOMCAST_REDIS", 6379),
        };
        StartError::Config(format!(
            "cannot {action}={}: {error}; expected an address of this machine and a free port, like 127.0.0.1:{example}, or for several \
             servers a range of ports, like 127.0.0.1:{example}-{}",
            self.setting,
            example + 7
        ))
    }

    /// Warns if the port takes emits and is one of a range that clusters share, because a restart can swap their ports.
    pub(crate) fn warn_if_ambiguous(&self, node: &Node) {
        if node.inner.emit_token.is_some()
            && each_port(self.addr()).len() > 1
            && let Some(other) = other_cluster(node.cluster())
        {
            tracing::warn!(
                ports = self.setting,
                cluster = node.cluster(),
                other,
                "an emit to one of these ports reaches whichever \
                cluster has taken it: unset ROOMCAST_EMIT_TOKEN, and use an emitter with the cluster's name"
            );
        }
    }
}

/// Where the server id comes from. Several processes can share one environment, so an id from there may need a suffix.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdSource {
    /// [`NodeBuilder::id`], or the random default.
    Code,
    /// `ROOMCAST_ID`.
    Variable,
    /// `POD_NAME`.
    PodName,
}

/// Builds a [`Node`](crate::Node). See the crate documentation for an example.
pub struct NodeBuilder {
    pub(crate) cluster: String,
    pub(super) all_clusters: Vec<String>,
    pub(crate) id: Option<String>,
    pub(crate) id_source: IdSource,
    pub(crate) listen: String,
    /// Whether `listen` comes from the environment. An emitter may share its environment with a server on the same machine.
    pub(crate) has_env_listen: bool,
    /// Whether a variable or an option has set [`Config::memory_bytes`].
    pub(crate) has_memory_limit: bool,
    /// The same for [`Config::client_memory_bytes`].
    pub(crate) has_client_memory_limit: bool,
    pub(crate) advertise: Option<String>,
    pub(crate) failure_domain: Option<String>,
    pub(crate) pool: Option<String>,
    pub(crate) seeds: Vec<String>,
    pub(super) seed_function: Option<SeedFunction>,
    pub(crate) hosting: Hosting,
    /// The host that the environment shows, unless the user has turned its warnings off.
    pub(crate) known_host: Option<KnownHost>,
    pub(crate) secret: Option<ClusterSecret>,
    pub(crate) accepted: Vec<ClusterSecret>,
    pub(crate) pem: Option<PemFiles>,
    pub(crate) emit_token: Option<String>,
    pub(crate) config: Config,
    pub(super) tracer: Option<Box<dyn Tracer>>,
    pub(super) resolver: Arc<dyn Resolver>,
    pub(super) platform: Arc<dyn Platform>,
    pub(crate) on_start: Vec<OnStart>,
    pub(crate) ports: Vec<Port>,
    /// For simulations: the socket, the random seed and the incarnation.
    pub(super) simulated: Option<(Arc<dyn AsyncUdpSocket>, u64, Incarnation)>,
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            cluster: "roomcast".into(),
            id: None,
            listen: "0.0.0.0:0".into(),
            id_source: IdSource::Code,
            has_env_listen: false,
            has_memory_limit: false,
            has_client_memory_limit: false,
            advertise: None,
            failure_domain: None,
            pool: None,
            all_clusters: Vec::new(),
            seeds: Vec::new(),
            seed_function: None,
            hosting: Hosting::Machine,
            known_host: None,
            secret: None,
            accepted: Vec::new(),
            pem: None,
            emit_token: None,
            config: Config::default(),
            resolver: Arc::new(SystemResolver),
            platform: Arc::new(Os),
            tracer: None,
            on_start: Vec::new(),
            ports: Vec::new(),
            simulated: None,
        }
    }

    /// The cluster name: 1 to 63 letters, digits or `-`, case-insensitive. Default is `roomcast`. Servers of other clusters are refused.
    /// The clusters of one process can share a secret and a range of ports.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Lists the clusters that this process runs on one range of ports, including this one, so that they can start in any order and at any
    /// time. Otherwise, a server that finds only a cluster that its process has not started yet takes its own name for a mistake, and is
    /// refused. One string may hold several names, separated by commas or white space. Each call adds to the list.
    pub fn all_clusters(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.all_clusters.extend(names.into_iter().flat_map(|text| list(text.as_ref())));
        self
    }

    /// This server's name, unique in the cluster. Default is a random name. With a stable name, such as the pod name, a restarted server
    /// replaces its previous incarnation immediately.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self.id_source = IdSource::Code;
        self
    }

    /// The UDP address to listen on, as `ip:port`, or as `:port` for all IPv4 addresses. With port 0 the operating system picks a free
    /// port. With a port range, such as `127.0.0.1:7946-7953`, the first free port is used, so all processes on a machine can share the
    /// same settings if their [`seeds`](Self::seeds) are the same range. Default is `0.0.0.0:0`, and for an emitter `[::]:0`, which can
    /// dial both IPv4 and IPv6.
    pub fn listen(mut self, addr: impl ToString) -> Self {
        self.listen = addr.to_string();
        self.has_env_listen = false;
        self
    }

    /// The address that other servers dial, as `ip:port`, or as `ip` with the [`listen`](Self::listen) port. Default is the listen address.
    /// If that is `0.0.0.0` or `[::]`, the default is the local address that routes to a seed, or else to other networks, and it is updated
    /// when the machine's address changes. To find it, startup waits at most half a second for seed names to resolve.
    pub fn advertise(mut self, addr: impl ToString) -> Self {
        self.advertise = Some(addr.to_string());
        self
    }

    /// The name that this server shares with all that can fail together with it, such as the name of its machine, Kubernetes node or zone:
    /// 1 to 253 bytes. By default, only servers with the same address count as one domain. An emitter ignores it.
    ///
    /// With replay, the second copy of a message goes to another domain. From three domains on, the failure of one loses no flushed message
    /// and causes no incomplete verdict. In return, a domain that is cut off from all others is [fenced](crate::MissingReason::Fenced).
    pub fn failure_domain(mut self, name: impl Into<String>) -> Self {
        self.failure_domain = Some(name.into());
        self
    }

    /// Turns on rebalancing among the servers with this pool name, which must be behind one load balancer: 1 to 63 letters, digits, `-`, `_`
    /// or `.`, case-insensitive. `"false"` turns it off, which is the default. An emitter ignores it.
    ///
    /// A server with clearly more clients than its pool's mean then slowly closes its oldest ones, and they reconnect. It needs
    /// [`serve`](crate::serve()), or its parts. Without replay, a client misses the messages during its reconnect.
    pub fn rebalance(mut self, pool: impl Into<String>) -> Self {
        self.pool = Some(pool.into());
        self
    }

    /// Where to discover other servers, each as `host:port` or `host:first-last`. One string may hold several seeds, separated by commas or
    /// spaces. Names are resolved periodically. This server's own address is ignored, so all servers can share the same seeds. Default is
    /// none: the server waits for others to connect.
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        for text in seeds {
            let text = text.to_string();
            let seeds = list(&text);
            // An empty string is kept, so that validation rejects it.
            self.seeds.extend(if seeds.is_empty() { vec![text] } else { seeds });
        }
        self
    }

    /// The secret shared by all servers in the cluster. Each server derives its certificate from it. Required if there are seeds, unless
    /// [`certificates`](Self::certificates) are given. Together with certificates, it only signs replay tickets.
    pub fn secret(mut self, secret: ClusterSecret) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Also accepts servers that use another secret, so that the secret can be rotated without downtime.
    pub fn also_accept(mut self, secret: ClusterSecret) -> Self {
        self.accepted.push(secret);
        self
    }

    /// Uses certificates from PEM files, such as those of cert-manager, instead of a secret. The files are reloaded every 10 s. If the new
    /// ones are invalid, the old ones stay in use. The certificate must be valid for `node.<cluster>.roomcast`, for both client and server
    /// authentication.
    pub fn certificates(mut self, files: PemFiles) -> Self {
        self.pem = Some(files);
        self
    }

    /// Lets external publishers with this token emit to the cluster's clients through `POST /emit` on the status endpoint. A missing or
    /// empty token disables that route, and one with `$(NAME)` or `${NAME}` fails the start. Default is none.
    pub fn emit_token(mut self, token: impl Into<String>) -> Self {
        self.emit_token = Some(plain(&token.into()).to_owned()).filter(|token| !token.is_empty());
        self
    }

    /// All other settings. This also overwrites the values that come from environment variables.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Enables distributed tracing: propagates the trace context of sampled emits to other servers, and continues their traces. Default is
    /// none, which ignores trace contexts. See [`crate::trace`].
    pub fn tracer(mut self, tracer: impl Tracer) -> Self {
        self.tracer = Some(Box::new(tracer));
        self
    }

    /// Adds a function that returns seeds. It is called as often as seed names are resolved. Only for the npm package.
    #[doc(hidden)]
    pub fn seed_function<F>(mut self, function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Vec<String>>> + Send + 'static,
    {
        self.seed_function = Some(SeedFunction(Arc::new(move || Box::pin(function()))));
        self
    }

    pub(crate) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || self.seed_function.is_some()
    }

    /// The resolver for seed names. Default is the system resolver.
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

    /// For simulations: whether the server runs in a pod, as if `POD_IP` were set.
    #[doc(hidden)]
    pub fn pod(mut self, is_pod: bool) -> Self {
        self.hosting = if is_pod { Hosting::Pod } else { Hosting::Machine };
        self
    }

    /// For simulations: the server runs in a container, as if `ROOMCAST_CONTAINER` were set.
    #[doc(hidden)]
    pub fn container(mut self) -> Self {
        self.hosting = Hosting::Container;
        #[cfg(feature = "events")]
        {
            self.config.missed.time = CONTAINER_RETENTION;
        }
        self
    }

    /// For simulations: replaces the operating system.
    #[doc(hidden)]
    pub fn platform(mut self, platform: Arc<dyn Platform>) -> Self {
        self.platform = platform;
        self
    }

    /// Starts the server. It listens, and keeps discovering other servers in the background until it stops. Without a secret or
    /// certificates it stays alone.
    ///
    /// Must be called within a tokio runtime, which then runs the server's tasks.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    pub async fn start(mut self) -> Result<Node, StartError> {
        self.check_host();
        let on_start = std::mem::take(&mut self.on_start);
        let ports = std::mem::take(&mut self.ports);
        let node = self.start_as(false).await?;
        on_start.into_iter().try_for_each(|on_start| on_start(&node))?;
        for port in ports {
            let serving = bind(port.addr()).and_then(|listener| (port.serve)(&node, listener));
            serving.map_err(|error| port.error(&error))?;
            port.warn_if_ambiguous(&node);
        }
        Ok(node)
    }
}

impl NodeBuilder {
    /// Warns if the settings do not fit a known host, once in a process.
    pub(crate) fn check_host(&self) {
        static WARNED: Once = Once::new();
        if let Some(warning) = self.known_host.and_then(|host| host.warning(self.has_remote_seeds())) {
            WARNED.call_once(|| tracing::warn!("{warning}"));
        }
    }

    /// The host for [`expect_others`](super::hosts::expect_others), if that applies.
    pub(super) fn doubtful_host(&self) -> Option<KnownHost> {
        let is_doubtful = |host: &KnownHost| self.hosting == Hosting::Container || !host.documents_udp();
        self.known_host.filter(|host| is_doubtful(host) && self.has_remote_seeds())
    }

    pub(super) fn has_remote_seeds(&self) -> bool {
        let is_local =
            |seed: String| own_addresses(&seed).first().is_some_and(|addr| addr.ip().is_loopback());
        self.seed_function.is_some() || !self.seeds.iter().flat_map(|seed| each_port(seed)).all(is_local)
    }
}
