//! The state of the application around a server: whether it accepts clients, and whether its event loop runs.
//!
//! Every status route derives its readiness from [`Node::why_not_serving`]. [`Node::ready`] does not, because applications await it before
//! they listen.

pub(crate) mod listeners;
pub(crate) mod probe;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use self::listeners::Listeners;
use super::Node;
use super::actors::RESPONSE_TIMEOUT;
use crate::base::clock::active::ActiveClock;

/// How long after its start a server waits for a listener that it only expects. The program may never have meant to open one.
const EXPECTED_MS: u64 = 120_000;
/// The pause between two pings of the event loop.
const PING_PAUSE: Duration = Duration::from_millis(500);
/// How long a block is remembered, in microseconds. That covers the time until the next one is noticed, if it follows at once.
const BLOCK_MEMORY_US: u64 = 2_000_000;
const BLOCKED: &str = "the event loop does not answer: something is blocking it";
const CLOSED: &str = "its application has closed its listener for clients";

/// Pings an event loop, which responds by dropping the sender.
type Ping = Box<dyn Fn() -> oneshot::Receiver<()> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Application {
    startup: Mutex<Startup>,
    listeners: Mutex<Listeners>,
    ping: OnceLock<Ping>,
    pulse: Mutex<Pulse>,
    /// The state of the module `serve`, which depends on this one.
    #[cfg(feature = "status")]
    pub(crate) web_server: OnceLock<Arc<dyn std::any::Any + Send + Sync>>,
}

#[derive(Default, PartialEq, Eq)]
enum Startup {
    /// Nothing shows that the program will accept clients.
    #[default]
    Unknown,
    /// It has prepared to accept clients.
    Expected,
    /// `ROOMCAST_APP_PROBE` decides, and has failed for this reason.
    Probing(String),
    /// Startup is complete. From here on, [`Listeners`] decides.
    Listening,
}

#[derive(Default)]
struct Pulse {
    has_answered: bool,
    /// The active time of the oldest ping without a response, in microseconds.
    pinged_us: Option<u64>,
    /// The start and the end of the last block after the application's start.
    block_us: (u64, u64),
}

impl Pulse {
    fn recent_block_us(&self, now_us: u64) -> u64 {
        let (from_us, until_us) = self.block_us;
        if now_us < until_us + BLOCK_MEMORY_US { until_us.saturating_sub(from_us) } else { 0 }
    }

    fn answer(&mut self, now_us: u64, has_started: bool) {
        let from_us = self.pinged_us.take().unwrap_or(now_us);
        let is_long = u128::from(now_us.saturating_sub(from_us)) >= PING_PAUSE.as_micros();
        if self.has_answered && has_started && is_long {
            self.block_us = (from_us, now_us);
        }
        self.has_answered = true;
    }
}

impl Application {
    pub(crate) fn expect_listener(&self) {
        let mut startup = self.startup.lock();
        if *startup == Startup::Unknown {
            *startup = Startup::Expected;
        }
    }

    fn listens(&self) {
        let mut startup = self.startup.lock();
        if !matches!(*startup, Startup::Probing(_)) {
            *startup = Startup::Listening;
        }
    }

    /// Waits until the event loop responds. Cancel safe.
    async fn responds(&self, clock: &ActiveClock) {
        let Some(ping) = self.ping.get() else { return };
        self.pulse.lock().pinged_us.get_or_insert_with(|| clock.now_us());
        let has_started = *self.startup.lock() == Startup::Listening;
        let _ = ping().await;
        self.pulse.lock().answer(clock.now_us(), has_started);
    }

    /// Stops waiting for an expected listener if it is overdue.
    fn give_up(&self, now_ms: u64) -> bool {
        let is_overdue = *self.startup.lock() == Startup::Expected && now_ms >= EXPECTED_MS;
        if is_overdue {
            self.listens();
        }
        is_overdue
    }
}

impl Node {
    /// Why clients should not be routed to this server.
    pub(crate) fn why_not_serving(&self) -> Option<String> {
        let is_blocked = || self.event_loop_blocked() >= RESPONSE_TIMEOUT;
        self.why_not_ready()
            .or_else(|| is_blocked().then(|| BLOCKED.to_owned()))
            .or_else(|| self.why_application_starts())
            .or_else(|| self.inner.application.closed_for().map(|_| CLOSED.to_owned()))
    }

    /// What the application still has to do before it accepts its first client.
    pub(crate) fn why_application_starts(&self) -> Option<String> {
        let application = &self.inner.application;
        if application.ping.get().is_some() && !application.pulse.lock().has_answered {
            return Some("its application is still starting".to_owned());
        }
        let is_expected = *application.startup.lock() == Startup::Expected;
        // Clients can also come through a listener that roomcast does not see.
        if is_expected && self.engine().clients() > 0 {
            application.listens();
        } else if application.give_up(self.engine().router.clock.now_ms()) {
            tracing::warn!(
                node = %self.id(),
                "no listener for clients has appeared, and this server now counts as ready: set ROOMCAST_APP_PROBE to the client port, or to none"
            );
        }
        match &*application.startup.lock() {
            Startup::Unknown | Startup::Listening => None,
            Startup::Expected => Some("its application does not listen for clients yet (if it never will, set ROOMCAST_APP_PROBE=none)".to_owned()),
            Startup::Probing(reason) => Some(reason.clone()),
        }
    }

    /// Pings an event loop from now on.
    pub(crate) fn watch_event_loop(&self, ping: Ping) {
        let application = Arc::clone(&self.inner.application);
        let clock = Arc::clone(&self.engine().router.clock.active);
        let _ = application.ping.set(ping);
        self.run_until_stopped(async move {
            loop {
                application.responds(&clock).await;
                sleep(PING_PAUSE).await;
            }
        });
    }

    /// For how long the event loop has been blocked, less up to [`PING_PAUSE`].
    pub(crate) fn event_loop_blocked(&self) -> Duration {
        let now_us = self.engine().router.clock.active.now_us();
        let pinged_us = self.inner.application.pulse.lock().pinged_us;
        Duration::from_micros(pinged_us.map_or(0, |pinged_us| now_us.saturating_sub(pinged_us)))
    }

    /// The length of a block that has just ended.
    pub(crate) fn last_block(&self) -> Duration {
        let now_us = self.engine().router.clock.active.now_us();
        Duration::from_micros(self.inner.application.pulse.lock().recent_block_us(now_us))
    }

    /// Waits until the event loop responds, or has been blocked for 5 s.
    pub(crate) async fn check_event_loop(&self) -> Result<(), String> {
        let clock = &self.engine().router.clock.active;
        let left = RESPONSE_TIMEOUT.saturating_sub(self.event_loop_blocked());
        // A block may have ended in this instant, before the task that waits for it has run.
        let responded = clock.timeout(left.max(PING_PAUSE / 5), self.inner.application.responds(clock)).await;
        responded.ok_or_else(|| BLOCKED.to_owned())
    }
}

#[cfg(feature = "status")]
#[cfg(test)]
mod tests {
    use axum::serve::Listener;
    use tokio::net::TcpListener;

    use super::*;
    use crate::connections::Connections;

    async fn start() -> Node {
        Node::builder().listen("127.0.0.1:0").start().await.unwrap()
    }

    #[tokio::test]
    async fn a_server_that_has_prepared_for_clients_serves_once_it_listens() {
        let node = start().await;
        assert_eq!(node.why_not_serving(), None);
        let connections = Connections::of(&node);
        assert!(node.is_ready() && node.why_not_serving().unwrap().contains("does not listen"));
        let _listener = connections.listener(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let _layer = crate::any_server(&node);
        assert_eq!(node.why_not_serving(), None);
    }

    #[tokio::test]
    async fn a_server_does_not_serve_while_all_its_listeners_are_closed() {
        let node = start().await;
        let connections = Connections::of(&node);
        let listen = async || connections.listener(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let first = listen().await;
        drop(listen().await);
        assert_eq!(node.why_not_serving(), None);
        drop(first);
        assert_eq!(node.why_not_serving().as_deref(), Some(CLOSED));
        let mut again = listen().await;
        assert_eq!(node.why_not_serving(), None);
        connections.stop_accepting();
        assert!(tokio::time::timeout(Duration::ZERO, again.accept()).await.is_err());
        assert_eq!(node.why_not_serving().as_deref(), Some(CLOSED));
    }

    #[tokio::test]
    async fn the_probe_none_ignores_a_closed_listener() {
        let node = start().await;
        probe::AppProbe::None.start(&node);
        drop(Connections::of(&node).listener(TcpListener::bind("127.0.0.1:0").await.unwrap()));
        assert_eq!(node.why_not_serving(), None);
    }

    #[tokio::test]
    async fn a_listener_that_never_comes_is_not_awaited_for_good() {
        let node = start().await;
        let _layer = crate::any_server(&node);
        assert!(node.why_not_serving().is_some());
        assert_eq!(
            [EXPECTED_MS - 1, EXPECTED_MS].map(|now_ms| node.inner.application.give_up(now_ms)),
            [false, true]
        );
        assert_eq!(node.why_not_serving(), None);
    }

    #[test]
    fn a_block_is_remembered_until_the_next_one_would_show() {
        let mut pulse = Pulse { has_answered: true, pinged_us: Some(0), ..Pulse::default() };
        pulse.answer(1_500_000, true);
        pulse.answer(1_600_000, true);
        assert_eq!([3_000_000, 3_500_000].map(|now_us| pulse.recent_block_us(now_us)), [1_500_000, 0]);
    }
}
