//! A pool of idle HTTP connections to other servers, each reserved for the next request of one session. Opening a connection per request
//! would cost more than the request itself.
//!
//! A default client upgrades after one POST and two polls. Its connections are not pooled, because in a storm of connects they would take more
//! memory than the sessions.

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
/// The maximum number of keys. Each pooled connection counts against the stream limit for its server.
const MAX_IDLE: usize = 4096;
/// The connections of a key's first requests are not pooled.
const UNPOOLED_REQUESTS: usize = 2;

/// All requests on one connection have the same session id, client host and method. A stream carries the client address only once, in
/// its header. A client sends messages (POST) while its poll (GET) is pending, so each method has its own connection.
pub(crate) type PoolKey = (String, Option<String>, Method);

/// The idle connections, at most one per key.
#[derive(Default)]
pub(crate) struct ConnectionPool(Mutex<Table>);

#[derive(Default)]
struct Table {
    entries: HashMap<PoolKey, Entry>,
    /// Whether [`ConnectionPool::sweep`] runs.
    is_swept: bool,
}

struct Entry {
    requests: usize,
    connection: Option<SendRequest<Body>>,
    used: Instant,
}

impl ConnectionPool {
    /// Takes a connection, if there is one that can send a request now.
    pub(super) fn take(&self, key: &PoolKey) -> Option<SendRequest<Body>> {
        let connection = self.0.lock().entries.get_mut(key)?.connection.take()?;
        connection.is_ready().then_some(connection)
    }

    /// Offers a connection whose response has begun. If it is not pooled, it closes after its response.
    pub(crate) fn keep(self: &Arc<Self>, key: PoolKey, connection: SendRequest<Body>) {
        let mut table = self.0.lock();
        let requests = table.entries.get(&key).map_or(0, |entry| entry.requests);
        if requests > 0 || table.entries.len() < MAX_IDLE {
            let connection = (requests >= UNPOOLED_REQUESTS).then_some(connection);
            table.entries.insert(key, Entry { requests: requests + 1, connection, used: Instant::now() });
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
            table.entries.retain(|_, entry| entry.used.elapsed() < IDLE_TIMEOUT);
            if table.entries.is_empty() {
                table.is_swept = false;
                return;
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use hyper::client::conn::http1::handshake;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;

    /// Offers connections until one can be pooled, and returns the far end of that one.
    pub(crate) async fn fill(pool: &Arc<ConnectionPool>, key: PoolKey) -> DuplexStream {
        for _ in 0..UNPOOLED_REQUESTS {
            let _far = offer(pool, key.clone()).await;
            assert!(pool.take(&key).is_none());
        }
        offer(pool, key).await
    }

    async fn offer(pool: &Arc<ConnectionPool>, key: PoolKey) -> DuplexStream {
        let (near, far) = duplex(64);
        let (mut connection, driver) = handshake(TokioIo::new(near)).await.unwrap();
        tokio::spawn(driver);
        connection.ready().await.unwrap();
        pool.keep(key, connection);
        far
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_expire_and_are_limited() {
        let (pool, mut far) = (Arc::new(ConnectionPool::default()), Vec::new());
        let key = |number: usize| (number.to_string(), None, Method::GET);
        for number in 0..=MAX_IDLE {
            far.push(fill(&pool, key(number)).await);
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
        assert_eq!(fill(&pool, key(0)).await.read(&mut [0]).await.unwrap(), 0, "also after a pause");
    }
}
