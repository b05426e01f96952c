//! Keys for Node.js. The binding gets a message for each step of a release, and takes the result of each search when its request has ended.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::either::Either;

use super::forwarding::accept::HeldKey;
use super::forwarding::pipes::Pipe;
use super::forwarding::{ForwardedRequest, RequestOrigin, forward_keyed_upgrade};
use super::messages::Message;
use super::{Host, Queue, Result};
use crate::base::hash::HashMap;
use crate::base::ids::InstanceId;
use crate::base::scope::Scope;
use crate::base::tasks;
use crate::engine::forwarding::Stream;
use crate::engine::forwarding::address::ClientAddress;
use crate::engine::forwarding::keyed::Route;
use crate::engine::keys::release::{Call, Released};
use crate::engine::keys::search::{Place, Purpose};
use crate::engine::keys::{self, Key, KeyError, KeyHost, KeySettings, ReleaseReason};
use crate::node::Node;
use crate::node::config::DrainConfig;

/// The keys of a server. Its methods must be called in the server's runtime.
pub struct Keys {
    keys: Arc<keys::Keys>,
    binding: Arc<Binding>,
}

/// The result of a search.
pub enum KeyPlace {
    Here(HeldKey),
    /// A session id that names the probable holder, to which a connection can be passed.
    Worker(String),
    Elsewhere(KeyRoute),
    /// The HTTP status, and the reason.
    Refused(u16, String),
}

/// A stream for one request, which the holder has accepted.
pub struct KeyRoute {
    holder: InstanceId,
    stream: Stream,
    binding: Arc<Binding>,
}

struct Binding {
    node: Box<dyn Fn() -> Option<Node> + Send + Sync>,
    queue: Arc<Queue>,
    has_routes: bool,
    /// The results that the binding has yet to take, by request.
    places: Mutex<HashMap<u64, KeyPlace>>,
    releases: Mutex<Releases>,
}

/// An event loop that has not answered a ping for this long gets no free keys.
const BLOCKED_TIME: Duration = Duration::from_millis(500);

/// The steps of releases that the binding has yet to end.
#[derive(Default)]
struct Releases {
    last: u64,
    running: HashMap<u64, oneshot::Sender<Option<String>>>,
    /// Dropped when the binding calls the release function.
    unbegun: HashMap<u64, oneshot::Sender<()>>,
}

impl Releases {
    fn add(&mut self) -> (u64, Released) {
        let (end, ended) = oneshot::channel();
        self.last += 1;
        self.running.insert(self.last, end);
        (self.last, Box::pin(async move { ended.await.ok().flatten().map_or(Ok(()), Err) }))
    }
}

impl KeyHost for Binding {
    fn takes_requests(&self) -> bool {
        self.has_routes && (self.node)().is_some_and(|node| node.why_application_starts().is_none())
    }

    fn is_blocked(&self) -> bool {
        (self.node)().is_some_and(|node| node.event_loop_blocked() >= BLOCKED_TIME)
    }

    fn can_move_clients(&self) -> bool {
        (self.node)().is_some_and(|node| node.can_move_clients())
    }

    fn close_clients(&self, key: &Arc<str>, disconnects: &Scope) {
        self.queue.put(&Message::CloseKey { key }, &[]);
        let (key, queue, disconnects) = (Arc::clone(key), Arc::clone(&self.queue), disconnects.clone());
        let (work, (release, ended)) = (disconnects.enter(), self.releases.lock().add());
        tasks::spawn(async move {
            disconnects.closing().cancelled().await;
            queue.put(&Message::DisconnectKey { key: &key, release }, &[]);
            disconnects.aborted().run_until_cancelled(ended).await;
            drop(work);
        });
    }

    fn release(&self, key: &Arc<str>, reason: ReleaseReason) -> Call {
        let releases = &mut *self.releases.lock();
        let ((release, released), (unbegun, begun)) = (releases.add(), oneshot::channel());
        releases.unbegun.insert(release, unbegun);
        self.queue.put(&Message::ReleaseKey { key, reason: reason.name(), release }, &[]);
        Call { begun: Box::pin(async { _ = begun.await }), released }
    }
}

fn purpose(is_client: bool) -> Purpose {
    if is_client { Purpose::Client } else { Purpose::Request }
}

impl Binding {
    fn describe(&self, place: Place) -> KeyPlace {
        match (place, (self.node)()) {
            (Place::Here(key_use), _) => KeyPlace::Here(HeldKey(key_use)),
            (Place::Elsewhere(holder), Some(node)) => KeyPlace::Worker(node.forwarder().ids.name("", holder)),
            (Place::Elsewhere(_), None) => refusal(KeyError::Closing),
        }
    }
}

fn refusal(error: KeyError) -> KeyPlace {
    KeyPlace::Refused(error.status(), error.to_string())
}

impl Keys {
    /// With `has_routes`, other servers send this one the requests for its keys.
    pub fn enable(host: &Host, idle_time: Duration, has_routes: bool, rebalances: bool) -> Result<Self> {
        let node = host.node()?;
        let binding = Arc::new(Binding {
            node: Box::new(node.downgrade()),
            queue: Arc::clone(&host.queue),
            has_routes,
            places: Mutex::default(),
            releases: Mutex::default(),
        });
        let (keys, drain_timeout) = (Arc::clone(&node.engine().keys), node.config().drain_timeout);
        let host = Arc::clone(&binding) as Arc<dyn KeyHost>;
        keys.enable(KeySettings { host, idle_time, rebalances, drain_timeout, runtime: Handle::current() })?;
        Ok(Self { keys, binding })
    }

    pub fn check(key: &str) -> Result<()> {
        Ok(Key::new(key).map(drop)?)
    }

    /// The place of a request, if it is known without a wait. A refusal is counted.
    pub fn look(&self, key: &str, is_client: bool) -> Option<KeyPlace> {
        match Key::new(key).and_then(|key| self.keys.search(key, purpose(is_client)).look()) {
            Ok(place) => Some(self.binding.describe(place?)),
            Err(error) => {
                self.keys.count_refusal(error);
                Some(refusal(error))
            }
        }
    }

    /// Waits for the holder, and ends the request `id`. With `opens_route`, a holder elsewhere has accepted the client by then.
    pub fn search(
        &self,
        id: u64,
        key: &str,
        is_client: bool,
        opens_route: bool,
        client: Option<ClientAddress>,
    ) -> Result<()> {
        let (key, purpose) = (Key::new(key)?, purpose(is_client));
        let (keys, binding) = (Arc::clone(&self.keys), Arc::clone(&self.binding));
        let forwarder = (binding.node)().filter(|_| opens_route).map(|node| Arc::clone(node.forwarder()));
        tasks::spawn(async move {
            let place = match forwarder {
                Some(forwarder) => forwarder.route(key, purpose, client).await.map(|route| match route {
                    Route::Here(key_use) => KeyPlace::Here(HeldKey(key_use)),
                    Route::Elsewhere(holder, stream) => {
                        KeyPlace::Elsewhere(KeyRoute { holder, stream, binding: Arc::clone(&binding) })
                    }
                }),
                None if opens_route => Err(KeyError::Closing),
                None => {
                    let place = keys.search(key, purpose).place().await;
                    place.inspect_err(|error| keys.count_refusal(*error)).map(|place| binding.describe(place))
                }
            };
            binding.places.lock().insert(id, place.unwrap_or_else(refusal));
            binding.queue.finish(id, Ok(Vec::new()));
        });
        Ok(())
    }

    /// Takes the result of [`search`](Self::search).
    pub fn take(&self, id: u64) -> Option<KeyPlace> {
        self.binding.places.lock().remove(&id)
    }

    /// Ends the request `id`, with an error unless this process holds the key.
    pub fn claim(&self, id: u64, key: &str) -> Result<()> {
        let (key, keys) = (Key::new(key)?, Arc::clone(&self.keys));
        self.finish(id, async move { if keys.claim(key).await? { Ok(()) } else { Err("not held".into()) } });
        Ok(())
    }

    pub fn adopt(&self, key: &str) -> Result<()> {
        Ok(self.keys.adopt(&Key::new(key)?)?)
    }

    pub fn holds(&self, key: &str) -> Result<bool> {
        Ok(self.keys.holds(&Key::new(key)?))
    }

    /// How much longer a request for a key may run.
    pub fn request_time(&self) -> Duration {
        self.keys.work_time()
    }

    /// Call it when the server begins to close its clients. Releases the keys in batches, which take `timeout` or 5 s at most. Ends the
    /// request `id` when the other servers know that this one is leaving.
    pub fn begin_releasing(&self, id: u64, clients_per_slice: usize, interval: Duration, timeout: Duration) {
        if let Some(node) = (self.binding.node)() {
            node.release_keys(&DrainConfig { clients_per_slice, interval, clients_timeout: timeout });
        }
        let keys = Arc::clone(&self.keys);
        self.finish(id, async move {
            keys.announced().await;
            Ok(())
        });
    }

    /// Whether the [forwarder](Pipe::forwarder) of a connection shuts down.
    pub fn is_leaving(&self, forwarder: u64) -> bool {
        self.keys.is_leaving(InstanceId::from_number(forwarder))
    }

    /// Reports that the release function is called now.
    pub fn begin_release(&self, release: u64) {
        self.binding.releases.lock().unbegun.remove(&release);
    }

    /// Reports the end of the release function with its error, or the end of the disconnect handlers.
    pub fn end_release(&self, release: u64, error: Option<String>) {
        self.begin_release(release);
        if let Some(end) = self.binding.releases.lock().running.remove(&release) {
            // Fails if the release has stopped waiting.
            let _ = end.send(error);
        }
    }

    /// Whether a release of the shutdown has cut work off, or its release function has failed.
    pub fn has_lost_work(&self) -> bool {
        self.keys.has_lost_work()
    }

    /// Ends the request `id` when no release is running. With `is_final`, all keys are released, and no more are taken.
    pub fn await_releases(&self, id: u64, is_final: bool) {
        let keys = Arc::clone(&self.keys);
        self.finish(id, async move {
            if is_final {
                keys.close().await
            } else {
                keys.releases.emptied().await
            }
            Ok(())
        });
    }

    fn finish(&self, id: u64, task: impl Future<Output = Result<()>> + Send + 'static) {
        let queue = Arc::clone(&self.binding.queue);
        tasks::spawn(async move { queue.finish(id, task.await.map(|()| Vec::new())) });
    }
}

impl KeyRoute {
    /// For an HTTP request, which the binding writes itself. The signals of the pipe contain `number`.
    pub fn into_pipe(self, number: u64) -> Pipe {
        Pipe::new(Either::Left(self.stream), number, &self.binding.queue)
    }

    /// Sends a raw upgrade request, as [`forward_upgrade`](super::forward_upgrade) does. The messages about it contain `number`.
    pub fn upgrade(self, number: u32, head: &str) -> ForwardedRequest {
        let origin = RequestOrigin { number, client: None, queue: Arc::clone(&self.binding.queue) };
        forward_keyed_upgrade((self.binding.node)().as_ref(), (self.holder, self.stream), head, origin)
    }
}
