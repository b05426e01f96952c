//! Connections to other servers that wait for the next request of a session: a new one for each request costs more than the request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::base::hash::HashMap;
use crate::base::tasks;

/// How long a connection is kept for the next request.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The most connections that are kept. Each takes a place among the streams to its server.
const MAX_KEPT: usize = 4096;

/// All requests on one connection have the same session id, client address and method. A stream names the client only once, at its start.
/// A client sends messages (POST) while it waits for others (GET), so each method has a connection of its own.
pub(crate) type PooledConnection = (String, Option<IpAddr>, Method);

/// The connections that are kept, at most one for each way.
#[derive(Default)]
pub(crate) struct ConnectionPool(Mutex<Table>);

#[derive(Default)]
struct Table {
    connections: HashMap<PooledConnection, (SendRequest<Body>, Instant)>,
    /// Whether [`ConnectionPool::sweep`] runs.
    is_swept: bool,
}

impl ConnectionPool {
    /// Takes a connection, if there is one that can send a request now.
    pub(super) fn take(&self, way: &PooledConnection) -> Option<SendRequest<Body>> {
        let (connection, _) = self.0.lock().connections.remove(way)?;
        connection.is_ready().then_some(connection)
    }

    /// Keeps a connection whose answer has begun. At the limit the connection is dropped, and ends after its answer.
    pub(crate) fn keep(self: &Arc<Self>, way: PooledConnection, connection: SendRequest<Body>) {
        let mut idle = self.0.lock();
        if idle.connections.len() < MAX_KEPT {
            idle.connections.insert(way, (connection, Instant::now()));
            if !std::mem::replace(&mut idle.is_swept, true) {
                tasks::spawn(Arc::clone(self).sweep());
            }
        }
    }

    /// Ends connections that have waited for too long, until none is left.
    async fn sweep(self: Arc<Self>) {
        loop {
            sleep(IDLE_TIME / 5).await;
            let mut idle = self.0.lock();
            idle.connections.retain(|_, (_, since)| since.elapsed() < IDLE_TIME);
            if idle.connections.is_empty() {
                idle.is_swept = false;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http1::handshake;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_are_kept_for_a_while_and_have_a_limit() {
        let (kept, mut far) = (Arc::new(ConnectionPool::default()), Vec::new());
        let way = |number: usize| (number.to_string(), None, Method::GET);
        for number in 0..=MAX_KEPT {
            let (near, other) = duplex(64);
            let (connection, driver) = handshake(TokioIo::new(near)).await.unwrap();
            tokio::spawn(driver);
            kept.keep(way(number), connection);
            far.push(other);
        }
        sleep(IDLE_TIME / 2).await;
        assert!(kept.take(&way(MAX_KEPT)).is_none());
        let taken = kept.take(&way(0)).unwrap();
        assert!(kept.take(&way(0)).is_none(), "it serves one request at a time");

        // The others end.
        assert_eq!(far[1].read(&mut [0]).await.unwrap(), 0);
        assert!(kept.take(&way(1)).is_none());
        assert!(!taken.is_closed());
        while kept.0.lock().is_swept {
            sleep(IDLE_TIME).await;
        }
        kept.keep(way(0), taken);
        assert_eq!(far[0].read(&mut [0]).await.unwrap(), 0, "also after a pause");
    }
}
