//! The end of WebSockets that a server passes on, when it leaves.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// How long a client takes at most until it uses its new WebSocket.
const UPGRADE_TIME: Duration = Duration::from_secs(1);

/// The WebSockets that this server passes on.
#[derive(Default)]
pub(crate) struct Upgrades(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the last one began.
    last: Option<Instant>,
    is_closed: bool,
}

impl Upgrades {
    /// Returns whether one more may be passed on.
    pub(crate) fn begin(&self) -> bool {
        let mut state = self.0.lock();
        if !state.is_closed {
            state.last = Some(Instant::now());
        }
        !state.is_closed
    }

    /// Allows no more, and waits until clients use the last ones. If a WebSocket ended before that, the official client would neither use it nor go
    /// on with long-polling, and would notice only when a ping is missing.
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
