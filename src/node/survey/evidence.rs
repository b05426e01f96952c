//! Collects the survey's evidence about one server, and derives its state (pure).

use super::report::BrokenLink;
use super::summary::{Linked, Phase, Summary};
use crate::gossip::table::{Absence, Unlinked};

/// How long a new server may take to link to all others.
pub(super) const STARTING_MS: u64 = 10_000;

pub(super) struct Response {
    pub(super) summary: Summary,
    pub(super) relayed_by: Option<String>,
}

/// The values of [`ServerReport::state`](super::report::ServerReport::state).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Ready,
    NotReady,
    Starting,
    Leaving,
    TooOld,
    NoAnswer,
    Unreachable,
    Ended,
}

impl State {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::NotReady => "not_ready",
            Self::Starting => "starting",
            Self::Leaving => "leaving",
            Self::TooOld => "too_old",
            Self::NoAnswer => "no_answer",
            Self::Unreachable => "unreachable",
            Self::Ended => "ended",
        }
    }

    /// Whether the server is running, and should be linked to all other running servers.
    pub(super) fn is_serving(self) -> bool {
        matches!(self, Self::Ready | Self::NotReady | Self::TooOld)
    }
}

/// Everything that the responses report about one server.
#[derive(Default)]
pub(super) struct Evidence<'a> {
    pub(super) response: Option<&'a Response>,
    /// The report of a server with a working link to it.
    pub(super) linked: Option<&'a Linked>,
    /// The reports of the servers without one.
    pub(super) unlinked: Vec<&'a Unlinked>,
}

impl Evidence<'_> {
    pub(super) fn state(&self, is_requester: bool) -> State {
        let any = |absence| self.unlinked.iter().any(|it| it.absence == absence);
        match (self.response.map(|response| &response.summary), self.linked) {
            (Some(summary), _) => match summary.phase {
                Phase::Leaving | Phase::Draining => State::Leaving,
                _ if summary.not_ready.is_none() => State::Ready,
                // A requester that is still bootstrapping cannot speak for the other servers.
                Phase::Starting if !is_requester && summary.metrics.uptime_ms < STARTING_MS => {
                    State::Starting
                }
                Phase::Starting | Phase::Running => State::NotReady,
            },
            (None, Some(linked)) if linked.is_leaving => State::Leaving,
            (None, Some(linked)) if linked.can_answer => State::NoAnswer,
            (None, Some(_)) => State::TooOld,
            (None, None) if any(Absence::Connecting) && !any(Absence::Down) => State::Starting,
            (None, None) if any(Absence::Leaving) => State::Leaving,
            (None, None) if any(Absence::Ended) => State::Ended,
            (None, None) => State::Unreachable,
        }
    }

    /// How long the server is known to have been running.
    pub(super) fn age_ms(&self) -> u64 {
        let uptime = self.response.map(|response| response.summary.metrics.uptime_ms);
        uptime.or(self.linked.map(|linked| linked.age_ms)).unwrap_or(0)
    }
}

pub(super) struct Server<'a> {
    pub(super) state: State,
    pub(super) evidence: Evidence<'a>,
    pub(super) links: Vec<BrokenLink>,
}
