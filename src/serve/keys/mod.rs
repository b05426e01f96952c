//! [`Keys`] for a Rust server: its settings, claims and adoptions. [`holder`] follows the clients and requests of the held keys, and the
//! [layer](super::layer) routes them.

pub(super) mod holder;
mod key_of;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use tokio::runtime::Handle;

use self::holder::{Holder, OnRelease};
use self::key_of::KeyOf;
use super::WebServer;
use crate::engine::keys::{self, Key, KeyError, KeySettings, ReleaseReason};
use crate::node::Node;

/// Gives each key, such as the id of a game or a document, to one process of the cluster. [`serve`](crate::serve()) sends all of a key's
/// clients and HTTP requests to that *holder*, which can therefore keep the key's state in memory. Cheap to clone.
///
/// ```no_run
/// # async fn save(game: &str) -> std::io::Result<()> { Ok(()) }
/// # fn forget(game: &str) {}
/// # async fn doc(node: roomcast::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use roomcast::{Keys, ReleaseReason};
///
/// let on_release = async |game: String, reason| {
///     if reason != ReleaseReason::Conflict {
///         save(&game).await?;
///     }
///     forget(&game);
///     Ok(())
/// };
/// let keys = Keys::builder(on_release).key_of_parameter("game").start(&node)?;
/// if keys.claim("cleanup").await? {
///     // Only one process gets here.
/// }
/// # Ok(())
/// # }
/// ```
///
/// While no outage lasts longer than the resume window (15 s), at most one process holds a key. The next holder begins only after the
/// release function has ended, or the process has. After a longer outage, two can hold a key; when they meet, the older one is released
/// with [`ReleaseReason::Conflict`]. No state moves, and a key is no lock.
///
/// A key is also in use while a client's handler runs, if that is `ordered`, a disconnect handler, or takes roomcast's `SocketRef`. That argument
/// counts until it is dropped, so store only a clone of it.
#[derive(Clone)]
pub struct Keys(Arc<keys::Keys>);

/// The settings of [`Keys`].
#[must_use = "no request is routed by key until `start`"]
pub struct KeysBuilder {
    on_release: Box<OnRelease>,
    key_of: Option<KeyOf>,
    idle_time: Duration,
    rebalances: bool,
}

/// What the layer needs to route by key.
pub(super) struct KeyRouting {
    key_of: KeyOf,
    pub(super) keys: Arc<keys::Keys>,
    pub(super) drain_timeout: Duration,
}

impl Keys {
    /// `on_release` is awaited when the clients and requests of a key have ended, and before another process can take it. It saves the
    /// key's state, unless the reason is a conflict, and drops it. The clients' disconnect handlers run afterwards. At most 64 calls run
    /// at a time. If it fails or panics, the key stays, except in a shutdown or a conflict.
    pub fn builder<F, R>(on_release: F) -> KeysBuilder
    where
        F: FnOnce(String, ReleaseReason) -> R + Clone + Send + Sync + 'static,
        R: Future<Output = Result<(), Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let on_release: Box<OnRelease> = Box::new(move |key, reason| {
            let on_release = on_release.clone();
            Box::pin(async move { on_release(key, reason).await.map_err(|error| error.to_string()) })
        });
        KeysBuilder { on_release, key_of: None, idle_time: Duration::from_secs(60), rebalances: false }
    }

    /// Whether this process holds the key. It takes a free one, and renews the idle time of its own. A timer that runs in every process
    /// and calls this first does its work in only one: a key that has only been claimed is idle after 25 hours. Cancel safe.
    ///
    /// # Errors
    /// [`KeyError`] if the key is invalid, a limit is reached, or the claim is still undecided after 20 s.
    pub async fn claim(&self, key: &str) -> Result<bool, KeyError> {
        self.0.claim(Key::new(key)?).await
    }

    /// Whether this process holds the key, also during its release, but not in a conflict or just after a long pause. Check it where you
    /// load a key's state, so that a request fails if `key_of` has missed its key.
    pub fn holds(&self, key: &str) -> bool {
        Key::new(key).is_ok_and(|key| self.0.holds(&key))
    }

    /// Takes a key that this process has just made up, such as a random id. It asks no other server, so one that is cut off from this
    /// server can take the key too. [`claim`](Self::claim) prevents that.
    ///
    /// # Errors
    /// [`KeyError`] if the key is invalid or known to be in use, a limit is reached, or the server has drained.
    pub fn adopt(&self, key: &str) -> Result<(), KeyError> {
        self.0.adopt(&Key::new(key)?)
    }
}

impl KeysBuilder {
    /// Names the key of a request or a Socket.IO handshake, which has 1 to 256 bytes. With `None` or an empty one, any server serves the
    /// request. The function runs before the app's layers, on the first server and on the holder. A panic gives status 400.
    pub fn key_of(self, key_of: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static) -> Self {
        Self { key_of: Some(KeyOf::Read(Box::new(key_of))), ..self }
    }

    /// Like [`key_of`](Self::key_of), for a key that has to be looked up, such as the document behind an alias. The status is 503 if the
    /// function fails or takes 20 s, or if 10,000 calls are running.
    pub fn key_of_async<F, R>(self, key_of: F) -> Self
    where
        F: FnOnce(Parts) -> R + Clone + Send + Sync + 'static,
        R: Future<Output = Result<Option<String>, Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let key_of = KeyOf::look_up(Box::new(move |request| {
            let key_of = key_of.clone();
            Box::pin(async move { key_of(request).await.map_err(|error| error.to_string()) })
        }));
        Self { key_of: Some(key_of), ..self }
    }

    /// Like [`key_of`](Self::key_of), with the value of a [query parameter](Self::parameter) as the key.
    pub fn key_of_parameter(self, name: &'static str) -> Self {
        self.key_of(move |request| Self::parameter(request, name))
    }

    /// The first value of a query parameter, decoded as a browser's `URLSearchParams` does.
    pub fn parameter(request: &Parts, name: &str) -> Option<String> {
        let mut pairs = form_urlencoded::parse(request.uri.query()?.as_bytes());
        pairs.find(|(other, _)| other == name).map(|(_, value)| value.into_owned())
    }

    /// How long a key stays without a client, a request or a claim. Default is 60 s.
    pub fn idle_time(self, idle_time: Duration) -> Self {
        Self { idle_time, ..self }
    }

    /// Whether this process slowly releases keys with clients while it has clearly more than others, as after a rolling restart. The reason
    /// is [`ReleaseReason::Rebalance`], and the clients reconnect. Off by default.
    pub fn rebalance(self, rebalances: bool) -> Self {
        Self { rebalances, ..self }
    }

    /// Lets the node hold keys. Call it before the server accepts clients, in the runtime that runs the release function.
    ///
    /// # Errors
    /// [`KeyError::Repeated`] if the node has keys already.
    pub fn start(self, node: &Node) -> Result<Keys, KeyError> {
        let keys = Arc::clone(&node.engine().keys);
        let (on_release, drain_timeout) = (self.on_release, node.config().drain_timeout);
        let holder =
            Holder { node: Box::new(node.downgrade()), on_release, has_routes: self.key_of.is_some() };
        keys.enable(KeySettings {
            host: Arc::new(holder),
            idle_time: self.idle_time,
            rebalances: self.rebalances,
            drain_timeout,
            runtime: Handle::current(),
        })?;
        if let Some(key_of) = self.key_of {
            node.inner.application.expect_listener();
            WebServer::of(node).keys.get_or_init(|| KeyRouting {
                key_of,
                keys: Arc::clone(&keys),
                drain_timeout,
            });
        }
        Ok(Keys(keys))
    }
}

impl KeyRouting {
    pub(super) async fn key_of(&self, request: &Parts) -> Result<Option<Key>, KeyError> {
        self.key_of.call(request).await.inspect_err(|error| self.keys.count_refusal(*error))
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl fmt::Debug for KeysBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeysBuilder").field("idle_time", &self.idle_time).finish_non_exhaustive()
    }
}
