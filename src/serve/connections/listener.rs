//! A listener that accepts client connections, and connections forwarded by other servers.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use rustls::ServerConfig;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::accept_queue::{AcceptQueue, HANDSHAKE_TIME};
use super::first_request::Accepted;
use super::halves::Source;
use super::tls::Tls;
use super::{Connection, Connections};
use crate::engine::forwarding::Incoming;
use crate::node::application::listeners::ListenerGuard;

/// TCP keepalive: once a connection has been idle for this time, the operating system probes the client periodically. It closes the
/// connection after a few minutes without a response.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(15));
/// How long a [`Wrapped`] listener goes on accepting, if connections keep arriving.
const WRAPPED_TIME: Duration = Duration::from_millis(750);
/// Stands for a forwarded client without an address, such as one of a Unix socket.
const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A listener whose connections are tracked by [`Connections`].
#[derive(Debug)]
pub struct Tracked<L> {
    /// `None` when it is closed.
    listener: Option<L>,
    /// Keeps the server ready while the listener is open.
    guard: Option<ListenerGuard>,
    /// Connections forwarded by other servers, with the client addresses.
    forwarded: Option<mpsc::Receiver<Incoming>>,
    /// `None` when the listener has closed, and has passed on its last connection.
    closed: Option<watch::Receiver<bool>>,
    /// The socket of a closed listener, until the time at which its connections move to `late`.
    queue: Option<(Instant, AcceptQueue)>,
    late: VecDeque<(TcpStream, SocketAddr)>,
    wrapped: Option<Wrapped<L>>,
    /// The address of a Unix listener that has closed.
    #[cfg(unix)]
    unix_addr: Option<std::os::unix::net::SocketAddr>,
    tls: Option<Arc<ServerConfig>>,
    is_displaced: Option<watch::Receiver<bool>>,
    connections: Connections,
}

/// A closed listener of another type than `TcpListener`. It empties its accept queue itself, because it may prepare or refuse connections.
#[derive(Debug)]
struct Wrapped<L> {
    listener: L,
    /// Keeps new connections out of the queue.
    _filter: Option<AcceptQueue>,
    until: Instant,
}

impl<L> Tracked<L> {
    /// Forwarded connections prefer a listener whose app `has_sessions`.
    pub(crate) fn new(listener: L, connections: &Connections, has_sessions: Arc<AtomicBool>) -> Self {
        Self {
            listener: Some(listener),
            guard: connections.application.upgrade().map(|application| application.add_listener()),
            forwarded: connections.forwarder.upgrade().map(|forwarded| forwarded.listen_for(has_sessions)),
            closed: Some(connections.closed.subscribe()),
            queue: None,
            late: VecDeque::new(),
            wrapped: None,
            #[cfg(unix)]
            unix_addr: None,
            tls: None,
            is_displaced: connections.engine.upgrade().map(|engine| engine.is_displaced.subscribe()),
            connections: connections.clone(),
        }
    }

    /// Forwarded connections stay plain: the other server has terminated their TLS.
    pub(crate) fn with_tls(self, tls: Option<Arc<ServerConfig>>) -> Self {
        Self { tls, ..self }
    }
}

impl<L: Listener> Tracked<L> {
    fn close(&mut self) {
        self.guard = None;
        let Some(listener) = self.listener.take() else { return };
        if (&listener as &dyn Any).is::<TcpListener>() {
            let socket = cast::<TcpListener>(listener).and_then(|it| it.into_std().ok());
            self.queue = socket
                .map(|it| AcceptQueue::new(it.into()))
                .map(|queue| (Instant::now() + queue.pause(), queue));
        } else {
            #[cfg(unix)]
            {
                self.unix_addr =
                    listener.local_addr().ok().and_then(cast::<tokio::net::unix::SocketAddr>).map(Into::into);
            }
            let _filter = listener.local_addr().ok().and_then(cast).and_then(AcceptQueue::find);
            self.wrapped = Some(Wrapped { listener, _filter, until: Instant::now() + WRAPPED_TIME });
        }
    }

    /// The next connection from the accept queue of a closed listener.
    async fn next_late(&mut self) -> Option<(L::Io, L::Addr)> {
        if let Some(Wrapped { listener, until, .. }) = &mut self.wrapped
            && Instant::now() < *until
            && let Ok(accepted) = timeout(HANDSHAKE_TIME, listener.accept()).await
        {
            return Some(accepted);
        }
        self.wrapped = None;
        if let Some((time, _)) = self.queue {
            sleep_until(time).await;
        }
        if let Some((_, queue)) = self.queue.take() {
            let accepted = queue.close().into_iter();
            self.late = accepted
                .filter_map(|(io, addr)| Some((TcpStream::from_std(io.into()).ok()?, addr.as_socket()?)))
                .collect();
        }
        self.late.pop_front().and_then(cast)
    }

    /// Forwarded connections still arrive after the listener has closed.
    fn own_addr(&self) -> Option<L::Addr> {
        #[cfg(unix)]
        if let Some(addr) = self.unix_addr.clone() {
            return cast(tokio::net::unix::SocketAddr::from(addr));
        }
        self.local_addr().ok()
    }

    fn track_accepted(&self, io: L::Io) -> Connection<L::Io> {
        // These calls fail if the connection is already closed.
        if let Some(tcp) = (&io as &dyn Any).downcast_ref::<TcpStream>() {
            let _ = tcp.set_nodelay(true);
            let socket = SockRef::from(tcp);
            // Keep the user's own keepalive settings.
            if matches!(socket.keepalive(), Ok(false)) {
                let _ = socket.set_tcp_keepalive(&KEEPALIVE);
            }
        }
        match &self.tls {
            Some(config) => self.connections.track(Tls::accept(config, io), Source::Client),
            None => self.connections.track(io, Source::Client),
        }
    }
}

impl<L: Listener> Listener for Tracked<L> {
    type Io = Connection<L::Io>;
    type Addr = L::Addr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            if self.listener.is_none() {
                if let Some((io, addr)) = self.next_late().await {
                    return (self.track_accepted(io), addr);
                }
                self.closed = None;
            }
            let (listener, forwarded, closed) = (&mut self.listener, &mut self.forwarded, &mut self.closed);
            let displaced = async {
                let is_displaced = self.is_displaced.as_mut()?;
                is_displaced.changed().await.ok()?;
                Some(*is_displaced.borrow())
            };
            tokio::select! {
                Some(is_displaced) = displaced => {
                    self.connections.close(if is_displaced { usize::MAX } else { 0 });
                }
                Some(()) = async { closed.as_mut()?.wait_for(|closed| *closed).await.ok().map(drop) } => self.close(),
                Some((io, addr)) = async { Some(listener.as_mut()?.accept().await) } => {
                    return (self.track_accepted(io), addr);
                }
                Some((mut stream, client)) = async { forwarded.as_mut()?.recv().await } => {
                    stream.is_served = true;
                    // The layer takes its own use of the key.
                    stream.key_use = None;
                    let source = Source::Forwarded(stream.admission.take());
                    let client = client.map_or(NO_ADDRESS, SocketAddr::from);
                    // If the listener has a different address type, its local address is used.
                    if let Some(addr) = cast(client).or_else(|| self.own_addr()) {
                        return (self.connections.track(stream, source), addr);
                    }
                }
                else => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        let closed = || io::Error::new(io::ErrorKind::NotConnected, "the listener is closed");
        self.listener.as_ref().ok_or_else(closed)?.local_addr()
    }
}

/// The value, if it has the type `T`.
fn cast<T: Any>(value: impl Any) -> Option<T> {
    (Box::new(value) as Box<dyn Any>).downcast().ok().map(|value| *value)
}

impl<L: Listener<Addr: Clone + Sync>> Connected<IncomingStream<'_, Tracked<L>>> for Accepted<L::Addr> {
    fn connect_info(stream: IncomingStream<'_, Tracked<L>>) -> Self {
        Self::new(stream.remote_addr().clone(), stream.io().reader().first_head.as_ref())
    }
}
