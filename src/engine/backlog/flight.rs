//! Tracks the bytes that a WebSocket has written and its client has not read yet. The buffers of the system and of proxies take
//! megabytes, and on a slow link, a heartbeat behind those would come too late.

use std::time::Duration;

use tokio::time::Instant;

/// The link may hold what the client has read in about this time.
const RATE_TIME: Duration = Duration::from_secs(1);
/// A client that confirms nothing for this long is not waited for: something on the way may drop pings.
const PATIENCE: Duration = Duration::from_secs(10);

/// Positions count the bytes of the stream, and wrap around.
#[derive(Default)]
pub(crate) struct Flight {
    asked: u32,
    confirmed: u32,
    /// The time of the last confirmation, or of the first question since all were answered.
    heard_at: Option<Instant>,
    /// The confirmed bytes at `heard_at`, with exponential decay.
    recent_bytes: f32,
}

impl Flight {
    /// Notes that `bytes` more have been written. Returns the position that the client is to confirm.
    pub(crate) fn ask(&mut self, bytes: usize, now: Instant) -> u32 {
        if self.asked == self.confirmed {
            self.hear(0, now);
        }
        self.asked = self.asked.wrapping_add(bytes as u32);
        self.asked
    }

    /// Ignores a position that is not outstanding.
    pub(crate) fn confirm(&mut self, position: u32, now: Instant) {
        let bytes = position.wrapping_sub(self.confirmed);
        if (1..=self.unconfirmed()).contains(&(bytes as usize)) {
            self.confirmed = position;
            self.hear(bytes, now);
        }
    }

    pub(crate) fn unconfirmed(&self) -> usize {
        self.asked.wrapping_sub(self.confirmed) as usize
    }

    /// Whether more may follow the `queued` bytes. The link may always hold `least` bytes.
    pub(crate) fn has_room(&self, queued: usize, least: usize, now: Instant) -> bool {
        self.unconfirmed() + queued < least.max(self.recent_bytes_at(now) as usize)
            || self.heard_at.is_some_and(|at| now - at > PATIENCE)
    }

    fn hear(&mut self, bytes: u32, now: Instant) {
        self.recent_bytes = self.recent_bytes_at(now) + bytes as f32;
        self.heard_at = Some(now);
    }

    fn recent_bytes_at(&self, now: Instant) -> f32 {
        self.heard_at.map_or(0.0, |at| self.recent_bytes * (-(now - at).div_duration_f32(RATE_TIME)).exp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_rate_of_confirmations() {
        let (mut flight, now) =
            (Flight { asked: u32::MAX, confirmed: u32::MAX, ..Flight::default() }, Instant::now());
        let position = flight.ask(1000, now);
        flight.confirm(position + 1, now);
        assert!(!flight.has_room(0, 100, now));
        flight.confirm(position, now);
        assert!(flight.has_room(900, 100, now));
        assert!(!flight.has_room(900, 100, now + RATE_TIME));
        assert!(flight.has_room(99, 100, now + PATIENCE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_confirms_is_waited_for_once() {
        let (mut flight, now) = (Flight::default(), Instant::now());
        flight.ask(1000, now);
        assert!(!flight.has_room(0, 100, now + PATIENCE));
        flight.ask(1000, now + 2 * PATIENCE);
        assert!(flight.has_room(0, 100, now + 2 * PATIENCE));
    }
}
