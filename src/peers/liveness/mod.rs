//! The evidence about whether another process is running (pure). `docs/design/liveness.md` has the state diagram.
//!
//! It holds facts, and no timeouts. Membership, flushes, emitters and the replay ledger read a copy, and each applies its own threshold.
//!
//! Invariant: every change goes through [`Liveness::note`]. A new link refutes all of this server's evidence of an end.

pub(crate) mod witnesses;

/// What this server knows of one process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Liveness {
    is_linked: bool,
    is_silent: bool,
    is_overdue: bool,
    is_port_closed: bool,
    inquiry: Option<Inquiry>,
    end: Option<EndSignal>,
    is_firewalled: bool,
    was_idle: bool,
    is_stream_complete: bool,
    is_vouched_for: bool,
    is_crash_reported: bool,
    is_cross_domain_reported: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Evidence {
    LinkUp,
    LinkDown,
    /// Whether its link has been [quiet](super::peer::Peer::is_quiet) for longer than usual.
    Silence(bool),
    /// It has been silent for longer than requests wait.
    Overdue,
    /// A probe has found the port of its link closed, or a later process there. A firewall that rejects packets can imitate the first, and a
    /// reassigned address the second.
    PortClosed,
    /// Its host has refused a probe while its link worked.
    Firewalled,
    /// The search for a witness begins, unless it has begun. The probe may be that of an earlier peer for the same process.
    Inquiry {
        now_ms: u64,
    },
    /// Witnesses were asked.
    Asked {
        count: usize,
    },
    /// The questions of the inquiry that began at `since_ms` have ended.
    Answered {
        since_ms: u64,
        is_witnessed: bool,
    },
    /// The result of a further probe during the inquiry.
    Reprobed {
        is_closed: bool,
    },
    /// Its end is established. For a closed port, [`witnesses::judge`] decides that.
    End(EndSignal),
    /// Its goodbye says that it was [idle](super::close::is_idle_goodbye).
    Idle,
    /// Before its first link: other servers list it as running, or as one that may return.
    Listed,
    /// Its link's stream has ended, and all its frames were read.
    StreamEnd,
    /// Whether the replay ledger counts it as crashed. The ledger also inherits the findings of other servers.
    CrashReported(bool),
    /// Before its first link: whether other servers last knew it in cross-domain mode.
    CrossDomainReported(bool),
}

/// What shows that a process has ended. A firewall can imitate only the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndSignal {
    ClosedPort,
    /// It has closed its link with [`CloseCode::Left`](super::close::CloseCode::Left).
    Goodbye,
    /// A newer process has its server id.
    Replacement,
}

/// The search for a witness of a closed port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Inquiry {
    pub(crate) since_ms: u64,
    /// The number of questions so far, and whether some are in flight.
    pub(crate) asked: usize,
    pub(crate) is_asking: bool,
    /// Whether a witness has had no link to the process either.
    pub(crate) is_witnessed: bool,
    /// Whether the latest further probe has found the port closed too.
    pub(crate) is_still_closed: bool,
}

impl Liveness {
    pub(crate) fn note(&mut self, evidence: Evidence) {
        match (evidence, &mut self.inquiry) {
            (Evidence::LinkUp, _) => {
                (self.is_linked, self.is_overdue) = (true, false);
                self.is_firewalled |= std::mem::take(&mut self.is_port_closed);
                self.inquiry = None;
                self.end = None;
                self.is_stream_complete = false;
            }
            // Another thread has drawn this conclusion just before the link came up.
            (Evidence::Inquiry { .. } | Evidence::End(EndSignal::ClosedPort), _) if self.is_linked => {}
            (Evidence::LinkDown, _) => self.is_linked = false,
            (Evidence::Silence(is_silent), _) => self.is_silent = is_silent,
            (Evidence::Overdue, _) => self.is_overdue = true,
            (Evidence::Idle, _) => self.was_idle = true,
            (Evidence::Listed, _) => self.is_vouched_for = true,
            (Evidence::StreamEnd, _) => self.is_stream_complete = true,
            (Evidence::PortClosed, _) => self.is_port_closed = true,
            (Evidence::Firewalled, _) => self.is_firewalled = true,
            (Evidence::End(signal), _) => self.end = self.end.max(Some(signal)),
            (Evidence::CrashReported(is_reported), _) => self.is_crash_reported = is_reported,
            (Evidence::CrossDomainReported(is_reported), _) => self.is_cross_domain_reported = is_reported,
            (Evidence::Inquiry { now_ms }, None) => {
                self.inquiry = Some(Inquiry { since_ms: now_ms, ..Inquiry::default() });
            }
            (Evidence::Asked { count }, Some(inquiry)) => {
                inquiry.asked += count;
                inquiry.is_asking = true;
            }
            (Evidence::Answered { since_ms, is_witnessed }, Some(inquiry))
                if since_ms == inquiry.since_ms =>
            {
                inquiry.is_asking = false;
                inquiry.is_witnessed |= is_witnessed;
            }
            (Evidence::Reprobed { is_closed }, Some(inquiry)) => inquiry.is_still_closed = is_closed,
            (Evidence::Inquiry { .. }, Some(_)) => {}
            // A link has ended their inquiry.
            (Evidence::Asked { .. } | Evidence::Answered { .. } | Evidence::Reprobed { .. }, _) => {}
        }
    }

    /// Whether it has a link that is not silent.
    pub(crate) fn is_responsive(self) -> bool {
        self.is_linked && !self.is_silent
    }

    /// A silent process stays so when its link ends.
    pub(crate) fn is_silent(self) -> bool {
        self.is_silent
    }

    pub(crate) fn is_overdue(self) -> bool {
        self.is_overdue
    }

    /// Whether a probe has ended its last link. That suffices for routing and for an emitter, but not for flushes and replay.
    pub(crate) fn is_port_closed(self) -> bool {
        self.is_port_closed
    }

    pub(crate) fn inquiry(self) -> Option<Inquiry> {
        self.inquiry
    }

    /// The strongest signal, if its end is established.
    pub(crate) fn end(self) -> Option<EndSignal> {
        self.end
    }

    /// Whether other servers have listed it, and its end is not established.
    pub(crate) fn is_vouched_for(self) -> bool {
        self.is_vouched_for && self.end.is_none()
    }

    /// Whether it has left, and all its frames have arrived. Its last one says which frames it has applied.
    pub(crate) fn has_finished(self) -> bool {
        self.is_stream_complete && self.end == Some(EndSignal::Goodbye)
    }

    /// Whether it has ended in a way that no firewall can imitate.
    pub(crate) fn has_certainly_ended(self) -> bool {
        self.end > Some(EndSignal::ClosedPort)
    }

    /// Whether it has had a link after its port was found closed. Probes then prove nothing.
    pub(crate) fn is_firewalled(self) -> bool {
        self.is_firewalled
    }

    #[cfg(feature = "events")]
    pub(crate) fn was_idle(self) -> bool {
        self.was_idle
    }

    pub(crate) fn is_crash_reported(self) -> bool {
        self.is_crash_reported
    }

    pub(crate) fn is_cross_domain_reported(self) -> bool {
        self.is_cross_domain_reported
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::Evidence::*;
    use super::{EndSignal, Evidence, Liveness};

    const SUSPECTED: [Evidence; 5] =
        [LinkUp, PortClosed, LinkDown, Inquiry { now_ms: 1 }, Asked { count: 2 }];

    pub(crate) fn after(evidence: &[Evidence]) -> Liveness {
        let mut liveness = Liveness::default();
        evidence.iter().for_each(|it| liveness.note(*it));
        liveness
    }

    #[test]
    fn neither_silence_nor_a_closed_port_nor_a_report_is_an_end() {
        assert!(after(&[LinkUp]).is_responsive());
        for evidence in [&[LinkUp, Silence(true)][..], &SUSPECTED, &[CrashReported(true)]] {
            assert!(!after(evidence).is_responsive() && after(evidence).end().is_none(), "{evidence:?}");
        }
    }

    #[test]
    fn a_link_refutes_a_closed_port_and_shows_a_firewall() {
        let relinked = after(&[&SUSPECTED[..], &[End(EndSignal::ClosedPort), LinkUp]].concat());
        assert_eq!(relinked, Liveness { is_firewalled: true, ..after(&[LinkUp]) });
        assert!(!after(&[LinkUp, LinkDown, LinkUp]).is_firewalled());
    }

    #[test]
    fn a_conclusion_that_a_link_has_overtaken_is_ignored() {
        assert_eq!(after(&[LinkUp, Inquiry { now_ms: 1 }, End(EndSignal::ClosedPort)]), after(&[LinkUp]));
    }

    #[test]
    fn an_answer_counts_only_for_its_own_inquiry() {
        let rest = [Inquiry { now_ms: 2 }, Answered { since_ms: 1, is_witnessed: true }];
        for (between, is_witnessed) in [(&[][..], true), (&[LinkUp, LinkDown], false)] {
            let inquiry = after(&[&SUSPECTED, between, &rest].concat()).inquiry().unwrap();
            assert_eq!((inquiry.is_witnessed, inquiry.is_asking), (is_witnessed, false));
        }
    }

    #[test]
    fn a_closed_port_does_not_weaken_a_goodbye() {
        let ends = [End(EndSignal::Goodbye), End(EndSignal::ClosedPort)];
        assert!(after(&ends).has_certainly_ended() && !after(&ends[1..]).has_certainly_ended());
    }
}
