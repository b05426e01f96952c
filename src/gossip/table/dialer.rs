//! Schedules dials: per-address backoff, and a concurrency limit that adapts to load (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::base::hash::HashMap;
use crate::base::ids::NodeId;
use crate::gossip::discovery::{Answer, Seed};
use crate::peers::LinkError;
use crate::peers::tiebreak::Backoff;
use crate::quic::tls::OTHER_PROTOCOL;

/// The maximum number of remembered addresses. The least recently dialled one is evicted first.
const MAX_ADDRESSES: usize = 4096;
/// The maximum number of concurrent dials. Known servers can always have [`MAX_YOUNG`] dials, even beyond it.
const MAX_DIALS: usize = 64;
/// The same in a [sweep](Dialer::sweep). Further addresses wait until dials end.
pub(super) const MAX_SWEEP_DIALS: usize = 256;
/// The time between the waves of a sweep. A server in the same data centre responds sooner.
pub(crate) const WAVE_MS: u64 = 50;
/// The maximum number of concurrent young dials. A dial is young while it may still get a quick response. When many servers start at once
/// on a busy machine, more dials would only delay each other.
const MAX_YOUNG: usize = 8;
/// How long a dial is young. Most servers respond within milliseconds, so after this time there is probably no server at the address.
const YOUNG_MS: u64 = 500;
/// If a dial takes longer than this and succeeds, this machine or the other one is busy.
const SLOW_MS: u64 = 500;
/// Successful dials slower than this reduce the concurrency limit. Intercontinental dials take less.
const TOO_SLOW_MS: u64 = 1_000;
/// How long after a slow dial the machines count as busy.
const BUSY_MS: u64 = 5_000;
/// How long a dial is young on a busy machine.
const BUSY_YOUNG_MS: u64 = 3_000;
/// How many times [`MAX_YOUNG`] can be halved on a busy machine. When 100 servers start at once on two processors, eight dials each would
/// all time out and be retried forever.
const MAX_HALVINGS: u32 = 3;
/// How long to wait before dialling an address again that led to this server itself.
const OWN_PAUSE_MS: u64 = 30_000;
/// The pause after a server was too old. It accepts each dial before this server refuses it, and its requests then wait for this server.
const TOO_OLD_PAUSE_MS: u64 = 300_000;
/// The same for a seed that led to another cluster. Each dial costs both sides a TLS handshake, and a successor there dials by itself.
const FOREIGN_PAUSE_MS: u64 = 30_000;
/// After a link has lived for this long, its address may be dialled again at once.
const USEFUL_MS: u64 = 5_000;
/// How long an address is still dialled after its link has closed. This lets both sides of a long network partition find each other again,
/// even after they have removed each other from their member lists.
const REMEMBERED_MS: u64 = 24 * 3600 * 1000;
/// The delay between dials of such an address, on top of the normal backoff.
const REVISIT_MS: u64 = 15_000;
/// The addresses of this many recent crashes keep that delay, because a server may return there without a seed that leads to the cluster.
const RECENT_ENDS: usize = 16;
/// For earlier crashes, the delay grows to this fraction of the time since. Each dial in progress holds a connection's memory, and with so
/// many crashed addresses, successors evidently have other ones.
const ENDED_REVISIT_DIVISOR: u64 = 8;
/// The maximum number of addresses in the warning that this server is alone.
const MAX_TRIED: usize = 8;

/// All addresses that were dialled or linked, with the outcome.
#[derive(Debug, Default)]
pub(crate) struct Dialer {
    addresses: HashMap<SocketAddr, Address>,
    /// The number of dials in progress.
    pub(crate) dials: usize,
    /// When the last dial ended that took longer than [`SLOW_MS`] and succeeded.
    slow_ms: Option<u64>,
    /// How often [`MAX_YOUNG`] is halved while the machines are busy: once more after a dial that took longer than [`TOO_SLOW_MS`], and once
    /// less after any other that succeeded.
    halvings: u32,
}

#[derive(Debug, Default)]
struct Address {
    backoff: Backoff,
    /// When the dial in progress began.
    dialled_ms: Option<u64>,
    /// Whether a [sweep](Dialer::sweep) began that dial.
    is_swept: bool,
    first_try: Try,
    /// Whether a probe has found the port closed since the last link came up. That is known seconds before the dial ends.
    was_closed: bool,
    /// The server that was last found at the address.
    reached: Option<NodeId>,
    /// When the last link to that server came up.
    up_ms: u64,
    /// When that link ended. `None` while it is up, and before the first link.
    down_ms: Option<u64>,
    /// Why the last dial failed. `None` if it succeeded.
    failed: Option<LinkError>,
    /// When the current series of failed dials began.
    failing_ms: u64,
    /// Whether the seeds have ever listed the address.
    was_seed: bool,
    /// When the seeds last listed its host, on any port.
    host_listed_ms: u64,
    /// Whether the server that was last found here is known to have ended.
    has_ended: bool,
}

/// How far the first try of an address has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Try {
    #[default]
    Pending,
    /// It was dialled, or a server has connected from there.
    Begun { since_ms: u64, has_stalled: bool },
    /// A dial has found a server, or has proved that none can link there.
    Answered,
}

/// The dial history of an address without a link.
pub(crate) struct Vacancy<'a> {
    /// The server that was last linked there, and when that link ended.
    pub(crate) last: Option<(&'a NodeId, u64)>,
    /// Why the last dial failed, and since when dials have been failing.
    pub(crate) failed: Option<(&'a LinkError, u64)>,
    pub(crate) was_seed: bool,
    pub(crate) host_listed_ms: u64,
    pub(crate) has_ended: bool,
}

impl Dialer {
    /// Chooses the addresses of `wanted` to dial now, and marks them as being dialled. The address that has waited longest comes
    /// first, so that many dead addresses do not delay a live one. Of addresses that have waited equally long, those greater than `own`
    /// come first, so that servers that start at the same time do not all dial the same one.
    pub(crate) fn begin(&mut self, wanted: Vec<SocketAddr>, now_ms: u64, own: SocketAddr) -> Vec<SocketAddr> {
        let free_young = self.free_young(self.addresses.values(), now_ms);
        self.begin_due(wanted, free_young.min(MAX_DIALS.saturating_sub(self.dials)), now_ms, own)
    }

    /// Like [`begin`](Self::begin) for the addresses of known servers, which do not wait for dials of seeds: those are often unused.
    pub(crate) fn begin_servers(
        &mut self,
        servers: Vec<SocketAddr>,
        now_ms: u64,
        own: SocketAddr,
    ) -> Vec<SocketAddr> {
        let addresses = || servers.iter().filter_map(|addr| self.addresses.get(addr));
        let server_dials = addresses().filter(|address| address.dialled_ms.is_some()).count();
        let sweep_dials = self.addresses.values().filter(|it| it.dialled_ms.is_some() && it.is_swept).count();
        let free = (MAX_DIALS + sweep_dials).saturating_sub(self.dials);
        let reserved = MAX_YOUNG.saturating_sub(server_dials);
        let limit = self.free_young(addresses(), now_ms).min(free.max(reserved));
        self.begin_due(servers, limit, now_ms, own)
    }

    /// Begins first dials beyond the limits of [`begin`](Self::begin): one more for each dial that is unanswered after [`WAVE_MS`]. So their
    /// number doubles with each wave while addresses are unused, and stays low while servers respond.
    pub(crate) fn sweep(
        &mut self,
        mut seeds: Vec<SocketAddr>,
        free_packets: usize,
        now_ms: u64,
        own: SocketAddr,
    ) -> Vec<SocketAddr> {
        if self.is_busy(now_ms) {
            return Vec::new();
        }
        let dialled = || self.addresses.values().filter_map(|address| address.dialled_ms);
        let unanswered = dialled().filter(|begun_ms| now_ms.saturating_sub(*begun_ms) >= WAVE_MS).count();
        // The packets of the latest dials may not be in the send buffer yet, and known servers may need theirs at any time.
        let latest = dialled().count() - unanswered;
        let free_packets = free_packets.saturating_sub(latest + MAX_YOUNG);
        let limit = unanswered.min(free_packets).min(MAX_SWEEP_DIALS.saturating_sub(self.dials));
        seeds.retain(|addr| self.is_untried(addr));
        let begun = self.begin_due(seeds, limit, now_ms, own);
        for addr in &begun {
            self.at(*addr).is_swept = true;
        }
        begun
    }

    /// Starts the time that an address has to respond, unless it has been tried before.
    pub(crate) fn begin_try(&mut self, addr: SocketAddr, now_ms: u64) {
        let address = self.at(addr);
        if address.first_try == Try::Pending {
            address.first_try = Try::Begun { since_ms: now_ms, has_stalled: false };
        }
    }

    /// Records that this process has stalled. The tries in progress get their full time again.
    pub(crate) fn stalled(&mut self, now_ms: u64) {
        for address in self.addresses.values_mut() {
            if address.dialled_ms.is_some() && address.first_try != Try::Answered {
                address.first_try = Try::Begun { since_ms: now_ms, has_stalled: true };
            }
        }
    }

    /// Whether the address still awaits its first dial.
    pub(crate) fn is_untried(&self, addr: &SocketAddr) -> bool {
        self.addresses.get(addr).is_none_or(|address| address.first_try == Try::Pending)
    }

    /// Whether the address has responded, or has had `try_ms` to do so.
    pub(crate) fn has_tried(&self, addr: &SocketAddr, try_ms: u64, now_ms: u64) -> bool {
        self.addresses.get(addr).is_some_and(|address| match address.first_try {
            Try::Pending => false,
            Try::Begun { since_ms, .. } => now_ms.saturating_sub(since_ms) >= try_ms,
            Try::Answered => true,
        })
    }

    pub(super) fn port_closed(&mut self, addr: SocketAddr) {
        self.at(addr).was_closed = true;
    }

    /// Whether a server or its machine has responded at the address, and no link to it has been lost since.
    pub(super) fn has_responded(&self, addr: &SocketAddr) -> bool {
        self.addresses.get(addr).is_some_and(|address| match address.failed {
            _ if address.was_closed => true,
            None => address.reached.is_some() && address.down_ms.is_none(),
            Some(LinkError::Lost(_)) => false,
            Some(_) => true,
        })
    }

    /// Records the outcome of a dial: the server that responded, or an error. Returns whether the error differs from the previous one.
    pub(crate) fn ended(
        &mut self,
        addr: SocketAddr,
        result: Result<NodeId, LinkError>,
        now_ms: u64,
        jitter: f64,
    ) -> bool {
        self.dials = self.dials.saturating_sub(1);
        let Some(address) = self.addresses.get_mut(&addr) else { return false };
        let took_ms = address.dialled_ms.take().map_or(0, |begun_ms| now_ms.saturating_sub(begun_ms));
        address.first_try = match (&result, address.first_try) {
            // The handshake timeout includes the stall.
            (Err(LinkError::Lost(_)), Try::Begun { has_stalled: true, .. }) => Try::Pending,
            (Err(LinkError::Lost(_) | LinkError::Duplicate), first_try) => first_try,
            _ => Try::Answered,
        };
        if result.is_ok() {
            self.halvings = if took_ms > TOO_SLOW_MS {
                MAX_HALVINGS.min(self.halvings + 1)
            } else {
                self.halvings.saturating_sub(1)
            };
            if took_ms > SLOW_MS {
                self.slow_ms = Some(now_ms);
            }
        }
        // Back off even after a success, until the link has proved useful.
        address.backoff.failed(now_ms, jitter);
        match result {
            Ok(id) => {
                address.reached = Some(id);
                address.failed = None;
                false
            }
            Err(error) => {
                if error == LinkError::Own {
                    // Dialled again later: a load balancer may lead to another server then.
                    address.backoff.next_ms = now_ms + OWN_PAUSE_MS;
                } else if matches!(error, LinkError::TooOld { .. }) {
                    address.backoff.next_ms = now_ms + TOO_OLD_PAUSE_MS;
                }
                if address.failed.is_none() {
                    address.failing_ms = now_ms;
                }
                let kind = std::mem::discriminant(&error);
                let is_new = address.failed.as_ref().is_none_or(|last| std::mem::discriminant(last) != kind);
                // The kernel sends only about one ICMP error per second to another machine, so many dials of a closed port get no response.
                let is_silent = matches!(error, LinkError::Lost(_));
                if !is_silent || address.failed != Some(LinkError::Deserted) {
                    address.failed = Some(error);
                }
                is_new
            }
        }
    }

    /// Whether even live servers respond slowly, for example because many are starting on one machine.
    pub(crate) fn is_busy(&self, now_ms: u64) -> bool {
        self.slow_ms.is_some_and(|slow_ms| now_ms.saturating_sub(slow_ms) < BUSY_MS)
    }

    /// Records that a link came up to the server that advertises this address.
    pub(crate) fn link_up(&mut self, addr: SocketAddr, id: &NodeId, now_ms: u64) {
        let address = self.at(addr);
        (address.up_ms, address.down_ms, address.reached) = (now_ms, None, Some(id.clone()));
        (address.failed, address.has_ended) = (None, false);
        address.was_closed = false;
    }

    /// Whether a link to a server at this address has come up after a time.
    pub(crate) fn has_linked_after(&self, addr: SocketAddr, time_ms: u64) -> bool {
        self.addresses.get(&addr).is_some_and(|address| address.up_ms > time_ms)
    }

    /// Records that the server at this address has crashed, or was leaving when its link closed.
    pub(crate) fn server_ended(&mut self, addr: SocketAddr) {
        self.addresses.get_mut(&addr).into_iter().for_each(|address| address.has_ended = true);
    }

    /// Records the addresses that the seeds currently list.
    pub(crate) fn seeds(&mut self, seeds: &[SocketAddr], now_ms: u64) {
        for addr in seeds {
            self.addresses.get_mut(addr).into_iter().for_each(|address| address.was_seed = true);
        }
        let hosts: BTreeSet<IpAddr> = seeds.iter().map(SocketAddr::ip).collect();
        for (_, address) in self.addresses.iter_mut().filter(|(addr, _)| hosts.contains(&addr.ip())) {
            address.host_listed_ms = now_ms;
        }
    }

    /// The hosts that the seeds have ever listed, with repetitions.
    pub(super) fn ever_listed(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter(|(_, address)| address.was_seed).map(|(addr, _)| addr.ip())
    }

    /// The addresses whose link has ended, or whose last dial has failed.
    pub(crate) fn vacancies(&self) -> BTreeMap<SocketAddr, Vacancy<'_>> {
        let vacant = self.addresses.iter().filter(|(_, it)| it.down_ms.is_some() || it.failed.is_some());
        vacant
            .map(|(addr, address)| {
                let last = address.reached.as_ref().zip(address.down_ms);
                let failed = address.failed.as_ref().map(|error| (error, address.failing_ms));
                let Address { was_seed, host_listed_ms, has_ended, .. } = *address;
                (*addr, Vacancy { last, failed, was_seed, host_listed_ms, has_ended })
            })
            .collect()
    }

    /// Records that the link to this address has closed. The backoff is reset if the link was useful or lived for [`USEFUL_MS`].
    pub(crate) fn link_down(&mut self, addr: SocketAddr, was_useful: bool, now_ms: u64) {
        let address = self.at(addr);
        address.down_ms = Some(now_ms);
        if was_useful || now_ms.saturating_sub(address.up_ms) >= USEFUL_MS {
            address.backoff = Backoff::default();
        }
    }

    /// Resets the backoff, because a new server is at this address and earlier failures are irrelevant. A dial started before it was
    /// listening may not retransmit for seconds, so another may start in parallel.
    pub(crate) fn start_anew(&mut self, addr: SocketAddr) {
        if let Some(address) = self.addresses.get_mut(&addr) {
            (address.backoff, address.dialled_ms) = (Backoff::default(), None);
        }
    }

    /// As [`start_anew`](Self::start_anew), for every address. They all count as untried again.
    pub(crate) fn start_all_anew(&mut self) {
        for addr in self.addresses.keys().copied().collect::<Vec<_>>() {
            self.start_anew(addr);
            self.at(addr).first_try = Try::Pending;
        }
    }

    /// Forgets an address because its server has left gracefully.
    pub(crate) fn left(&mut self, addr: SocketAddr) {
        self.addresses.remove(&addr);
    }

    /// The addresses of lost links that are due for another dial.
    pub(crate) fn remembered(&self, now_ms: u64) -> Vec<SocketAddr> {
        let mut ends: Vec<_> =
            self.addresses.values().filter(|it| it.has_ended).filter_map(|it| it.down_ms).collect();
        ends.sort_unstable();
        let recent_from_ms = ends.iter().nth_back(RECENT_ENDS - 1).copied().unwrap_or(0);
        let is_due = |address: &Address| {
            let Some(down_ms) = address.down_ms else { return false };
            let away_ms = now_ms.saturating_sub(down_ms);
            let is_stale = address.has_ended && down_ms < recent_from_ms;
            let grown_ms = if is_stale { away_ms / ENDED_REVISIT_DIVISOR } else { 0 };
            away_ms < REMEMBERED_MS
                && now_ms >= address.backoff.next_ms.saturating_add(REVISIT_MS.max(grown_ms))
        };
        self.addresses.iter().filter(|(_, address)| is_due(address)).map(|(addr, _)| *addr).collect()
    }

    /// Why every server at the seeds refuses this one. `None` while a server of this cluster may be among them, which includes
    /// servers of another protocol version during a rolling update.
    pub(crate) fn strangers(&self, seeds: &[Seed], own: SocketAddr) -> Option<&LinkError> {
        let addresses = || seeds.iter().flat_map(|seed| &seed.addresses).filter(|addr| **addr != own);
        let is_open = |addr: &&SocketAddr| self.failed(addr) != Some(&LinkError::Deserted);
        let open_hosts: BTreeSet<_> =
            addresses().filter(is_open).map(SocketAddr::ip).chain([own.ip()]).collect();
        let mut reason = None;
        for addr in addresses() {
            match &self.addresses.get(addr)?.failed {
                // A spare port of a range. A host without any open port may be restarting, or behind a firewall.
                Some(LinkError::Deserted) if open_hosts.contains(&addr.ip()) => {}
                Some(LinkError::Own | LinkError::Neighbour) => {}
                Some(error @ (LinkError::Cluster { .. } | LinkError::TooOld { .. })) => reason = Some(error),
                Some(error @ LinkError::Tls(text)) if text != OTHER_PROTOCOL => reason = Some(error),
                _ => return None,
            }
        }
        reason.filter(|_| seeds.iter().all(|seed| seed.answer == Answer::Addresses))
    }

    /// Whether a seed may hide a server that is merely partitioned: DNS does not respond, or an address neither responds nor rejects
    /// packets.
    pub(crate) fn is_silence(&self, seeds: &[Seed], own: SocketAddr) -> bool {
        let is_silent =
            |addr: &SocketAddr| *addr != own && matches!(self.failed(addr), None | Some(LinkError::Lost(_)));
        seeds.iter().any(|seed| seed.answer == Answer::None || seed.addresses.iter().any(is_silent))
    }

    /// Whether each seed has been looked up, and leads only to this server, to closed ports, or to servers that refuse it.
    pub(crate) fn have_all_refused(&self, seeds: &[Seed], own: SocketAddr) -> bool {
        let has_refused =
            |it: &Address| it.was_closed || !matches!(it.failed, None | Some(LinkError::Lost(_)));
        let is_settled =
            |addr: &SocketAddr| *addr == own || self.addresses.get(addr).is_some_and(has_refused);
        seeds.iter().all(|seed| seed.answer != Answer::None && seed.addresses.iter().all(is_settled))
    }

    /// Whether a dial of the address is in progress.
    pub(crate) fn is_dialled(&self, addr: &SocketAddr) -> bool {
        self.addresses.get(addr).is_some_and(|address| address.dialled_ms.is_some())
    }

    /// Whether the last dial of the address reached this server itself.
    pub(crate) fn is_own(&self, addr: &SocketAddr) -> bool {
        self.failed(addr) == Some(&LinkError::Own)
    }

    /// Whether the last dial of the address reached this server itself, or a [neighbour](crate::gossip::neighbours).
    pub(crate) fn is_passed_over(&self, addr: &SocketAddr) -> bool {
        matches!(self.failed(addr), Some(LinkError::Own | LinkError::Neighbour))
    }

    /// Whether the address has recently led to a neighbour, or with `any_cluster` to any other cluster.
    pub(super) fn is_foreign(&self, addr: &SocketAddr, any_cluster: bool, now_ms: u64) -> bool {
        self.addresses.get(addr).is_some_and(|address| {
            let is_foreign = address.failed == Some(LinkError::Neighbour)
                || any_cluster && matches!(address.failed, Some(LinkError::Cluster { .. }));
            let is_recent = now_ms < address.backoff.next_ms.saturating_add(FOREIGN_PAUSE_MS);
            is_foreign && is_recent && address.first_try == Try::Answered
        })
    }

    /// Why the last dial of the address failed. `None` if it succeeded.
    pub(crate) fn failed(&self, addr: &SocketAddr) -> Option<&LinkError> {
        self.addresses.get(addr)?.failed.as_ref()
    }

    /// The server that the last dial of the address reached.
    pub(crate) fn reached(&self, addr: SocketAddr) -> Option<&NodeId> {
        self.addresses.get(&addr)?.reached.as_ref()
    }

    /// Lists the seeds that could not be reached, with the reasons. `None` if they lead only to this server itself.
    pub(crate) fn tried(&self, seeds: &[Seed], own: SocketAddr) -> Option<String> {
        let mut tried = Vec::new();
        for seed in seeds {
            if let Some(error) = &seed.last_error {
                tried.push(format!("{} ({error})", seed.source));
            }
            let before = tried.len();
            for addr in seed.addresses.iter().filter(|addr| **addr != own) {
                let name = match addr.to_string() {
                    text if text == seed.source => text,
                    text => format!("{} at {text}", seed.source),
                };
                match self.failed(addr) {
                    Some(LinkError::Own | LinkError::Neighbour) => {}
                    Some(error) => tried.push(format!("{name} ({error})")),
                    None => tried.push(format!("{name} (no answer yet)")),
                }
            }
            if seed.has_ignored && tried.len() > before {
                tried.push(format!("{} (IPv6 addresses skipped: listen on [::] to dial them)", seed.source));
            }
        }
        let more = tried.len().saturating_sub(MAX_TRIED);
        tried.truncate(MAX_TRIED);
        if more > 0 {
            tried.push(format!("{more} more"));
        }
        (!tried.is_empty()).then(|| tried.join(", "))
    }

    /// How many more young dials these addresses can have.
    fn free_young<'a>(&self, addresses: impl Iterator<Item = &'a Address>, now_ms: u64) -> usize {
        let is_busy = self.is_busy(now_ms);
        let max_young = if is_busy { MAX_YOUNG >> self.halvings } else { MAX_YOUNG };
        let young_ms = if is_busy { BUSY_YOUNG_MS } else { YOUNG_MS };
        let dialled = addresses.filter_map(|address| address.dialled_ms);
        max_young
            .saturating_sub(dialled.filter(|begun_ms| now_ms.saturating_sub(*begun_ms) < young_ms).count())
    }

    /// Marks at most `limit` due addresses of `wanted` as being dialled, in the order that [`begin`](Self::begin) describes.
    fn begin_due(
        &mut self,
        mut wanted: Vec<SocketAddr>,
        limit: usize,
        now_ms: u64,
        own: SocketAddr,
    ) -> Vec<SocketAddr> {
        wanted.sort_unstable();
        wanted.dedup();
        let mut due: Vec<(u64, bool, SocketAddr)> = Vec::new();
        for addr in wanted {
            let address = self.at(addr);
            if address.dialled_ms.is_none() && address.backoff.next_ms <= now_ms {
                due.push((address.backoff.next_ms, addr < own, addr));
            }
        }
        due.sort_unstable();
        due.truncate(limit);
        self.dials += due.len();
        for (.., addr) in &due {
            let address = self.at(*addr);
            address.dialled_ms = Some(now_ms);
            address.is_swept = false;
            self.begin_try(*addr, now_ms);
        }
        due.into_iter().map(|(.., addr)| addr).collect()
    }

    fn at(&mut self, addr: SocketAddr) -> &mut Address {
        if self.addresses.len() >= MAX_ADDRESSES && !self.addresses.contains_key(&addr) {
            let idle = self.addresses.iter().filter(|(_, address)| address.dialled_ms.is_none());
            let oldest = idle.min_by_key(|(_, address)| address.backoff.next_ms).map(|(addr, _)| *addr);
            oldest.and_then(|addr| self.addresses.remove(&addr));
        }
        self.addresses.entry(addr).or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn a_neighbour_is_not_dialled_as_a_seed_for_a_while() {
        let mut dialer = Dialer::default();
        dialer.begin(vec![addr(1)], 0, addr(0));
        dialer.ended(addr(1), Err(LinkError::Neighbour), 1, 0.0);
        assert!(dialer.is_foreign(&addr(1), false, FOREIGN_PAUSE_MS));
        assert!(!dialer.is_foreign(&addr(1), false, 2 * FOREIGN_PAUSE_MS));
        assert_eq!(
            dialer.begin_servers(vec![addr(1)], 1_000, addr(0)),
            [addr(1)],
            "a member has the port now"
        );
    }

    #[test]
    fn a_new_server_is_dialled_at_once_whatever_its_address_did_before() {
        let (mut dialer, [own, addr]) =
            (Dialer::default(), [1, 2].map(|port| SocketAddr::from(([10, 0, 0, 1], port))));
        assert_eq!(dialer.begin(vec![addr], 0, own), [addr]);
        assert_eq!(dialer.begin(vec![addr], 1, own), [], "a dial is under way");
        dialer.start_anew(addr);
        assert_eq!(dialer.begin(vec![addr], 1, own), [addr]);
        (0..2).for_each(|_| _ = dialer.ended(addr, Err(LinkError::Deserted), 2, 0.0));
        assert_eq!((dialer.dials, dialer.begin(vec![addr], 3, own)), (0, vec![]));
        dialer.start_anew(addr);
        assert_eq!(dialer.begin(vec![addr], 3, own), [addr]);
    }

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn seed(source: &str, ports: &[u16], error: Option<&str>) -> Seed {
        let mut seed = Seed::parse(source).unwrap();
        seed.addresses = ports.iter().map(|port| addr(*port)).collect();
        seed.last_error = error.map(str::to_owned);
        seed
    }

    #[test]
    fn dead_addresses_do_not_starve_other_dials() {
        let (mut dialer, mut dialled, mut now_ms) = (Dialer::default(), Vec::new(), 0);
        let mut under_way = VecDeque::new();
        loop {
            assert!(now_ms < 60_000, "{dialled:?}");
            while under_way.front().is_some_and(|(end_ms, _)| *end_ms <= now_ms) {
                let (_, dead) = under_way.pop_front().unwrap();
                dialer.ended(dead, Err(LinkError::Lost("no answer".into())), now_ms, 0.5);
                dialled.push(dead);
            }
            if dialled.contains(&addr(200)) {
                break;
            }
            let dials = dialer.begin((1..=200).map(addr).collect(), now_ms, addr(0));
            assert!(dials.len() <= MAX_YOUNG && dialer.dials <= MAX_DIALS);
            assert!(dialer.begin(dials.clone(), now_ms, addr(0)).is_empty(), "they are being dialled");
            under_way.extend(dials.into_iter().map(|addr| (now_ms + 5_000, addr)));
            now_ms += 100;
        }
        assert_eq!(now_ms, 20_000, "200 addresses are four rounds of 64");
    }

    #[test]
    fn servers_that_start_together_dial_different_ones_and_few_at_a_time() {
        let all = || (1..=20).filter(|port| *port != 15).map(addr).collect();
        let mut dialer = Dialer::default();
        let begun = dialer.begin(all(), 0, addr(15));
        assert_eq!(begun, [16, 17, 18, 19, 20, 1, 2, 3].map(addr));
        dialer.ended(addr(16), Ok(NodeId::new("a").unwrap()), 2 * SLOW_MS, 0.5);
        assert!(dialer.begin(all(), 2 * SLOW_MS, addr(15)).len() == 1, "the others may still answer");
        assert_eq!(dialer.begin(all(), 2 * SLOW_MS + BUSY_MS, addr(15)).len(), MAX_YOUNG);
    }

    #[test]
    fn a_busy_machine_has_fewer_dials_at_a_time() {
        let (mut dialer, mut next) = (Dialer::default(), (1..=100).map(addr));
        let mut begun = Vec::new();
        // Completes the dials in progress, and returns how many start next.
        let mut step = |now_ms| {
            for addr in begun.drain(..) {
                dialer.ended(addr, Ok(NodeId::new("a").unwrap()), now_ms, 0.5);
            }
            begun = dialer.begin(next.by_ref().take(MAX_YOUNG).collect(), now_ms, addr(0));
            begun.len()
        };
        assert_eq!([0, 1_100, 2_200].map(&mut step), [MAX_YOUNG, 1, 1], "dials take long");
        assert_eq!([2_900, 3_600, 4_300].map(&mut step), [2, MAX_YOUNG, MAX_YOUNG], "as between continents");
    }

    #[test]
    fn links_that_come_up_and_die_at_once_are_dialled_less_and_less() {
        let (mut dialer, id) = (Dialer::default(), NodeId::new("a").unwrap());
        let mut dials = |times: u32, lives_ms, is_useful| {
            let (begun_ms, mut now_ms) = (1_000_000, 1_000_000);
            for _ in 0..times {
                while dialer.begin(vec![addr(1)], now_ms, addr(0)).is_empty() {
                    now_ms += 10;
                }
                dialer.ended(addr(1), Ok(id.clone()), now_ms, 1.0);
                dialer.link_up(addr(1), &id, now_ms);
                now_ms += lives_ms;
                dialer.link_down(addr(1), is_useful, now_ms);
            }
            now_ms - begun_ms
        };
        assert_eq!(dials(5, 10, true), 50);
        assert_eq!(dials(5, 5_000, false), 25_000);
        // Pauses of 100, 200, 400 and 800 ms.
        assert_eq!(dials(5, 10, false), 1_510);
    }

    #[test]
    fn a_refusal_is_reported_only_if_every_seed_refuses() {
        let mut dialer = Dialer::default();
        let mut seeds = vec![seed("10.0.0.1:1", &[1, 9], None), seed("10.0.0.1:2", &[2], None)];
        let mut found = |port, error, seeds: &[Seed]| {
            dialer.begin(vec![addr(port)], u64::MAX, addr(0));
            dialer.ended(addr(port), Err(error), 0, 0.5);
            dialer.strangers(seeds, addr(9)).cloned()
        };
        let stranger = || LinkError::Tls("another secret".into());
        assert_eq!(found(1, stranger(), &seeds), None, "nobody knows yet who the second one is");
        assert_eq!(found(2, stranger(), &seeds), Some(stranger()));
        assert_eq!(found(2, LinkError::Tls(OTHER_PROTOCOL.into()), &seeds), None);
        assert_eq!(found(2, LinkError::Lost("no answer".into()), &seeds), None);
        let too_old = || LinkError::TooOld { version: "old".into() };
        assert_eq!(found(2, too_old(), &seeds), Some(too_old()));
        assert_eq!(found(2, LinkError::Own, &seeds), Some(stranger()));
        assert_eq!(found(2, LinkError::Deserted, &seeds), Some(stranger()), "a spare port");
        seeds[1].answer = Answer::None;
        assert_eq!(found(1, stranger(), &seeds), None, "more may come");
        let closed = SocketAddr::from(([10, 9, 9, 9], 1));
        (seeds[1].answer, seeds[1].addresses) = (Answer::Addresses, BTreeSet::from([closed]));
        dialer.begin(vec![closed], u64::MAX, addr(0));
        dialer.ended(closed, Err(LinkError::Deserted), 0, 0.5);
        assert_eq!(dialer.strangers(&seeds, addr(9)), None, "a host without an open port");
    }

    #[test]
    fn an_unresponsive_seed_is_distinguished_from_a_closed_port() {
        let mut dialer = Dialer::default();
        let mut seeds = vec![seed("10.0.0.1:1", &[1], None), seed("peers.:7", &[2, 9], None)];
        seeds[1].answer = Answer::Addresses;
        let mut is_silence = |port, error, seeds: &[Seed]| {
            dialer.begin(vec![addr(port)], u64::MAX, addr(0));
            dialer.ended(addr(port), Err(error), 0, 0.5);
            dialer.is_silence(seeds, addr(9))
        };
        assert!(
            is_silence(1, LinkError::Deserted, &seeds),
            "nobody knows yet whether the second one is there"
        );
        assert!(is_silence(2, LinkError::Lost("no answer".into()), &seeds));
        assert!(!is_silence(2, LinkError::Deserted, &seeds));
        assert!(!is_silence(2, LinkError::Lost("no answer".into()), &seeds), "not every packet is refused");
        assert!(!is_silence(2, LinkError::Own, &seeds));
        for (answer, is_silent) in [(Answer::Unknown, false), (Answer::None, true)] {
            seeds[1].answer = answer;
            assert_eq!(is_silence(1, LinkError::Deserted, &seeds), is_silent, "{answer:?}");
        }
    }

    #[test]
    fn lost_servers_are_remembered_and_those_that_left_are_not() {
        let (mut dialer, id) = (Dialer::default(), NodeId::new("a").unwrap());
        [1, 2].into_iter().for_each(|port| dialer.link_up(addr(port), &id, 0));
        assert!(dialer.remembered(20_000).is_empty());
        [1, 2].into_iter().for_each(|port| dialer.link_down(addr(port), true, 20_000));
        dialer.left(addr(2));
        assert_eq!(dialer.remembered(20_000), [addr(1)]);
        assert!(dialer.remembered(20_000 + REMEMBERED_MS).is_empty());
    }

    #[test]
    fn only_the_addresses_of_earlier_crashes_are_dialled_ever_more_rarely() {
        const PARTITIONED: u16 = 1;
        const FIRST_CRASH: u16 = 2;
        let ports = PARTITIONED..=FIRST_CRASH + RECENT_ENDS as u16;
        let mut dialer = Dialer::default();
        for port in ports.clone() {
            dialer.link_up(addr(port), &NodeId::new("a").unwrap(), 0);
            dialer.link_down(addr(port), true, port.into());
            if port != PARTITIONED {
                dialer.server_ended(addr(port));
            }
        }
        let mut not_due = |last_ms: u64, now_ms: u64| {
            for port in ports.clone() {
                dialer.at(addr(port)).backoff.next_ms = last_ms;
            }
            let due = dialer.remembered(now_ms);
            Vec::from_iter(ports.clone().filter(|port| !due.contains(&addr(*port))))
        };
        assert!(not_due(60_000, 60_000 + REVISIT_MS).is_empty());
        assert_eq!(not_due(3_600_000, 3_600_000 + REVISIT_MS), [FIRST_CRASH]);
        assert!(not_due(3_600_000, 4_200_000).is_empty());
    }

    #[test]
    fn failed_seeds_are_listed_with_their_reasons() {
        let mut dialer = Dialer::default();
        dialer.at(addr(1)).failed = Some(LinkError::Lost("no answer within 5 s".into()));
        dialer.at(addr(2)).failed = Some(LinkError::Own);
        let mut seeds = [
            seed("10.0.0.1:1", &[1], None),
            seed("10.0.0.1:2", &[2], None),
            seed("peers.:7", &[3, 9], None),
            seed("none.:7", &[], Some("no such name")),
        ];
        assert_eq!(
            dialer.tried(&seeds, addr(9)).unwrap(),
            "10.0.0.1:1 (connection lost: no answer within 5 s), peers.:7 at 10.0.0.1:3 (no answer yet), none.:7 (no such name)"
        );
        seeds.iter_mut().for_each(|seed| seed.has_ignored = true);
        assert_eq!(dialer.tried(&seeds[1..2], addr(9)), None, "it leads to this server");
        assert_eq!(dialer.failed(&addr(2)), Some(&LinkError::Own));
        dialer.link_up(addr(1), &NodeId::new("a").unwrap(), 0);
        assert_eq!(dialer.failed(&addr(1)), None);
        let tried = dialer.tried(&seeds[2..3], addr(9)).unwrap();
        assert!(
            tried.ends_with(", peers.:7 (IPv6 addresses skipped: listen on [::] to dial them)"),
            "{tried}"
        );
        let ports: Vec<u16> = (10..40).collect();
        assert!(dialer.tried(&[seed("many.:7", &ports, None)], addr(9)).unwrap().ends_with(", 22 more"));
    }
}
