//! Keeps a draining server from leaving the clients of other servers on long-polling. The official client never repeats a failed upgrade.
//!
//! Such a server still forwards upgrades, and closes each WebSocket once its client has switched to it. If it has to abandon an upgrade, it
//! ends the session, so that the client reconnects. That is the last resort, because it can lose the client's first events.
//!
//! An outage in the middle of an upgrade can still outlast the owner's upgrade timeout. The client then reconnects, or stays on long-polling.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::address::ClientAddress;
use super::flush::UPGRADE_TIME;
use super::{CLOSE, Forwarder, STALL_TIME};
use crate::base::ids::InstanceId;
use crate::base::tasks;

/// The WebSocket upgrades that this server forwards.
#[derive(Default)]
pub(crate) struct Upgrades {
    state: Mutex<UpgradeTable>,
    /// Each request that ends a session holds a receiver.
    endings: watch::Sender<()>,
}

#[derive(Default)]
struct UpgradeTable {
    /// When the last upgrade began.
    last: Option<Instant>,
    is_draining: bool,
    /// The requests of the [`PendingUpgrade`]s, by number.
    pending: BTreeMap<u64, UpgradeRequest>,
    count: u64,
}

/// An upgrade whose client does not have its WebSocket yet. If it is dropped during a drain, its session ends.
pub(crate) struct PendingUpgrade {
    forwarder: Weak<Forwarder>,
    runtime: Handle,
    number: u64,
    /// Set if only the web server of this upgrade drains.
    pub(crate) is_draining: bool,
}

pub(crate) struct UpgradeRequest {
    pub(crate) owner: InstanceId,
    pub(crate) id: String,
    pub(crate) client: Option<ClientAddress>,
    pub(crate) uri: String,
    /// With these, a further request passes the same middleware.
    pub(crate) headers: HeaderMap,
}

impl Upgrades {
    /// Begins the drain, and gives the upgrades in progress time to complete.
    pub(crate) async fn end(&self) {
        let last = {
            let mut state = self.state.lock();
            state.is_draining = true;
            state.last
        };
        if let Some(last) = last {
            sleep_until(last + UPGRADE_TIME).await;
        }
    }

    /// Waits until the owners know of all abandoned upgrades.
    pub(super) async fn sessions_ended(&self) {
        self.endings.closed().await;
    }
}

impl PendingUpgrade {
    /// Must be called in the server's runtime.
    pub(crate) fn begin(forwarder: &Arc<Forwarder>, request: UpgradeRequest) -> Self {
        let state = &mut *forwarder.upgrades.state.lock();
        state.last = Some(Instant::now());
        state.count += 1;
        state.pending.insert(state.count, request);
        Self {
            forwarder: Arc::downgrade(forwarder),
            runtime: Handle::current(),
            number: state.count,
            is_draining: false,
        }
    }

    pub(crate) fn succeed(self) {
        if let Some(forwarder) = self.forwarder.upgrade() {
            forwarder.upgrades.state.lock().pending.remove(&self.number);
        }
    }
}

impl Drop for PendingUpgrade {
    fn drop(&mut self) {
        let Some(forwarder) = self.forwarder.upgrade() else { return };
        let mut state = forwarder.upgrades.state.lock();
        let abandoned = state.pending.remove(&self.number).filter(|_| self.is_draining || state.is_draining);
        drop(state);
        if let Some(request) = abandoned {
            forwarder.end_session(request, &self.runtime);
        }
    }
}

impl Forwarder {
    /// For a process that exits, whose binding completes no more upgrades.
    #[cfg(feature = "bridge")]
    pub(crate) fn abandon_upgrades(self: &Arc<Self>) {
        let pending = std::mem::take(&mut self.upgrades.state.lock().pending);
        for request in pending.into_values() {
            Arc::clone(self).end_session(request, &Handle::current());
        }
    }

    fn end_session(self: Arc<Self>, request: UpgradeRequest, runtime: &Handle) {
        let UpgradeRequest { owner, id, client, uri, headers } = request;
        let Some(close) = self.peer(owner).and_then(|_| close_request(&uri, headers)) else { return };
        let ending = self.upgrades.endings.subscribe();
        tasks::spawn_on(runtime, async move {
            let _ending = ending;
            let _ = timeout(STALL_TIME, self.forward(owner, id, client, close)).await;
        });
    }
}

/// The request with which the client of this upgrade would close its long-polling session. Owners of all versions understand it.
fn close_request(uri: &str, mut headers: HeaderMap) -> Option<Request> {
    let uri = uri.replace("transport=websocket", "transport=polling");
    let mut request = Request::post(uri).body(Body::from(CLOSE)).ok()?;
    headers.remove(UPGRADE);
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain;charset=UTF-8"));
    *request.headers_mut() = headers;
    Some(request)
}
