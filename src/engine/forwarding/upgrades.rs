//! Tracks forwarded WebSocket upgrades, so that a draining server does not cut one off before the client has switched to it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The longest time that a client takes to switch to its new WebSocket.
const UPGRADE_TIME: Duration = Duration::from_secs(1);

/// The WebSocket upgrades that this server forwards.
#[derive(Default)]
pub(crate) struct Upgrades(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the last upgrade began.
    last: Option<Instant>,
    is_closed: bool,
}

impl Upgrades {
    /// Records an upgrade. Returns false if no more may be forwarded.
    pub(crate) fn begin(&self) -> bool {
        let mut state = self.0.lock();
        if !state.is_closed {
            state.last = Some(Instant::now());
        }
        !state.is_closed
    }

    /// Refuses further upgrades, and waits until clients have switched to the last WebSockets. If a WebSocket closed before that, the
    /// official client would neither use it nor continue long-polling, and would notice only at the ping timeout.
    pub(crate) async fn end(&self) {
        let last = {
            let mut state = self.0.lock();
            state.is_closed = true;
            state.last
        };
        if let Some(last) = last {
            sleep_until(last + UPGRADE_TIME).await;
        }
    }
}
