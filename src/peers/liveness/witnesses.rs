//! Decides whether a closed port proves that a server's process has ended (pure).
//!
//! A firewall that rejects packets answers like a closed port. If both sides of it took the other for crashed, each would flush and vouch
//! alone. So a server on another host has to agree. In a cluster with several failure domains, a domain takes the place of a host.

use crate::base::domain::Place;

/// A server as this one sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Server {
    pub(crate) place: Place,
    pub(crate) state: WitnessState,
    /// When it was last heard, and when its port was found closed.
    pub(crate) heard_ms: u64,
    pub(crate) closed_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WitnessState {
    /// It responds, and can be asked.
    Witness,
    Silent,
    Ended,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    Crashed,
    /// The suspect counts as silent. These servers may settle the question.
    Open {
        ask: Vec<usize>,
    },
}

/// `is_witnessed` is whether a server that was asked has had no link to the suspect.
pub(crate) fn judge(own: Place, suspect: &Server, others: &[Server], is_witnessed: bool) -> Finding {
    if suspect.place.ip == own.ip || suspect.place.ip.is_loopback() {
        return Finding::Crashed;
    }
    let has_domains = others
        .iter()
        .chain([suspect])
        .any(|it| it.state != WitnessState::Ended && !it.place.shares_domain(own));
    let is_apart = |server: &Server, from: Place| {
        if has_domains { !server.place.shares_domain(from) } else { server.place.ip != from.ip }
    };
    let is_third = |server: &&Server| is_apart(server, own) && is_apart(server, suspect.place);
    // Two hosts that close their ports together may be one side of a firewall, and be each other's witnesses.
    if others.iter().filter(is_third).any(|server| server.closed_ms > Some(suspect.heard_ms)) {
        return Finding::Open { ask: Vec::new() };
    }
    let can_be_asked = |it: &usize| is_apart(&others[*it], own) && others[*it].state == WitnessState::Witness;
    let ask = (0..others.len()).filter(can_be_asked).collect();
    let has_two_hosts = others.iter().filter(is_third).all(|server| server.state == WitnessState::Ended);
    if is_witnessed || has_two_hosts { Finding::Crashed } else { Finding::Open { ask } }
}

#[cfg(test)]
mod tests {
    use super::WitnessState::{Ended, Silent, Witness};
    use super::*;
    use crate::base::domain::DomainId;

    const OWN: u8 = 1;
    const SUSPECT: u8 = 2;

    fn on(host: u8, state: WitnessState) -> Server {
        Server { place: Place::new([10, 0, 0, host].into(), None), state, heard_ms: 100, closed_ms: None }
    }

    fn closed(host: u8, at_ms: u64) -> Server {
        Server { closed_ms: Some(at_ms), ..on(host, Ended) }
    }

    #[test]
    fn a_domain_takes_the_place_of_a_host_unless_it_is_the_only_one() {
        let named =
            |domain, it: Server| Server { place: Place { domain: Some(DomainId(domain)), ..it.place }, ..it };
        let (neighbour, third) = (named(1, on(3, Witness)), named(3, on(4, Witness)));
        let open = |ask: &[usize]| Finding::Open { ask: ask.to_vec() };
        for (case, domain, others, is_witnessed, finding) in [
            ("a neighbour is no witness", 2, vec![neighbour, third], false, open(&[1])),
            ("not for a neighbour either", 1, vec![neighbour, third], false, open(&[1])),
            ("one domain", 1, vec![neighbour], false, open(&[0])),
            ("two domains", 2, vec![neighbour], false, Finding::Crashed),
            ("pods of a node", 2, vec![named(2, closed(5, 101)), third], true, Finding::Crashed),
        ] {
            let suspect = named(domain, on(SUSPECT, Silent));
            assert_eq!(
                judge(named(1, on(OWN, Witness)).place, &suspect, &others, is_witnessed),
                finding,
                "{case}"
            );
        }
    }

    #[test]
    fn a_closed_port_needs_a_witness_on_another_host() {
        let suspect = on(SUSPECT, Silent);
        let loopback = Server { place: Place::new([127, 0, 0, 9].into(), None), ..suspect };
        let open = |ask: &[usize]| Finding::Open { ask: ask.to_vec() };
        for (case, suspect, others, is_witnessed, finding) in [
            ("this host", on(OWN, Silent), vec![on(3, Silent)], false, Finding::Crashed),
            ("this machine", loopback, vec![on(3, Silent)], false, Finding::Crashed),
            (
                "two hosts",
                suspect,
                vec![on(OWN, Witness), on(SUSPECT, Witness), on(3, Ended)],
                false,
                Finding::Crashed,
            ),
            (
                "three hosts",
                suspect,
                vec![on(OWN, Witness), on(SUSPECT, Witness), on(3, Witness)],
                false,
                open(&[1, 2]),
            ),
            ("a witness", suspect, vec![on(3, Witness)], true, Finding::Crashed),
            (
                "nobody responds",
                suspect,
                vec![on(OWN, Witness), on(3, Silent), on(4, Ended)],
                false,
                open(&[]),
            ),
            ("two hosts at once", suspect, vec![closed(3, 101), on(4, Witness)], true, open(&[])),
            ("one after the other", suspect, vec![closed(3, 100), on(4, Witness)], true, Finding::Crashed),
            (
                "workers of a host",
                suspect,
                vec![closed(SUSPECT, 101), closed(OWN, 101)],
                true,
                Finding::Crashed,
            ),
        ] {
            assert_eq!(judge(on(OWN, Witness).place, &suspect, &others, is_witnessed), finding, "{case}");
        }
    }
}
