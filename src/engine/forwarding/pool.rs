//! A pool of idle HTTP connections to other servers, each reserved for the next request of one session. Opening a connection per request
//! would cost more than the request itself.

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

/// How long an idle connection stays in the pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of pooled connections. Each counts against the stream limit for its server.
const MAX_IDLE: usize = 4096;

/// All requests on one connection have the same session id, client address and method. A stream carries the client address only once, in
/// its header. A client sends messages (POST) while its poll (GET) is pending, so each method has its own connection.
pub(crate) type PoolKey = (String, Option<IpAddr>, Method);

/// The idle connections, at most one per key.
#[derive(Default)]
pub(crate) struct ConnectionPool(Mutex<Table>);

#[derive(Default)]
struct Table {
    connections: HashMap<PoolKey, (SendRequest<Body>, Instant)>,
    /// Whether [`ConnectionPool::sweep`] runs.
    is_swept: bool,
}

impl ConnectionPool {
    /// Takes a connection, if there is one that can send a request now.
    pub(super) fn take(&self, key: &PoolKey) -> Option<SendRequest<Body>> {
        let (connection, _) = self.0.lock().connections.remove(key)?;
        connection.is_ready().then_some(connection)
    }

    /// Pools a connection whose response has begun. At the limit, the connection is dropped and closes after its response.
    pub(crate) fn keep(self: &Arc<Self>, key: PoolKey, connection: SendRequest<Body>) {
        let mut table = self.0.lock();
        if table.connections.len() < MAX_IDLE {
            table.connections.insert(key, (connection, Instant::now()));
            if !std::mem::replace(&mut table.is_swept, true) {
                tasks::spawn(Arc::clone(self).sweep());
            }
        }
    }

    /// Closes connections after their idle timeout, until the pool is empty.
    async fn sweep(self: Arc<Self>) {
        loop {
            sleep(IDLE_TIMEOUT / 5).await;
            let mut table = self.0.lock();
            table.connections.retain(|_, (_, since)| since.elapsed() < IDLE_TIMEOUT);
            if table.connections.is_empty() {
                table.is_swept = false;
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
    async fn idle_connections_expire_and_are_limited() {
        let (pool, mut far) = (Arc::new(ConnectionPool::default()), Vec::new());
        let key = |number: usize| (number.to_string(), None, Method::GET);
        for number in 0..=MAX_IDLE {
            let (near, other) = duplex(64);
            let (connection, driver) = handshake(TokioIo::new(near)).await.unwrap();
            tokio::spawn(driver);
            pool.keep(key(number), connection);
            far.push(other);
        }
        sleep(IDLE_TIMEOUT / 2).await;
        assert!(pool.take(&key(MAX_IDLE)).is_none());
        let taken = pool.take(&key(0)).unwrap();
        assert!(pool.take(&key(0)).is_none(), "it serves one request at a time");

        // The other connections time out.
        assert_eq!(far[1].read(&mut [0]).await.unwrap(), 0);
        assert!(pool.take(&key(1)).is_none());
        assert!(!taken.is_closed());
        while pool.0.lock().is_swept {
            sleep(IDLE_TIMEOUT).await;
        }
        pool.keep(key(0), taken);
        assert_eq!(far[0].read(&mut [0]).await.unwrap(), 0, "also after a pause");
    }
}
