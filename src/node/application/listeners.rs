//! Counts the application's open listeners, so that a server stops being ready when the last one closes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::{Application, Startup};

/// How long a server without a listener counts as leaving, because a graceful shutdown may begin by closing it. After that, the cluster
/// report lists a problem.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default)]
pub(super) enum Listeners {
    #[default]
    Unseen,
    Open(usize),
    Closed {
        since: Instant,
    },
    /// `ROOMCAST_APP_PROBE=none`.
    Ignored,
}

/// Counts as an open listener until it is dropped.
#[derive(Debug)]
pub(crate) struct ListenerGuard(Weak<Application>);

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        if let Some(application) = self.0.upgrade() {
            application.count_listeners(|open| open.saturating_sub(1));
        }
    }
}

impl Application {
    pub(crate) fn add_listener(self: &Arc<Self>) -> ListenerGuard {
        self.count_listeners(|open| open + 1);
        self.listens();
        ListenerGuard(Arc::downgrade(self))
    }

    /// For a binding that counts the listeners itself.
    pub(crate) fn set_listening(&self, is_listening: bool) {
        self.count_listeners(|_| usize::from(is_listening));
        if is_listening { self.listens() } else { self.expect_listener() }
    }

    /// Stops readiness from depending on listeners.
    pub(super) fn ignore_listeners(&self) {
        *self.listeners.lock() = Listeners::Ignored;
        self.listens();
    }

    /// The time since the last listener closed. `None` while one is open, and during startup.
    pub(crate) fn closed_for(&self) -> Option<Duration> {
        let Listeners::Closed { since } = *self.listeners.lock() else { return None };
        (*self.startup.lock() == Startup::Listening).then(|| since.elapsed())
    }

    /// Whether the last listener closed so recently that a graceful shutdown may be in progress.
    pub(crate) fn is_closing(&self) -> bool {
        self.closed_for().is_some_and(|time| time < SHUTDOWN_GRACE)
    }

    fn count_listeners(&self, update: impl FnOnce(usize) -> usize) {
        let mut listeners = self.listeners.lock();
        let before = match *listeners {
            Listeners::Ignored => return,
            Listeners::Open(open) => open,
            Listeners::Unseen | Listeners::Closed { .. } => 0,
        };
        match update(before) {
            0 if before == 0 => {}
            0 => *listeners = Listeners::Closed { since: Instant::now() },
            open => *listeners = Listeners::Open(open),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_closed_listener_counts_as_a_shutdown_for_a_limited_time() {
        let application = Application::default();
        application.set_listening(false);
        application.listens();
        assert_eq!(application.closed_for(), None, "its clients use an unseen listener");
        application.set_listening(true);
        application.set_listening(false);
        assert!(application.is_closing());
        tokio::time::advance(SHUTDOWN_GRACE).await;
        application.set_listening(false);
        assert!(!application.is_closing());
        assert_eq!(application.closed_for(), Some(SHUTDOWN_GRACE));
    }
}
