//! [`serve`]: the complete setup of an axum server, from its listener to its graceful shutdown.
//!
//! [`connections`] works below HTTP: it accepts, writes to and closes connections. [`layer`] works above it: it serves the requests of local
//! sessions, and passes the others to the engine's forwarder. [`running`] tells the former which handlers the latter has begun.

pub mod connections;
mod keys;
mod layer;
mod running;

use std::fmt::Debug;
use std::future::{pending, ready};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::middleware::map_request;
use axum::serve::Listener;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::signal::ctrl_c;
use tokio::sync::watch;

use self::connections::first_request::{Accepted, on_request};
use self::connections::{Connections, Tracked};
use self::keys::KeyRouting;
pub use self::keys::{Keys, KeysBuilder};
pub use self::layer::{AnyServer, any_server};
use self::running::RunningHandlers;
use crate::base::scope::Scope;
use crate::gossip::actor::Stage;
use crate::node::Node;
use crate::node::files::raise_file_limit;

/// Wrappers such as `timeout` pass on a Ctrl-C that the process has got itself too.
const REPEAT_TIME: Duration = Duration::from_millis(300);

type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Serves an axum app until SIGTERM or Ctrl-C, and then shuts the server down gracefully. Use it in place of `axum::serve`.
///
/// ```no_run
/// # async fn doc(node: roomcast::Node, socketio: socketioxide::layer::SocketIoLayer) -> std::io::Result<()> {
/// let listener = tokio::net::TcpListener::bind("0.0.0.0:3000").await?;
/// roomcast::serve(&node, listener, axum::Router::new().layer(socketio)).await
/// # }
/// ```
///
/// It adds [`any_server`] as the outermost layer, tracks the listener's [`Connections`], sets `TCP_NODELAY`, calls [`raise_file_limit`], and
/// gives handlers the client's address as `ConnectInfo`. The app's own layers see a forwarded request only on the owner of its session.
///
/// socketioxide's adapter also works without the layer or the listener. But long-polling then needs sticky sessions, a slow client loses its
/// messages beyond `max_buffer_size`, and a process that has lost its id may keep its clients. Without the layer, an upgrade can lose a
/// message too, and the verdict can be `unkept`. Without the listener, the messages for a client that stops reading stay in memory.
///
/// A connection is closed if the head of its first request takes 60 s, or if the body of that request pauses for as long. Idle keep-alive
/// connections stay open.
///
/// The shutdown reports the server as not ready, closes the port, releases its keys, [disconnects the clients in batches](Connections::close_in_slices), waits for
/// disconnect handlers, handlers in `in_order` and running requests, and [drains](Node::drain) the node. The future then resolves. Dropping it
/// earlier closes the port, and ends each HTTP connection after its running request. WebSockets stay open, and the node does not drain.
///
/// For several listeners, call this once for each. They shut down together, and the node drains after the last of them. Their apps may
/// differ, but those with Socket.IO must share its layers.
///
/// # Errors
/// If the signal handlers cannot be installed. [`io::ErrorKind::Interrupted`] if Ctrl-C aborts a shutdown that a signal has begun.
/// After the shutdown, if it has cut off a handler or a request of a [key](Keys), or a release function has failed.
pub fn serve<L: Listener>(node: &Node, listener: L, app: Router) -> Serve<L> {
    let layer = any_server(node);
    Serve {
        node: node.clone(),
        has_sessions: Arc::clone(&layer.has_sessions),
        listener,
        app: app.layer(layer),
        connections: Connections::of(node),
        tls: None,
        signal: None,
        before_drain: Box::pin(ready(())),
        is_ending: WebServer::of(node).is_ending.subscribe(),
    }
}

/// The result of [`serve`]. To run it in a task, spawn `into_future()`.
#[must_use = "it serves no client until it is awaited"]
pub struct Serve<L> {
    node: Node,
    listener: L,
    app: Router,
    has_sessions: Arc<AtomicBool>,
    connections: Connections,
    tls: Option<Arc<ServerConfig>>,
    signal: Option<Task<()>>,
    before_drain: Task<()>,
    /// The node drains when all of these are dropped.
    is_ending: watch::Receiver<bool>,
}

impl<L> Serve<L> {
    /// Begins the shutdown when `signal` resolves, and installs no signal handlers.
    pub fn with_graceful_shutdown(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { signal: Some(Box::pin(signal)), ..self }
    }

    /// Awaits `work` during the shutdown, when the clients have gone and the node can still emit. Use it to finish your own tasks. It has no
    /// time limit.
    pub fn before_drain(self, work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { before_drain: Box::pin(work), ..self }
    }

    /// Terminates TLS with a configuration of rustls 0.23. Each handshake runs in the task of its connection, and may take 10 s. Clients get
    /// HTTP/1.1: `h2` is removed from `alpn_protocols`. To renew the certificate while the server runs, use a `cert_resolver`.
    pub fn with_tls(self, config: impl Into<Arc<ServerConfig>>) -> Self {
        let mut config = config.into();
        Arc::make_mut(&mut config).alpn_protocols.retain(|protocol| protocol != b"h2");
        Self { tls: Some(config), ..self }
    }

    /// Sets [`Connections::write_timeout`]: how long a client may read nothing. Default is 20 s.
    pub fn write_timeout(self, write_timeout: Duration) -> Self {
        Self { connections: self.connections.write_timeout(write_timeout), ..self }
    }
}

impl<L> Debug for Serve<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serve").field("node", self.node.id()).finish_non_exhaustive()
    }
}

impl<L: Listener<Addr: Clone + Debug + Sync>> IntoFuture for Serve<L> {
    type Output = io::Result<()>;
    type IntoFuture = Task<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { node, listener, app, has_sessions, connections, tls, signal, before_drain, is_ending } =
            self;
        raise_file_limit();
        let listener = Tracked::new(listener, &connections, has_sessions).with_tls(tls);
        let app = app.layer(map_request(on_request::<L::Addr>));
        let serving = axum::serve(listener, app.into_make_service_with_connect_info::<Accepted<L::Addr>>())
            .into_future();
        Box::pin(async move {
            tokio::select! {
                result = serving => result,
                result = watch_signal(&node, signal) => result,
                result = shut_down(&node, &connections, before_drain, is_ending) => result,
            }
        })
    }
}

/// The state that all layers and listeners of a node share.
#[derive(Default)]
struct WebServer {
    handlers: Arc<RunningHandlers>,
    /// The POSTs that this server has begun to forward since the last batch of a shutdown. A closed poll ends its session, whose owner
    /// would then reject their messages.
    posts: Mutex<Scope>,
    keys: OnceLock<KeyRouting>,
    trackers: Mutex<Vec<Connections>>,
    /// Whether the shutdown has begun. Each call of [`serve`] has a receiver.
    is_ending: watch::Sender<bool>,
    ignores_signals: AtomicBool,
    has_warned_of_handlers: AtomicBool,
}

impl WebServer {
    fn of(node: &Node) -> Arc<Self> {
        let state = node.inner.application.web_server.get_or_init(|| Arc::new(Self::default()));
        Arc::clone(state).downcast().expect("only the line above sets it")
    }
}

/// Begins the shutdown at the signal. Returns only with an error.
async fn watch_signal(node: &Node, signal: Option<Task<()>>) -> io::Result<()> {
    if let Some(signal) = signal {
        signal.await;
        node.begin_shutdown();
    } else if !WebServer::of(node).ignores_signals.load(Ordering::Relaxed) {
        #[cfg(unix)]
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        #[cfg(not(unix))]
        let mut terminate = tokio::signal::windows::ctrl_break()?;
        tokio::select! {
            _ = terminate.recv() => {}
            result = ctrl_c() => result?,
        }
        node.begin_shutdown();
        tokio::time::sleep(REPEAT_TIME).await;
        ctrl_c().await?;
        return Err(io::Error::new(io::ErrorKind::Interrupted, "Ctrl-C has aborted the graceful shutdown"));
    }
    pending().await
}

async fn shut_down(
    node: &Node,
    connections: &Connections,
    before_drain: Task<()>,
    mut is_ending: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut stage = node.watch_stage();
    tokio::select! {
        _ = is_ending.wait_for(|is_ending| *is_ending) => {}
        // The application has drained or stopped the node itself, so its clients would miss all messages of other servers.
        _ = stage.wait_for(|stage| *stage >= Stage::Draining) => {}
    }
    node.leave();
    connections.stop_accepting();
    connections.close_in_slices(node).await;
    node.engine().keys.close().await;
    before_drain.await;
    drop(is_ending);
    WebServer::of(node).is_ending.closed().await;
    node.drain().await;
    if node.engine().keys.has_lost_work() {
        return Err(io::Error::other(
            "the shutdown has cut off the work of a key, or its release function has failed",
        ));
    }
    Ok(())
}

/// For the test harness, whose servers share one process.
#[doc(hidden)]
impl Node {
    /// Keeps [`serve`] from installing signal handlers.
    pub fn ignore_signals(&self) {
        WebServer::of(self).ignores_signals.store(true, Ordering::Relaxed);
    }

    /// Whether a call of [`serve`] has yet to close its clients.
    pub fn is_served(&self) -> bool {
        !WebServer::of(self).is_ending.is_closed()
    }

    /// Has the effect of the signal on every [`serve`] of this node.
    pub fn begin_shutdown(&self) {
        WebServer::of(self).is_ending.send_replace(true);
    }
}
