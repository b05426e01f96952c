//! The accept loop of the status port. Probes are served even when other connections fill the port, or when the process has run out of
//! file descriptors. Otherwise a server that still serves its clients would be restarted.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse;
use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use socket2::Socket;
use tokio::io::{copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::base::tcp_port::{Connections, GRACE, Proof};
use crate::node::files::spare_file;
use crate::node::request_limits::{Limit, RequestLimits};

/// The limit for probes and connections without a request. At the limit, the oldest of the latter is evicted, or else the new one waits.
/// Other requests have [`RequestLimits`]. A busy backend opens all connections of a burst before it writes to the first.
const MAX_CONNECTIONS: usize = 512;
/// The limit for connections whose refused body is being discarded. Further ones are closed at once.
const MAX_LINGERING: usize = 64;
/// The deadline for a connection, from its start to the end of the response. The connection is then closed.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of the request headers, in bytes.
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// The number of spare file descriptors. They are closed to make room for connections when the process runs out of descriptors.
const SPARE_FILES: usize = 16;
/// How long a deferring process leaves a connection to the other processes with the same socket.
const DEFERRAL: Duration = Duration::from_millis(250);

/// Serves connections until `router` returns `None`.
pub(super) async fn accept(
    listener: TcpListener,
    limits: Arc<RequestLimits>,
    router: impl Fn() -> Option<Router>,
    defers: impl Fn() -> bool + Sync,
) {
    accept_into(&mut Connections::default(), listener, limits, router, defers).await;
}

async fn accept_into(
    connections: &mut Connections,
    listener: TcpListener,
    limits: Arc<RequestLimits>,
    router: impl Fn() -> Option<Router>,
    defers: impl Fn() -> bool + Sync,
) {
    let port = Arc::new(Port { limits, exempt: Arc::default(), lingering: Semaphore::new(MAX_LINGERING) });
    let mut spares = Vec::new();
    let refill = |spares: &mut Vec<Socket>| {
        while spares.len() < SPARE_FILES
            && let Ok(spare) = spare_file()
        {
            spares.push(spare);
        }
    };
    refill(&mut spares);
    loop {
        tokio::select! {
            accepted = next(&listener, &defers) => match accepted {
                Ok((stream, _)) => {
                    while connections.len() >= MAX_CONNECTIONS + Arc::strong_count(&port.exempt) - 1 {
                        connections.make_room().await;
                    }
                    let Some(router) = router() else { return };
                    connections.spawn(|proof| Arc::clone(&port).serve(stream, router, proof));
                }
                Err(error) if is_of_one_connection(&error) => {}
                // Closing a spare descriptor lets the next attempt succeed.
                Err(_) if spares.pop().is_some() => {}
                Err(_) => connections.make_room().await,
            },
            // Client connections may take the freed descriptor, so the spares are refilled immediately.
            Some(()) = connections.join_next() => refill(&mut spares),
            () = sleep(GRACE), if spares.len() < SPARE_FILES => refill(&mut spares),
        }
    }
}

/// Accepts a connection. While `defers` holds, it only looks for one after each [`DEFERRAL`]. Cancel safe.
async fn next(
    listener: &TcpListener,
    defers: &(impl Fn() -> bool + Sync),
) -> io::Result<(TcpStream, SocketAddr)> {
    loop {
        // Connections that no other process has taken are accepted one after another.
        if let Poll::Ready(accepted) = poll_fn(|cx| Poll::Ready(listener.poll_accept(cx))).await {
            return accepted;
        }
        let eager =
            poll_fn(|cx| if defers() { Poll::Ready(None) } else { listener.poll_accept(cx).map(Some) });
        if let Some(accepted) = eager.await {
            return accepted;
        }
        sleep(DEFERRAL).await;
    }
}

/// Whether the error affects only this connection, because the remote side closed it before it was accepted.
fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// What the connections of a listener share.
struct Port {
    limits: Arc<RequestLimits>,
    /// Each connection that another limit than [`MAX_CONNECTIONS`] covers holds a clone.
    exempt: Arc<()>,
    lingering: Semaphore,
}

impl Port {
    async fn serve(self: Arc<Self>, mut stream: TcpStream, router: Router, proof: Proof) {
        let service = TowerToHyperService::new(router);
        // Held until the response is written, which takes long for a client that does not read.
        let (admission, has_unread_body) = (OnceLock::new(), AtomicBool::new(false));
        let respond = async |request: Request<Incoming>| {
            proof.give();
            has_unread_body.store(!request.body().is_end_stream(), Ordering::Relaxed);
            if let Some(limit) = self.limit(request.uri().path()) {
                match limit.enter().await {
                    Ok(permit) => _ = admission.set((permit, Arc::clone(&self.exempt))),
                    Err(busy) => return Ok(busy.into_response()),
                }
            }
            let response = service.call(request).await?;
            has_unread_body.fetch_and(!response.status().is_success(), Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        };
        let mut server = http1::Builder::new();
        // With one request per connection, a single deadline covers every kind of slow client.
        server.keep_alive(false).half_close(true).max_buf_size(MAX_HEADER_BYTES);
        let connection = server.serve_connection(TokioIo::new(&mut stream), service_fn(&respond));
        let _ = timeout(CONNECTION_TIMEOUT, connection).await;
        drop(admission);
        // A close with unread data resets the connection, and a client that is still sending would never read the error.
        if has_unread_body.into_inner()
            && let Ok(_permit) = self.lingering.try_acquire()
        {
            let _exempt = Arc::clone(&self.exempt);
            let _ = timeout(CONNECTION_TIMEOUT, copy(&mut stream, &mut sink())).await;
        }
    }

    fn limit(&self, path: &str) -> Option<&Limit> {
        match path {
            "/startupz" | "/livez" | "/readyz" => None,
            "/emit" => Some(&self.limits.emits),
            "/cluster" => Some(&self.limits.surveys),
            _ => Some(&self.limits.reports),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn closed_connections_leave_no_state_behind() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let router = Router::new().route("/", axum::routing::get("ok"));
        let mut connections = Connections::default();
        let probes = async {
            for _ in 0..200 {
                let mut probe = TcpStream::connect(addr).await.unwrap();
                probe.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
                let mut response = String::new();
                probe.read_to_string(&mut response).await.unwrap();
                assert!(response.ends_with("ok"), "{response}");
            }
        };
        tokio::select! {
            () = accept_into(&mut connections, listener, Arc::default(), || Some(router.clone()), || false) => unreachable!(),
            () = probes => {}
        }
        assert!(connections.handles() < 10, "{}", connections.handles());
    }
}
