//! Decides whether a closed port proves that a server's process has ended (pure).
//!
//! A firewall that rejects packets answers like a closed port. If both sides of it took the other for crashed, each would flush and vouch
//! alone. So a server on another host has to agree.

use std::net::IpAddr;

/// A server as this one sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server {
    pub(super) host: IpAddr,
    pub(super) state: State,
    /// When it was last heard, and when its port was found closed.
    pub(super) heard_ms: u64,
    pub(super) closed_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It responds, and can be asked.
    Witness,
    /// It responds, but is too old to be asked.
    TooOld,
    Silent,
    Ended,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    Crashed,
    /// The suspect counts as silent. These servers may settle the question.
    Open {
        ask: Vec<usize>,
    },
}

/// `is_witnessed` is whether a server that was asked has had no link to the suspect.
pub(super) fn judge(own: IpAddr, suspect: &Server, others: &[Server], is_witnessed: bool) -> Finding {
    if suspect.host == own || suspect.host.is_loopback() {
        return Finding::Crashed;
    }
    let is_third = |server: &&Server| server.host != own && server.host != suspect.host;
    // Two hosts that close their ports together may be one side of a firewall, and be each other's witnesses.
    if others.iter().filter(is_third).any(|server| server.closed_ms > Some(suspect.heard_ms)) {
        return Finding::Open { ask: Vec::new() };
    }
    let elsewhere =
        |state| (0..others.len()).filter(move |it| others[*it].host != own && others[*it].state == state);
    let ask: Vec<_> = elsewhere(State::Witness).collect();
    let has_two_hosts = others.iter().filter(is_third).all(|server| server.state == State::Ended);
    let are_too_old = ask.is_empty() && elsewhere(State::TooOld).next().is_some();
    if is_witnessed || has_two_hosts || are_too_old { Finding::Crashed } else { Finding::Open { ask } }
}

#[cfg(test)]
mod tests {
    use super::State::{Ended, Silent, TooOld, Witness};
    use super::*;

    const OWN: u8 = 1;
    const SUSPECT: u8 = 2;

    fn on(host: u8, state: State) -> Server {
        Server { host: [10, 0, 0, host].into(), state, heard_ms: 100, closed_ms: None }
    }

    fn closed(host: u8, at_ms: u64) -> Server {
        Server { closed_ms: Some(at_ms), ..on(host, Ended) }
    }

    #[test]
    fn a_closed_port_needs_a_witness_on_another_host() {
        let suspect = on(SUSPECT, Silent);
        let loopback = Server { host: [127, 0, 0, 9].into(), ..suspect };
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
            ("only old servers", suspect, vec![on(3, TooOld), on(4, Silent)], false, Finding::Crashed),
            ("an old one on this host", suspect, vec![on(OWN, TooOld), on(3, Silent)], false, open(&[])),
            ("a mixed cluster", suspect, vec![on(3, TooOld), on(4, Witness)], false, open(&[1])),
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
            assert_eq!(judge([10, 0, 0, OWN].into(), &suspect, &others, is_witnessed), finding, "{case}");
        }
    }
}
