//! What the answers for a DNS name prove, although each may have only some of its records.
//!
//! Route 53 returns one or eight records of a name, and Consul three, chosen at random. Such a capped answer never shrinks. So an answer is
//! *complete* only if the name has earlier given more records, and only a complete answer shows that the name has dropped an address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How long an address stays in use after the last answer that had it, unless a complete answer drops it.
const IN_USE: Duration = Duration::from_secs(8);
/// The maximum number of remembered addresses. The one that has been missing for longest is forgotten first.
const MAX_REMEMBERED: usize = 1024;

/// The answers that one name has given.
#[derive(Clone, Debug, Default)]
pub(super) struct PartialAnswers {
    /// The largest number of IPv4 records in an answer, and of IPv6 records. Each family has its own cap.
    most_records: [usize; 2],
    is_complete: bool,
    /// The addresses that the name may still have, each with the time of its last answer.
    listed: BTreeMap<SocketAddr, Instant>,
}

impl PartialAnswers {
    /// Records an answer that is not empty. Returns the addresses to use.
    pub(super) fn add(&mut self, answer: &BTreeSet<SocketAddr>, now: Instant) -> BTreeSet<SocketAddr> {
        self.is_complete = true;
        for (most, is_ipv6) in self.most_records.iter_mut().zip([false, true]) {
            let records = answer.iter().filter(|addr| addr.is_ipv6() == is_ipv6).count();
            self.is_complete &= records == 0 || records < *most;
            *most = records.max(*most);
        }
        if self.is_complete {
            self.forget_addresses();
        }
        self.listed.extend(answer.iter().map(|addr| (*addr, now)));
        while self.listed.len() > MAX_REMEMBERED {
            let oldest = self.listed.values().min().copied();
            self.listed.retain(|_, at| Some(*at) != oldest);
        }
        self.listed.iter().filter(|(_, at)| now - **at < IN_USE).map(|(addr, _)| *addr).collect()
    }

    /// Call it when the name has certainly lost its addresses.
    pub(super) fn forget_addresses(&mut self) {
        self.listed.clear();
    }

    /// Whether the last answer had all records of the name.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The addresses that no complete answer has dropped.
    pub(super) fn listed(&self) -> impl Iterator<Item = &SocketAddr> {
        self.listed.keys()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    /// Hosts from 1,000 on have IPv6 addresses.
    fn answer(hosts: impl IntoIterator<Item = u16>) -> BTreeSet<SocketAddr> {
        let addr = |host| match host {
            ..1_000 => SocketAddr::from(([10, 0, 0, 1], host)),
            _ => SocketAddr::from((Ipv6Addr::LOCALHOST, host)),
        };
        hosts.into_iter().map(addr).collect()
    }

    #[test]
    fn an_answer_is_complete_only_if_each_of_its_families_has_had_more_records() {
        let cases: [(&[&[u16]], bool); 7] = [
            (&[&[1, 2, 3]], false),
            (&[&[1], &[2], &[3]], false),
            (&[&[1, 2, 3], &[1]], true),
            (&[&[1, 2, 3], &[1], &[1, 4]], true),
            (&[&[1, 2, 3], &[1], &[1, 4, 5]], false),
            (&[&[1, 1_001], &[1]], false),
            (&[&[1, 2, 1_001], &[1, 1_001]], false),
        ];
        for (history, is_complete) in cases {
            let mut answers = PartialAnswers::default();
            history.iter().for_each(|hosts| _ = answers.add(&answer(hosts.to_vec()), Instant::now()));
            assert_eq!(answers.is_complete(), is_complete, "{history:?}");
        }
    }

    #[test]
    fn an_omitted_address_stays_in_use_briefly_and_listed_until_a_complete_answer() {
        let (mut answers, start) = (PartialAnswers::default(), Instant::now());
        answers.add(&answer([1, 2]), start);
        assert_eq!(answers.add(&answer([2, 3]), start + IN_USE / 2), answer([1, 2, 3]));
        assert_eq!(answers.add(&answer([2, 3]), start + IN_USE), answer([2, 3]));
        assert!(answers.listed().eq(&answer([1, 2, 3])));
        assert_eq!(answers.add(&answer([3]), start + IN_USE), answer([3]));
        assert!(answers.listed().eq(&answer([3])));
    }

    #[test]
    fn the_longest_missing_addresses_are_forgotten_at_the_limit() {
        let (mut answers, start) = (PartialAnswers::default(), Instant::now());
        let last = 1_000 + MAX_REMEMBERED as u16;
        for host in 1_000..=last {
            answers.add(&answer([host]), start + IN_USE * u32::from(host));
        }
        assert!(answers.listed().eq(&answer(1_001..=last)));
    }
}
