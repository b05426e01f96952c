//! Lists the servers that should have a working link to this one but do not, for the cluster report (pure).
//!
//! The member list drops a silent server after a minute. A network partition can last longer, so the dialer's addresses count too.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{LinkSignal, MemberEntry, MemberTable};
use crate::base::event::MemberState;
use crate::base::ids::NodeId;
use crate::gossip::discovery::Seed;
use crate::gossip::hosting::Hosting;
use crate::gossip::table::dialer::Vacancy;
use crate::peers::LinkError;

/// How long a silent server is expected back if no seed lists its address. It may have been shut down permanently.
const EXPECTED_MS: u64 = 15 * 60_000;
/// How long an address from DNS may fail before it is reported. DNS can list a pod's address for 30 s after the pod has terminated.
const STALE_SEED_MS: u64 = 45_000;
/// A host counts as dropped when no answer has had it for this long, because a capped answer never proves that.
const OMITTED_MS: u64 = 60_000;

/// Why a server has no working link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Absence {
    /// The server is new, and its first link is being established.
    Connecting,
    /// It has announced that it is leaving.
    Leaving,
    /// Its process has terminated, or the seeds no longer list its address.
    Ended,
    /// Nothing arrives over its link.
    Silent,
    /// It may still be running. Unknown values from later versions deserialize as this variant.
    #[serde(other)]
    Down,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unlinked {
    /// `None` for a seed at which no server is known.
    pub(crate) id: Option<String>,
    pub(crate) address: SocketAddr,
    pub(crate) absence: Absence,
    /// How long this has lasted.
    pub(crate) age_ms: u64,
    /// Why the last dial failed.
    pub(crate) error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure_domain: Option<String>,
}

impl MemberTable {
    /// `own` is the address of this server. With `misses_hosts`, a failing address from the DNS is listed at once.
    ///
    /// A container that the seeds have dropped has ended only if it `has_ended_for_replay` too. If it still runs, it is then fenced, and
    /// reports the partition itself.
    #[expect(clippy::too_many_arguments, reason = "the table is pure, and the evidence has several sources")]
    pub(crate) fn unlinked(
        &self,
        seeds: &[Seed],
        hosting: Hosting,
        own: SocketAddr,
        misses_hosts: bool,
        is_linked: &dyn Fn(&NodeId) -> bool,
        has_ended_for_replay: &dyn Fn(&NodeId) -> bool,
        now_ms: u64,
    ) -> Vec<Unlinked> {
        let mut vacancies = self.dialer.vacancies();
        let is_listed = |addr: &SocketAddr| seeds.iter().any(|seed| seed.addresses.contains(addr));
        let is_dropped = |addr: &SocketAddr| !seeds.iter().flat_map(Seed::listed).any(|it| it == addr);
        let is_fixed =
            |addr: &SocketAddr| seeds.iter().any(|seed| seed.is_fixed() && seed.addresses.contains(addr));
        let is_host_dropped = |addr: &SocketAddr, vacancy: &Vacancy<'_>| {
            now_ms >= vacancy.host_listed_ms + OMITTED_MS || !seeds.iter().any(|seed| seed.lists(addr.ip()))
        };
        let has_ended = |addr: &SocketAddr, vacancy: &Vacancy<'_>| {
            vacancy.has_ended
                || matches!(
                    vacancy.failed,
                    Some((LinkError::Deserted | LinkError::Own | LinkError::Left | LinkError::Neighbour, _))
                )
                || if hosting.proves_ends() {
                    vacancy.was_seed && is_dropped(addr)
                } else {
                    is_host_dropped(addr, vacancy)
                        && vacancy.last.is_some_and(|(id, _)| has_ended_for_replay(id))
                }
        };
        let entry =
            |id: Option<&NodeId>, address, absence, since_ms, vacancy: Option<&Vacancy<'_>>| Unlinked {
                id: id.map(ToString::to_string),
                address,
                absence,
                age_ms: now_ms.saturating_sub(since_ms),
                error: vacancy.and_then(|vacancy| vacancy.failed).map(|(error, _)| error.to_string()),
                failure_domain: None,
            };
        let mut unlinked = Vec::new();
        for (id, server) in self.servers.iter().filter(|(_, server)| server.member.is_some()) {
            let vacancy = vacancies.remove(&server.addr);
            let is_replaced = self
                .dialer
                .reached(server.addr)
                .is_some_and(|occupant| occupant != id && is_linked(occupant));
            let has_ended = is_replaced || vacancy.as_ref().is_some_and(|it| has_ended(&server.addr, it));
            if let Some((absence, since_ms)) = self.absence(server, has_ended, now_ms) {
                unlinked.push(entry(Some(id), server.addr, absence, since_ms, vacancy.as_ref()));
            }
        }
        let is_reachable = |ip: IpAddr| {
            ip != own.ip() && self.servers.values().any(|it| it.link == LinkSignal::Up && it.addr.ip() == ip)
        };
        for (addr, vacancy) in vacancies.iter().filter(|(addr, it)| **addr != own && !has_ended(addr, it)) {
            let is_seed = is_listed(addr);
            match (vacancy.last, vacancy.failed) {
                // The server has another address now.
                (Some((id, _)), _) if self.get(id).is_some() || *id == self.own.id => {}
                (Some((id, down_ms)), _) if is_seed || now_ms < down_ms + EXPECTED_MS => {
                    unlinked.push(entry(Some(id), *addr, Absence::Down, down_ms, Some(vacancy)));
                }
                (None, Some((LinkError::Duplicate, _))) => {}
                // Possibly an unused port in a range, whose ICMP error is filtered. The servers on that machine can judge better.
                (None, Some((LinkError::Lost(_), _))) if is_reachable(addr.ip()) => {}
                (None, Some((_, since_ms)))
                    if is_fixed(addr) || is_seed && (misses_hosts || now_ms >= since_ms + STALE_SEED_MS) =>
                {
                    unlinked.push(entry(None, *addr, Absence::Down, since_ms, Some(vacancy)));
                }
                _ => {}
            }
        }
        unlinked
    }

    /// Why a member has no working link, and since when. `None` if it has one.
    fn absence(&self, server: &MemberEntry, has_ended: bool, now_ms: u64) -> Option<(Absence, u64)> {
        let member = server.member.as_ref()?;
        Some(match server.link {
            LinkSignal::Up if member.state == MemberState::Suspect => (Absence::Silent, member.since_ms),
            LinkSignal::Up => return None,
            LinkSignal::Never { since_ms } if now_ms < since_ms + self.config.unreachable_ms => {
                (Absence::Connecting, since_ms)
            }
            LinkSignal::Never { since_ms } | LinkSignal::Lost { at_ms: since_ms } => {
                let absence = if server.leaving {
                    Absence::Leaving
                } else if has_ended || server.end.is_some() {
                    Absence::Ended
                } else {
                    Absence::Down
                };
                (absence, since_ms)
            }
        })
    }
}
