//! What a server's flushes learn from the router: progress, and the losses that make them fail. A server runs for months, so each loss
//! fails only the flushes that are waiting or, if there are none, the next one.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::base::ids::NodeId;

/// The most servers that are remembered. Beyond that, an error no longer names the server whose loss is oldest.
const MAX_SERVERS: usize = 1024;

#[derive(Default)]
pub(crate) struct FlushState {
    losses: Mutex<UnflushedLosses>,
    progress: Notify,
}

impl FlushState {
    /// Makes the waiting flushes check their conditions again.
    pub(crate) fn wake(&self) {
        self.progress.notify_waiters();
    }

    pub(crate) fn progress(&self) -> Notified<'_> {
        self.progress.notified()
    }

    pub(super) fn add_loss(&self, server: &NodeId) {
        self.losses.lock().add(server);
        self.wake();
    }

    pub(crate) fn reported_losses(&self) -> u64 {
        self.losses.lock().reported
    }

    pub(crate) fn losses_after(&self, number: u64) -> Vec<NodeId> {
        self.losses.lock().after(number)
    }

    /// Like [`losses_after`](Self::losses_after), and also marks them as reported.
    pub(crate) fn report_losses_after(&self, number: u64) -> Vec<NodeId> {
        let mut losses = self.losses.lock();
        losses.mark_reported();
        losses.after(number)
    }

    pub(super) fn flushed_messages(&self) -> u64 {
        self.losses.lock().flushed_messages
    }

    pub(crate) fn mark_flushed(&self, messages: u64) {
        let mut losses = self.losses.lock();
        losses.flushed_messages = losses.flushed_messages.max(messages);
    }
}

#[derive(Debug, Default)]
struct UnflushedLosses {
    /// The number of each server's last loss.
    servers: BTreeMap<NodeId, u64>,
    last: u64,
    /// The last loss that a flush has reported.
    reported: u64,
    /// The number of this server's messages that successful flushes have covered.
    flushed_messages: u64,
}

impl UnflushedLosses {
    fn add(&mut self, server: &NodeId) {
        self.last += 1;
        self.servers.insert(server.clone(), self.last);
        if self.servers.len() > MAX_SERVERS
            && let Some(oldest) = self.servers.values().min().copied()
        {
            self.servers.retain(|_, number| *number > oldest);
        }
    }

    /// The servers with a loss after this one.
    fn after(&self, number: u64) -> Vec<NodeId> {
        if self.last <= number {
            return Vec::new();
        }
        self.servers.iter().filter(|(_, last)| **last > number).map(|(id, _)| id.clone()).collect()
    }

    /// Flushes that begin from now on do not fail for the losses so far.
    fn mark_reported(&mut self) {
        self.reported = self.last;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> NodeId {
        NodeId::new(format!("s{number}")).unwrap()
    }

    #[test]
    fn a_reported_loss_fails_only_the_flushes_that_began_before() {
        let mut losses = UnflushedLosses::default();
        let waiting = losses.reported;
        losses.add(&id(0));
        losses.mark_reported();
        assert_eq!(losses.after(waiting), [id(0)]);
        assert_eq!(losses.after(losses.reported), []);
    }

    #[test]
    fn the_oldest_server_is_forgotten_at_the_limit() {
        let mut losses = UnflushedLosses::default();
        (0..=MAX_SERVERS).for_each(|number| losses.add(&id(number)));
        let named = losses.after(0);
        assert!(named.len() == MAX_SERVERS && !named.contains(&id(0)));
    }
}
