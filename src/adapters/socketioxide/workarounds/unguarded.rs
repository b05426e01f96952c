//! Protects replay during the upgrade of a session without the `any_server` layer.
//!
//! engineioxide loses a packet if an upgrade follows a poll that has reached `max_payload`, and only that layer can time the upgrade.
//! Without it, replay stays below that size while the upgrade is likely. If the upgrade comes later, the client is told.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::adapters::socketioxide::connection::Connection;

/// Clients with a round trip of 300 ms upgrade within this time.
const UPGRADE_TIME: Duration = Duration::from_secs(3);
/// The pauses between two looks at the transport grow with the age of the session.
const FIRST_PAUSE: Duration = Duration::from_millis(50);

pub(in crate::adapters::socketioxide) struct Unguarded {
    socket: Weak<dyn Connection>,
    /// Half of `max_payload`, which leaves room for Base64 and for other packets.
    safe_bytes: usize,
    began: Instant,
    sent_bytes: AtomicUsize,
    is_watched: AtomicBool,
}

/// What to do with a message.
pub(in crate::adapters::socketioxide) enum Decision {
    Send,
    Wait,
    /// Send it, and tell the client if [`Unguarded::upgraded`] returns true.
    SendAndWatch,
}

impl Unguarded {
    pub(in crate::adapters::socketioxide) fn new(socket: Weak<dyn Connection>, max_payload: usize) -> Self {
        Self {
            socket,
            safe_bytes: max_payload / 2,
            began: Instant::now(),
            sent_bytes: Default::default(),
            is_watched: Default::default(),
        }
    }

    pub(in crate::adapters::socketioxide) fn decide(&self, bytes: usize) -> Decision {
        if self.is_watched.load(Ordering::Relaxed) || !self.socket.upgrade().is_some_and(|it| it.is_polling())
        {
            return Decision::Send;
        }
        if self.sent_bytes.load(Ordering::Relaxed) + bytes <= self.safe_bytes {
            self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
            return Decision::Send;
        }
        if self.began.elapsed() < UPGRADE_TIME {
            return Decision::Wait;
        }
        self.is_watched.store(true, Ordering::Relaxed);
        Decision::SendAndWatch
    }

    /// Resolves to true at the upgrade, and to false when the socket is dropped.
    pub(in crate::adapters::socketioxide) fn upgraded(&self) -> impl Future<Output = bool> + use<> {
        let (socket, began) = (Weak::clone(&self.socket), Instant::now());
        async move {
            loop {
                match socket.upgrade().map(|socket| socket.is_polling()) {
                    Some(true) => sleep(FIRST_PAUSE.max(began.elapsed() / 16)).await,
                    Some(false) => return true,
                    None => return false,
                }
            }
        }
    }
}
