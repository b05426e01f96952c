//! The sweep: a new server dials each seed address once before it is ready (pure).
//!
//! A link alone proves nothing, because the other server may be new too, and the running ones may be at any address of a long list. Most
//! addresses of port ranges are unused, so these dials have their own limits: see [`Dialer::sweep`](super::dialer::Dialer::sweep).

use std::net::SocketAddr;

use super::bootstrap::STARTS_US;
use super::{MemberTable, Now, Output};
use crate::base::hash::HashSet;

/// How long to wait for the response of a seed address if it is unlikely to add anything. Most servers respond within milliseconds.
pub(crate) const BRIEF_TRY_MS: u64 = 200;
/// How long after its first member list a server gives up the sweep. Only a list of thousands of addresses takes this long.
/// The server then becomes ready, and logs an error.
const MAX_SWEEP_MS: u64 = 120_000;

impl MemberTable {
    /// Dials further seed addresses for the first time. The UDP send buffer has room for `free_packets` unanswered dials.
    pub(super) fn sweep(&mut self, seeds: &[SocketAddr], free_packets: usize, now: &Now<'_>) {
        let wanted = self.unnamed(seeds, now.addr).filter(|addr| (now.can_dial)(addr)).collect();
        for addr in self.dialer.sweep(wanted, free_packets, now.ms, now.addr) {
            self.out.push(Output::Dial(addr));
        }
    }

    /// Whether one of these seed addresses still awaits its first dial.
    pub(crate) fn has_undialled(&self, seeds: &[SocketAddr], own: SocketAddr) -> bool {
        self.unnamed(seeds, own).any(|addr| self.dialer.is_untried(&addr))
    }

    /// Whether each of these seed addresses has responded, or has had `try_ms` to do so.
    pub(crate) fn has_tried(&self, seeds: &[SocketAddr], own: SocketAddr, try_ms: u64, now_ms: u64) -> bool {
        self.unnamed(seeds, own).all(|addr| self.dialer.has_tried(&addr, try_ms, now_ms))
    }

    /// How long a server with a link waits for the response of a seed address.
    pub(crate) fn try_ms(&self) -> u64 {
        if self.has_met_established() { BRIEF_TRY_MS } else { self.response_timeout_ms() }
    }

    /// Whether a server that started well before this one has sent its member list. It has had the time to find all others.
    pub(crate) fn has_met_established(&self) -> bool {
        self.head_start_ms() >= STARTS_US / 1000
    }

    /// Whether the sweep has reached its time limit.
    pub(crate) fn is_sweep_overdue(&self, now_ms: u64) -> bool {
        self.own.accepted_ms.is_some_and(|accepted_ms| now_ms.saturating_sub(accepted_ms) >= MAX_SWEEP_MS)
    }

    /// The addresses of `seeds` without a server in the bootstrap set. Bootstrap dials those servers and waits for them itself.
    fn unnamed(&self, seeds: &[SocketAddr], own: SocketAddr) -> impl Iterator<Item = SocketAddr> {
        let named = self.servers.values().filter(|server| server.bootstrap.is_some());
        let named: HashSet<SocketAddr> = named.map(|server| server.addr).collect();
        seeds.iter().copied().filter(move |addr| *addr != own && !named.contains(addr))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Incarnation;
    use crate::gossip::table::Input;
    use crate::gossip::table::dialer::{MAX_SWEEP_DIALS, WAVE_MS};
    use crate::gossip::table::tests::{at, id, instance, servers};
    use crate::peers::LinkError;

    /// The addresses that an input dials.
    fn dials(servers: &mut MemberTable, input: Input, ms: u64) -> Vec<SocketAddr> {
        let now = Now { ms, addr: at(0), is_linked: &|_| false, peers: &Vec::new, can_dial: &|_| true };
        let dial = |output| if let Output::Dial(addr) = output { Some(addr) } else { None };
        servers.handle(input, &now).into_iter().filter_map(dial).collect()
    }

    fn seeds(count: u16) -> Vec<SocketAddr> {
        (1..=count).map(at).collect()
    }

    /// The number of dials that begin in this wave.
    fn wave(servers: &mut MemberTable, seeds: &[SocketAddr], free_packets: usize, number: u64) -> usize {
        let ms = number * WAVE_MS;
        let regular = dials(servers, Input::MayDial(Some((seeds.to_vec(), Vec::new()))), ms);
        regular.len() + dials(servers, Input::Sweep { seeds: seeds.to_vec(), free_packets }, ms).len()
    }

    fn fail(servers: &mut MemberTable, port: u16, error: LinkError, ms: u64) {
        dials(servers, Input::Dialled { addr: at(port), begun_ms: 0, result: Err(error) }, ms);
    }

    fn list(servers: &mut MemberTable, by: &str, members: &[(&str, u16)], ms: u64) {
        let members = members.iter().map(|(name, port)| (instance(name, 1, *port), 0)).collect();
        dials(servers, Input::Members { by: id(by), members }, ms);
    }

    #[test]
    fn unanswered_dials_double_up_to_the_limit() {
        let mut servers = servers();
        let seeds = seeds(300);
        let waves = [0, 1, 2, 3, 4, 5, 6].map(|number| wave(&mut servers, &seeds, usize::MAX, number));
        assert_eq!(waves, [8, 8, 16, 32, 64, 128, 0]);
        assert_eq!(servers.dialer.dials, MAX_SWEEP_DIALS);
        assert!(servers.has_undialled(&seeds, at(0)) && !servers.has_tried(&seeds, at(0), 0, 5_000));
        (1..=100).for_each(|port| fail(&mut servers, port, LinkError::Deserted, 5_000));
        assert_eq!(wave(&mut servers, &seeds, usize::MAX, 100), 44);
        assert!(
            !servers.has_tried(&seeds, at(0), 200, 5_199) && servers.has_tried(&seeds, at(0), 200, 5_200)
        );
    }

    #[test]
    fn the_sweep_stays_within_the_room_of_the_send_buffer() {
        let mut servers = servers();
        let seeds = seeds(100);
        assert_eq!(wave(&mut servers, &seeds, 0, 0), 8, "regular dials do not depend on it");
        assert_eq!(wave(&mut servers, &seeds, 0, 1), 0);
        assert_eq!(wave(&mut servers, &seeds, 11, 2), 3, "room for the dials of known servers remains");
    }

    #[test]
    fn a_busy_machine_does_not_sweep() {
        let mut servers = servers();
        let seeds = seeds(100);
        wave(&mut servers, &seeds, usize::MAX, 0);
        dials(
            &mut servers,
            Input::Dialled { addr: at(1), begun_ms: 0, result: Ok(instance("a", 1, 1)) },
            900,
        );
        assert_eq!(dials(&mut servers, Input::Sweep { seeds, free_packets: usize::MAX }, 900), []);
    }

    #[test]
    fn a_listed_server_is_dialled_at_once_among_unanswered_seeds() {
        for waves in [1, 7] {
            let mut servers = servers();
            (0..waves).for_each(|number| _ = wave(&mut servers, &seeds(300), usize::MAX, number));
            let members = (1_001..=1_020).map(|port| (instance(&format!("z{port}"), 1, port), 0)).collect();
            dials(&mut servers, Input::Members { by: id("a"), members }, 400);
            assert_eq!(dials(&mut servers, Input::MayDial(None), 400).len(), 8);
            assert_eq!(dials(&mut servers, Input::MayDial(None), 401), []);
        }
    }

    #[test]
    fn only_a_response_ends_a_try_early() {
        let mut servers = servers();
        wave(&mut servers, &seeds(4), 0, 0);
        fail(&mut servers, 1, LinkError::Own, 10);
        fail(&mut servers, 2, LinkError::Duplicate, 10);
        fail(&mut servers, 3, LinkError::Lost("reset".into()), 10);
        list(&mut servers, "a", &[("b", 4)], 10);
        let tried = [0, 1, 2, 3, 4].map(|port| servers.has_tried(&[at(port)], at(0), 200, 10));
        assert_eq!(tried, [true, true, false, false, true]);
        assert!(servers.has_tried(&seeds(4), at(0), 200, 200));
    }

    #[test]
    fn a_seed_that_has_dialled_first_needs_no_dial() {
        let mut servers = servers();
        assert_eq!(dials(&mut servers, Input::MayDial(Some((seeds(1), seeds(1)))), 0), []);
        assert!(!servers.has_tried(&seeds(1), at(0), 200, 199), "its member list is under way");
        assert!(servers.has_tried(&seeds(1), at(0), 200, 200));
    }

    #[test]
    fn a_stall_restarts_a_try_and_voids_its_timeout() {
        let mut servers = servers();
        wave(&mut servers, &seeds(1), 0, 0);
        dials(&mut servers, Input::Stalled, 400);
        assert!(
            !servers.has_tried(&seeds(1), at(0), 200, 599) && servers.has_tried(&seeds(1), at(0), 200, 600)
        );
        fail(&mut servers, 1, LinkError::Lost("no answer".into()), 401);
        assert!(servers.has_undialled(&seeds(1), at(0)));
    }

    #[test]
    fn an_emitter_sweeps_again_when_its_servers_are_gone() {
        let mut servers = servers();
        wave(&mut servers, &seeds(1), 0, 0);
        fail(&mut servers, 1, LinkError::Deserted, 5_000);
        dials(&mut servers, Input::Redial, 6_000);
        assert!(servers.has_undialled(&seeds(1), at(0)));
    }

    #[test]
    fn the_list_of_an_established_server_shortens_the_wait() {
        for (age_us, try_ms) in [(STARTS_US - 1, 1_000), (STARTS_US, BRIEF_TRY_MS)] {
            let mut servers = servers();
            servers.own.incarnation = Incarnation(1 + age_us);
            list(&mut servers, "a", &[("a", 1)], 10);
            assert_eq!(servers.try_ms(), try_ms);
        }
    }

    #[test]
    fn the_sweep_has_a_time_limit() {
        let mut servers = servers();
        assert!(!servers.is_sweep_overdue(2 * MAX_SWEEP_MS), "a lone server has other limits");
        list(&mut servers, "a", &[("a", 1)], 10);
        assert!(!servers.is_sweep_overdue(9 + MAX_SWEEP_MS) && servers.is_sweep_overdue(10 + MAX_SWEEP_MS));
    }
}
