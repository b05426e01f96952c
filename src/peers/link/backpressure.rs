//! Backpressure for emitters: a server reads a job's burst only as fast as its application takes it, and the rest waits in the emitter.
//!
//! Links between servers are never paced, because a server has no memory to spare for a slow peer.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How often a paused reader looks at the application's queue.
const POLL: Duration = Duration::from_millis(2);
/// After this many pauses in which the application took nothing, it counts as blocked, and no longer delays the emitter.
const MAX_IDLE_PAUSES: u32 = 3;

#[derive(Default)]
pub(crate) struct Backpressure {
    /// The application's progress at the last look.
    progress: u64,
    idle_pauses: u32,
}

impl Backpressure {
    /// Waits for at most `longest` while there is [`congestion`](super::LinkHost::congestion).
    pub(crate) async fn pause(&mut self, longest: Duration, congestion: impl Fn() -> Option<u64>) {
        let end = Instant::now() + longest;
        while let Some(progress) = congestion() {
            if progress != self.progress {
                *self = Self { progress, idle_pauses: 0 };
            }
            if self.idle_pauses == MAX_IDLE_PAUSES {
                return;
            }
            if Instant::now() >= end {
                self.idle_pauses += 1;
                return;
            }
            sleep(POLL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_application_delays_an_emitter_and_a_blocked_one_stops_doing_so() {
        let mut backpressure = Backpressure::default();
        let mut seconds = Vec::new();
        for congestion in [None, Some(1), Some(2), Some(2), Some(2), Some(2), Some(2), Some(3), None] {
            let begun = Instant::now();
            backpressure.pause(Duration::from_secs(1), || congestion).await;
            seconds.push(begun.elapsed().as_secs());
        }
        assert_eq!(seconds, [0, 1, 1, 1, 1, 0, 0, 1, 0]);
    }
}
