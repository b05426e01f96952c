//! The last reason for which connections from each IP address were rejected, for the log and the cluster report (pure).

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::peers::LinkError;

/// The most addresses that are remembered. Further ones are only counted, so that other processes cannot flood the log.
const MAX_ADDRESSES: usize = 1024;
/// At that limit, an address is forgotten after this time without a rejection.
const QUIET_MS: u64 = 600_000;
/// How many of the newest ones a server reports.
const MAX_REPORTED: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Rejections(BTreeMap<IpAddr, Last>);

#[derive(Debug)]
struct Last {
    port: u16,
    error: LinkError,
    at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejection {
    pub(crate) address: SocketAddr,
    pub(crate) reason: String,
    pub(crate) age_ms: u64,
}

impl Rejections {
    /// Returns whether to log the reason, because it differs from the last one for this address.
    pub(crate) fn add(&mut self, addr: SocketAddr, error: &LinkError, now_ms: u64) -> bool {
        let ip = addr.ip().to_canonical();
        if self.0.len() >= MAX_ADDRESSES && !self.0.contains_key(&ip) {
            self.0.retain(|_, last| now_ms < last.at_ms + QUIET_MS);
            if self.0.len() >= MAX_ADDRESSES {
                return false;
            }
        }
        let before = self.0.insert(ip, Last { port: addr.port(), error: error.clone(), at_ms: now_ms });
        before.is_none_or(|before| discriminant(&before.error) != discriminant(error))
    }

    /// The newest first.
    pub(crate) fn newest(&self, now_ms: u64, max_age_ms: u64) -> Vec<Rejection> {
        // In the case of `Closed`, the other side has ended the handshake.
        let is_listed =
            |last: &Last| now_ms < last.at_ms + max_age_ms && !matches!(last.error, LinkError::Closed(_));
        let mut recent: Vec<_> = self.0.iter().filter(|(_, last)| is_listed(last)).collect();
        recent.sort_by_key(|(_, last)| std::cmp::Reverse(last.at_ms));
        let rejection = |(ip, last): (&IpAddr, &Last)| Rejection {
            address: SocketAddr::new(*ip, last.port),
            reason: last.error.to_string(),
            age_ms: now_ms.saturating_sub(last.at_ms),
        };
        recent.into_iter().take(MAX_REPORTED).map(rejection).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_logged_once_and_addresses_are_limited() {
        let error = LinkError::Tls("another secret".into());
        let addr = |number: u32| SocketAddr::from((number.to_be_bytes(), 1));
        let mut rejections = Rejections::default();
        assert!((0..MAX_ADDRESSES as u32).all(|number| rejections.add(addr(number), &error, 0)));
        assert!(!rejections.add(addr(7), &error, 1) && !rejections.add(addr(9_999), &error, 1));
        let newest = rejections.newest(2, 10);
        assert_eq!((newest.len(), newest[0].address), (MAX_REPORTED, addr(7)));
        assert!(rejections.add(addr(9_999), &error, QUIET_MS));
    }
}
