//! Tracks client connections for axum servers, with or without Socket.IO. A connection is closed when its client stalls, and all
//! connections can be drained in batches when the server leaves. [`serve`](crate::serve()) does all of this; the parts are for other setups:
//!
//! ```no_run
//! # async fn doc(node: roomcast::Node, app: axum::Router) -> std::io::Result<()> {
//! use roomcast::connections::Connections;
//!
//! let connections = Connections::of(&node);
//! let listener = connections.listener(tokio::net::TcpListener::bind("0.0.0.0:3000").await?);
//! // Around Socket.IO's layer, this forwards long-polling requests to the server of their session.
//! let app = app.layer(roomcast::any_server(&node));
//! tokio::spawn(async move { axum::serve(listener, app).await });
//!
//! tokio::signal::ctrl_c().await?;
//! node.leave(); // The server is no longer ready.
//! connections.stop_accepting();
//! connections.close_in_slices(&node).await; // The clients reconnect to other servers, a few at a time.
//! node.drain().await; // The other servers get what is queued.
//! # Ok(())
//! # }
//! ```
//!
//! A client that stops reading can keep its TCP connection open. Its Socket.IO server then waits forever to write to it, and retains its
//! whole backlog. This module closes such a connection after [20 s](Connections::write_timeout).
//!
//! To the client, a connection closed by this module looks like a network error, so it reconnects automatically. The official Socket.IO
//! client reconnects after a `transport close`, but not after a server-side disconnect (`io server disconnect`).

pub(crate) mod accept_queue;
pub(crate) mod backlog_end;
mod batches;
pub(crate) mod first_request;
mod frames;
mod halves;
pub(crate) mod hang_up;
mod listener;
mod read_progress;
mod shutdown;
mod tls;
mod turns;

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::serve::Listener;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

pub use self::halves::{Connection, Reader, Writer};
use self::halves::{Io, Source};
use self::hang_up::HangUp;
pub use self::listener::Tracked;
use self::turns::Line;
use super::WebServer;
use super::running::RunningHandlers;
use crate::engine::Engine;
use crate::engine::forwarding::Forwarder;
use crate::engine::router::Router;
use crate::engine::stats::counters::Warning;
use crate::node::Node;
use crate::node::application::Application;
use crate::peers::peer::count;

/// How long a client may stall. Equals socketioxide's ping timeout.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// With a shorter timeout, the process could not distinguish a stalled client from a stall of its own.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The open connections of one or several listeners. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Connections {
    open: Arc<Mutex<Open>>,
    /// Whether the listeners are to close. Each has a receiver until it has passed on its last connection.
    closed: Arc<watch::Sender<bool>>,
    write_timeout: Duration,
    line: Line,
    /// For the metrics.
    router: Weak<Router>,
    /// The source of forwarded connections.
    forwarder: Weak<Forwarder>,
    /// Holds the client backlogs, and signals when a newer process displaces this server.
    engine: Weak<Engine>,
    application: Weak<Application>,
    handlers: Weak<RunningHandlers>,
}

/// The open connections, the oldest first.
#[derive(Debug, Default)]
struct Open {
    next: u64,
    closers: BTreeMap<u64, oneshot::Sender<HangUp>>,
    /// How many stalled connections were closed since the last warning.
    stuck: u64,
    warning: Warning,
    /// Counts the WebSockets that are ending because their forwarding server does.
    flushing: HangUp,
}

impl Open {
    fn flush(&mut self, number: u64, limit: Duration) {
        if let Some(closer) = self.closers.remove(&number) {
            // It fails if the connection has ended.
            let _ = closer.send(self.flushing.within(limit));
        }
    }
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            open: Arc::default(),
            closed: Arc::default(),
            write_timeout: WRITE_TIMEOUT,
            line: Line::default(),
            router: Weak::new(),
            forwarder: Weak::new(),
            engine: Weak::new(),
            application: Weak::new(),
            handlers: Weak::new(),
        }
    }
}

impl Connections {
    /// Creates an empty tracker. Stalled clients are logged, but not counted in any metric.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty tracker for `node`. Stalled clients are logged, and counted in its `roomcast_stuck_clients_total` metric.
    /// Connections are also closed if a newer process takes the node's id and, with [`any_server`](crate::any_server), when backlogs reach
    /// [`Config::client_memory_bytes`](crate::Config::client_memory_bytes).
    ///
    /// Each call creates another tracker. Keep the one that wraps your listener, or a clone of it, for the shutdown.
    pub fn of(node: &Node) -> Self {
        node.inner.application.expect_listener();
        let (router, forwarder) = (&node.engine().router, node.forwarder());
        let server = WebServer::of(node);
        let connections = Self {
            router: Arc::downgrade(router),
            forwarder: Arc::downgrade(forwarder),
            engine: Arc::downgrade(node.engine()),
            application: Arc::downgrade(&node.inner.application),
            handlers: Arc::downgrade(&server.handlers),
            ..Self::default()
        };
        let mut trackers = server.trackers.lock();
        trackers.retain(|it| Arc::strong_count(&it.open) > 1);
        trackers.push(connections.clone());
        connections
    }

    /// For the test harness: the trackers that [`of`](Self::of) has created for `node`.
    #[doc(hidden)]
    pub fn all_of(node: &Node) -> Vec<Self> {
        WebServer::of(node).trackers.lock().clone()
    }

    /// How long a client may stall, that is, read none of the pending data. Its connection is then closed, which frees its backlog. Default
    /// is 20 s, like socketioxide's `ping_timeout`: change both together. The minimum is 100 ms.
    ///
    /// The value applies to listeners created afterwards. A client that reads slowly keeps its connection. A connection that another server
    /// forwards has 60 s more, so that it outlasts an outage between the two; that server applies its own timeout to the client.
    ///
    /// It applies to every connection of the listener, not only to Socket.IO: a download is also aborted if its user pauses it for longer.
    /// If the app serves downloads, raise the timeout or serve them on a listener without `Connections`. Stalled clients then hold memory
    /// for longer.
    pub fn write_timeout(self, write_timeout: Duration) -> Self {
        Self { write_timeout: write_timeout.max(MIN_TIMEOUT), ..self }
    }

    /// Wraps a listener so that its connections are tracked, and have `TCP_NODELAY` if they are plain TCP. Cost: about 500 bytes per connection.
    ///
    /// If the app uses `ConnectInfo`, add `.tap_io(|_| {})` from `axum::serve::ListenerExt`: axum only knows the addresses of its own
    /// listener types.
    ///
    /// With [`of`](Self::of), the first listener in use also yields the connections that other servers [forward](crate::any_server). Each
    /// of them cancels and restarts the inner listener's `accept`, so a TLS listener should run its handshakes in separate tasks.
    /// The same holds for a listener that reads the PROXY protocol, which axum does not parse.
    /// `/readyz` fails while all listeners of the node are closed or dropped.
    pub fn listener<L: Listener>(&self, listener: L) -> Tracked<L> {
        Tracked::new(listener, self, Arc::default())
    }

    /// The number of open connections.
    pub fn count(&self) -> usize {
        self.open.lock().closers.len()
    }

    /// Closes the listeners. Open connections stay, and the operating system refuses new ones. A listener
    /// first passes on those in its accept queue. Forwarded requests for this server's sessions are accepted until [`Node::drain`].
    pub fn stop_accepting(&self) {
        self.closed.send_replace(true);
    }

    /// Closes up to `count` connections at once, the oldest first. Returns how many.
    ///
    /// Clients miss the messages that are still queued in the server, and possibly those that they have not read yet.
    pub fn close(&self, count: usize) -> usize {
        // Dropping the closers wakes the readers, which then end.
        self.take_closers(count).len()
    }

    /// Begins the graceful end of up to `count` connections. Returns how many.
    fn hang_up(&self, count: usize, hang_up: &HangUp) -> usize {
        let closers = self.take_closers(count);
        let count = closers.len();
        for closer in closers {
            // It fails if the connection has ended.
            let _ = closer.send(hang_up.clone());
        }
        count
    }

    fn take_closers(&self, count: usize) -> Vec<oneshot::Sender<HangUp>> {
        let mut open = self.open.lock();
        std::iter::from_fn(|| Some(open.closers.pop_first()?.1)).take(count).collect()
    }

    /// `I` is the type that the listener accepts. `io` may also be TLS on that, or a forwarded stream.
    fn track<I: Io>(&self, io: impl Io, source: Source) -> Connection<I> {
        let (closer, closing) = oneshot::channel();
        let mut open = self.open.lock();
        let number = open.next;
        open.next += 1;
        open.closers.insert(number, closer);
        drop(open);
        halves::split(io, source, closing, number, self)
    }

    /// Closes a stalled client's connection.
    fn close_stalled(&self, number: u64) {
        let mut open = self.open.lock();
        // Dropping the closer wakes the reader, which then ends.
        open.closers.remove(&number);
        open.stuck += 1;
        let clients = if open.warning.is_due() { take(&mut open.stuck) } else { 0 };
        drop(open);
        let router = self.router.upgrade();
        if let Some(router) = &router {
            count(&router.counters.stuck_clients, 1);
        }
        if clients > 0 {
            let node = router.as_ref().map(|router| tracing::field::display(&router.id));
            let seconds = self.write_timeout.as_secs_f32();
            tracing::warn!(
                node,
                clients,
                seconds,
                "closed connections of stalled clients that read nothing for too long"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    mod serve;

    use std::io;
    use std::pin::pin;
    use std::sync::atomic::Ordering;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::{Instant, advance, sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn close_ends_the_oldest_connections_first() {
        let connections = Connections::new();
        let addr = ("127.0.0.1", crate::tests::reserve_ports());
        let mut listener = connections.listener(TcpListener::bind(addr).await.unwrap());
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            near.push(TcpStream::connect(addr).await.unwrap());
            far.push(listener.accept().await.0);
        }
        near[0].write_all(b"a").await.unwrap();
        assert_eq!(far[0].read_u8().await.unwrap(), b'a');
        assert_eq!((connections.count(), connections.close(2), connections.count()), (3, 2, 1));
        for closed in &mut far[..2] {
            assert_eq!(closed.read(&mut [0; 8]).await.unwrap(), 0);
            closed.write_all(b"last words").await.unwrap();
        }
        near[2].write_all(b"b").await.unwrap();
        assert_eq!(far[2].read_u8().await.unwrap(), b'b', "the others go on");
        drop(far);
        assert_eq!((connections.count(), connections.close(usize::MAX)), (0, 0));
        let mut received = String::new();
        near[1].read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "last words");

        connections.stop_accepting();
        // The port closes only while it is polled, and ignores handshakes until then.
        while !connections.closed.is_closed() {
            assert!(timeout(Duration::from_millis(50), listener.accept()).await.is_err());
        }
        assert!(TcpStream::connect(addr).await.is_err());
    }

    #[tokio::test]
    async fn a_closed_listener_passes_on_its_accept_queue() {
        let listener = passes_on_its_queue(TcpListener::bind("127.0.0.1:0").await.unwrap()).await;
        assert!(listener.local_addr().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrapped_listener_passes_on_its_accept_queue_without_delays_for_small_writes() {
        let (copy, copies) = std::sync::mpsc::channel();
        let tap =
            move |tcp: &mut TcpStream| copy.send(socket2::SockRef::from(&*tcp).try_clone().unwrap()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(
            accept_queue::AcceptQueue::find(listener.local_addr().unwrap()).is_some(),
            cfg!(target_os = "linux")
        );
        passes_on_its_queue(axum::serve::ListenerExt::tap_io(listener, tap)).await;
        assert_eq!(copies.try_iter().filter(|socket| socket.tcp_nodelay().unwrap()).count(), 20);
    }

    async fn passes_on_its_queue<L: Listener<Addr = std::net::SocketAddr>>(listener: L) -> Tracked<L> {
        let connections = Connections::new();
        let mut listener = connections.listener(listener);
        let mut clients = Vec::new();
        for _ in 0..20 {
            clients.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        }
        connections.stop_accepting();
        for client in clients {
            let (_, addr) = timeout(Duration::from_secs(60), listener.accept()).await.unwrap();
            assert_eq!(addr, client.local_addr().unwrap());
        }
        listener
    }

    #[tokio::test]
    async fn draining_a_tracker_that_never_had_a_connection_warns_of_remaining_clients() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let chat = node.namespace("/").unwrap();
        let _client = chat.connect(|_| ());
        tokio::time::pause();
        let warns = async |connections: Connections| {
            crate::tests::log_of(connections.close_in_slices(&node))
                .await
                .contains("has never tracked a connection")
        };
        assert!(warns(Connections::of(&node)).await);
        let used = Connections::of(&node);
        let _connection = used.track::<tokio::io::DuplexStream>(duplex(4).0, Source::Client);
        assert!(!warns(used).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_is_disconnected_after_the_write_timeout() {
        let engine = crate::engine::tests::server("a", 100, 100);
        let connections = Connections { router: Arc::downgrade(&engine.router), ..Connections::new() };
        let (mut near, far) = duplex(4);
        let mut far = connections.track::<tokio::io::DuplexStream>(far, Source::Client);
        far.write_all(b"full").await.unwrap();

        // The client reads slowly, but it reads.
        for _ in 0..3 {
            let slow = async {
                sleep(WRITE_TIMEOUT * 3 / 4).await;
                near.read_u8().await.unwrap()
            };
            tokio::join!(slow, async { far.write_all(b"!").await.unwrap() });
        }
        // This process stalls for a minute, not the client.
        {
            let mut write = pin!(far.write_all(b"?"));
            assert!(timeout(WRITE_TIMEOUT / 2, &mut write).await.is_err());
            advance(Duration::from_secs(60)).await;
            assert!(timeout(WRITE_TIMEOUT / 4, &mut write).await.is_err());
        }
        let since = Instant::now();
        assert_eq!(far.write_all(b"more").await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(since.elapsed() <= WRITE_TIMEOUT, "{:?}", since.elapsed());

        assert_eq!(far.read(&mut [0; 8]).await.unwrap(), 0, "the reader sees EOF");
        far.write_all(b"what waits in a queue above").await.unwrap();
        assert_eq!(connections.count(), 0);
        assert_eq!(engine.router.counters.stuck_clients.load(Ordering::Relaxed), 1);
    }
}
