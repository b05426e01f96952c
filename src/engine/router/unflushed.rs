//! The losses that make a server's next flush fail (pure). A server runs for months, so each loss fails only the flushes that are waiting
//! or, if there are none, the next one.

use std::collections::BTreeMap;

use crate::base::ids::NodeId;

/// The most servers that are remembered. Beyond that, an error no longer names the server whose loss is oldest.
const MAX_SERVERS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct UnflushedLosses {
    /// The number of each server's last loss.
    servers: BTreeMap<NodeId, u64>,
    last: u64,
    /// The last loss that a flush has reported.
    pub(crate) reported: u64,
    /// The number of this server's messages that successful flushes have covered.
    pub(crate) flushed_messages: u64,
}

impl UnflushedLosses {
    pub(crate) fn add(&mut self, server: &NodeId) {
        self.last += 1;
        self.servers.insert(server.clone(), self.last);
        if self.servers.len() > MAX_SERVERS
            && let Some(oldest) = self.servers.values().min().copied()
        {
            self.servers.retain(|_, number| *number > oldest);
        }
    }

    /// The servers with a loss after this one.
    pub(crate) fn after(&self, number: u64) -> Vec<NodeId> {
        if self.last <= number {
            return Vec::new();
        }
        self.servers.iter().filter(|(_, last)| **last > number).map(|(id, _)| id.clone()).collect()
    }

    /// Flushes that begin from now on do not fail for the losses so far.
    pub(crate) fn mark_reported(&mut self) {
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
