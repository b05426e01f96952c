//! Schedules the batches in which a leaving server closes its clients, so that they do not all reconnect to the other servers at once.

use std::time::Duration;

use tokio::time::sleep;

use crate::node::config::DrainConfig;

/// A drain schedule: how many clients to close, and when. See [`Node::client_slices`](crate::Node::client_slices).
#[doc(alias = "batch")]
#[doc(alias = "drain")]
#[derive(Debug)]
pub struct ClientSlices {
    left: usize,
    size: usize,
    interval: Duration,
    /// The delay before the next batch.
    pause: Duration,
}

impl ClientSlices {
    pub(crate) fn new(config: &DrainConfig, clients: usize) -> Self {
        let most = config.clients_timeout.as_nanos() / config.interval.as_nanos().max(1);
        let most = usize::try_from(most).unwrap_or(usize::MAX).max(1);
        let size = clients.div_ceil(most).max(config.clients_per_slice).max(1);
        Self { left: clients, size, interval: config.interval, pause: Duration::ZERO }
    }

    /// Waits until the next batch is due, and returns how many clients to close. `None` when all are closed. The first batch is due
    /// immediately. If the future is dropped, the next call waits for the whole interval again.
    pub async fn next(&mut self) -> Option<usize> {
        if self.left == 0 {
            return None;
        }
        sleep(self.pause).await;
        self.pause = self.interval;
        let slice = self.size.min(self.left);
        self.left -= slice;
        Some(slice)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    async fn slices(config: &DrainConfig, clients: usize) -> Vec<usize> {
        let (mut slices, begun, mut all) = (ClientSlices::new(config, clients), Instant::now(), Vec::new());
        while let Some(slice) = slices.next().await {
            all.push(slice);
        }
        assert!(begun.elapsed() <= config.clients_timeout && all.iter().sum::<usize>() == clients);
        all
    }

    #[tokio::test(start_paused = true)]
    async fn batches_grow_with_the_number_of_clients() {
        let config = DrainConfig::default();
        assert_eq!(slices(&config, 0).await, [0; 0]);
        assert_eq!(slices(&config, 120).await, [50, 50, 20]);
        // 75 batches, one every 200 ms, fit into 15 s.
        assert_eq!(slices(&config, 15_000).await, [200; 75]);
        let none = DrainConfig { clients_per_slice: 0, interval: Duration::ZERO, ..config.clone() };
        assert_eq!(slices(&none, 3).await, [1, 1, 1], "without a pause there is time for all");
        let no_time = DrainConfig { clients_timeout: Duration::ZERO, ..config };
        assert_eq!(slices(&no_time, 300).await, [300]);
    }
}
