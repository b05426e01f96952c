//! One row of the member table: combines link state and the failure detector into a member state, and emits its changes as events (pure).

use std::net::SocketAddr;

use super::{Instance, Output};
use crate::base::event::{Event, MemberState};
use crate::base::ids::{Incarnation, NodeId};
use crate::gossip::member::Facts;
use crate::gossip::member::{Member, MemberTimeouts};
use crate::peers::close::CloseCode;
use crate::peers::liveness::EndSignal;
use crate::peers::peer::LinkState;

/// Gossip reaches every server within this time.
const LATE_GOSSIP_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkSignal {
    /// No link came up since the incarnation became known.
    Never {
        since_ms: u64,
    },
    Up,
    Lost {
        at_ms: u64,
    },
}

/// The last result of the failure detector for an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detector {
    /// It has not reported the server alive yet, or a new link has reset it.
    Never,
    Alive,
    /// It reported the server alive before, but no longer does.
    Gone,
}

/// The state of an id's newest incarnation, and the member that is listed under the id.
#[derive(Debug)]
pub(super) struct MemberEntry {
    pub(super) incarnation: Incarnation,
    pub(super) addr: SocketAddr,
    /// Whether gossip lists the incarnation.
    pub(super) in_gossip: bool,
    pub(super) detector: Detector,
    /// The gossip heartbeat, and when it last advanced or a link came up.
    pub(super) heartbeat: (u64, u64),
    pub(super) link: LinkSignal,
    /// Whether the link is up, but has been silent for longer than usual.
    pub(super) silent: bool,
    pub(super) leaving: bool,
    pub(super) facts: Facts,
    /// The incarnation was a member and was removed. It is dialled again only after a sign of life.
    pub(super) forgotten: bool,
    /// Set when the server has terminated. Gossip may briefly still report it alive.
    pub(super) end: Option<EndSignal>,
    /// Bootstrap progress with this server. `None` if it is not part of bootstrap.
    pub(super) bootstrap: Option<Bootstrap>,
    /// Until when the member lists of other servers allow passing the incarnation on.
    pub(super) listed_until_ms: u64,
    /// The listed member. It is an older incarnation while the newest one is unconfirmed.
    pub(super) member: Option<Member>,
}

impl MemberEntry {
    pub(super) fn new(incarnation: Incarnation, addr: SocketAddr, now_ms: u64) -> Self {
        Self {
            incarnation,
            addr,
            facts: Facts::default(),
            in_gossip: false,
            detector: Detector::Never,
            heartbeat: (0, now_ms),
            link: LinkSignal::Never { since_ms: now_ms },
            silent: false,
            leaving: false,
            forgotten: false,
            end: None,
            bootstrap: None,
            listed_until_ms: 0,
            member: None,
        }
    }

    pub(super) fn link_up(&mut self, addr: SocketAddr, now_ms: u64) {
        (self.addr, self.link, self.silent, self.end) = (addr, LinkSignal::Up, false, None);
        self.heartbeat.1 = now_ms;
        if self.detector == Detector::Gone {
            self.detector = Detector::Never;
        }
        self.bootstrap.iter_mut().for_each(|bootstrap| bootstrap.dialled(now_ms));
    }

    /// Does nothing if the link was not up, unless the server has ended.
    pub(super) fn link_down(&mut self, end: Option<EndSignal>, now_ms: u64) {
        if self.link == LinkSignal::Up {
            // The server was reachable a moment ago, so its bootstrap timeout restarts.
            self.bootstrap.iter_mut().for_each(|bootstrap| bootstrap.since_ms = now_ms);
        } else if end.is_none() {
            return;
        }
        self.link = LinkSignal::Lost { at_ms: now_ms };
        if end.is_some() {
            self.detector = Detector::Gone;
            self.leaving |= end == Some(EndSignal::Goodbye);
            self.end = self.end.max(end);
        }
    }

    /// Whether this incarnation is or has been a member.
    pub(super) fn was_member(&self) -> bool {
        self.forgotten || self.member.as_ref().is_some_and(|member| member.incarnation == self.incarnation)
    }

    /// The time of the server's goodbye, while earlier gossip may still arrive. Without this entry, that would make it a member again.
    pub(super) fn recent_goodbye_ms(&self, now_ms: u64) -> Option<u64> {
        let LinkSignal::Never { since_ms } = self.link else { return None };
        (self.end == Some(EndSignal::Goodbye) && now_ms < since_ms + LATE_GOSSIP_MS).then_some(since_ms)
    }

    /// Records the failure detector's verdict. While `may_err` is set, only an alive verdict counts.
    pub(super) fn detected(&mut self, alive: bool, may_err: bool) {
        if alive {
            self.detector = Detector::Alive;
        } else if self.detector == Detector::Alive && !may_err {
            self.detector = Detector::Gone;
        }
    }

    /// Computes the member state of the newest incarnation. This is where a server is declared dead, suspect or unreachable.
    ///
    /// A server with a link that is up is never dead. Without one, it is dead if the failure detector has stopped reporting it alive; a
    /// crash or a goodbye forces that verdict at once. If the detector has not reported it alive yet, a lost link leaves it suspect until
    /// `unheard_ms` has passed or its heartbeat has not advanced for `stall_ms`. A server that never had a link is also suspect until its
    /// heartbeat stalls: other servers relay it at random, and the detector can give up after one second. [`settle`](Self::settle) applies
    /// the result, and also marks a superseded incarnation as dead.
    fn state(&self, now_ms: u64, stall_ms: u64, config: &MemberTimeouts) -> MemberState {
        let (heartbeat, advanced_ms) = self.heartbeat;
        let is_beating = heartbeat > 0 && now_ms.saturating_sub(advanced_ms) < stall_ms;
        let state = match (self.link, self.detector) {
            (LinkSignal::Up, _) if self.silent => MemberState::Suspect,
            (LinkSignal::Never { since_ms: at_ms } | LinkSignal::Lost { at_ms }, Detector::Alive)
                if now_ms.saturating_sub(at_ms) >= config.unreachable_ms =>
            {
                MemberState::Unreachable
            }
            (LinkSignal::Lost { .. }, Detector::Alive) => MemberState::Suspect,
            (LinkSignal::Up, _) | (LinkSignal::Never { .. }, Detector::Alive) => MemberState::Live,
            (LinkSignal::Lost { at_ms }, Detector::Never)
                if now_ms.saturating_sub(at_ms) < config.unheard_ms && (heartbeat == 0 || is_beating) =>
            {
                MemberState::Suspect
            }
            (LinkSignal::Never { .. }, Detector::Gone) if is_beating => MemberState::Suspect,
            _ => MemberState::Dead,
        };
        if self.leaving && state != MemberState::Dead { MemberState::Leaving } else { state }
    }

    /// Updates the listed member, and appends the resulting outputs to `out`.
    pub(super) fn settle(
        &mut self,
        id: &NodeId,
        now_ms: u64,
        stall_ms: u64,
        config: &MemberTimeouts,
        out: &mut Vec<Output>,
    ) {
        let (id, incarnation, addr) = (id.clone(), self.incarnation, self.addr);
        let (linked, facts, state) =
            (self.link == LinkSignal::Up, self.facts, self.state(now_ms, stall_ms, config));
        let superseded = self.member.as_ref().is_some_and(|member| member.incarnation < incarnation);
        if (self.member.is_none() || superseded) && (linked || self.detector == Detector::Alive) {
            let (since_ms, conflict) = (now_ms, None);
            let member =
                Member { id: id.clone(), incarnation, addr, state, linked, since_ms, facts, conflict };
            out.push(Output::Expect(Instance { id: id.clone(), incarnation, addr }));
            out.push(Output::Event(match self.member.replace(member) {
                None => Event::MemberJoined { id, incarnation, addr },
                Some(_) => Event::MemberRestarted { id, incarnation, addr },
            }));
            self.forgotten = false;
            return;
        }
        let Some(member) = &mut self.member else { return };
        let incarnation = member.incarnation;
        member.linked = linked;
        // A superseded member keeps its address and its counts: the new ones belong to the newer incarnation.
        if !superseded {
            (member.addr, member.facts) = (addr, facts);
        }
        let state = if superseded { MemberState::Dead } else { state };
        // The goodbye of a server that was leaving may have been lost.
        let has_left = self.end.map_or(self.leaving, |end| end == EndSignal::Goodbye);
        let has_left = has_left && !superseded && state == MemberState::Dead;
        if has_left && !matches!(member.state, MemberState::Leaving | MemberState::Dead) {
            // The server never announced that it was leaving, so the goodbye produces both events.
            let state = MemberState::Leaving;
            out.push(Output::Event(Event::MemberState { id: id.clone(), incarnation, state }));
        }
        if std::mem::replace(&mut member.state, state) != state {
            member.since_ms = now_ms;
            if state != MemberState::Dead {
                // The peer may have been evicted while the member was dead.
                out.push(Output::Expect(Instance { id: id.clone(), incarnation, addr }));
            }
            let link_state = match state {
                MemberState::Dead => LinkState::Dead,
                MemberState::Unreachable => LinkState::Unreachable,
                // A suspect server may still respond in time.
                _ => LinkState::Down,
            };
            out.push(Output::Mark(id.clone(), incarnation, link_state));
            out.push(Output::Event(Event::MemberState { id: id.clone(), incarnation, state }));
        }
        // Only a member that left gracefully is removed immediately.
        let linger_ms = if has_left { 0 } else { config.dead_linger_ms.max(1) };
        if state == MemberState::Dead && now_ms.saturating_sub(member.since_ms) >= linger_ms {
            // The newer incarnation was never a member: it may still be dialled.
            if !superseded {
                self.forgotten = true;
                self.link = LinkSignal::Never { since_ms: now_ms };
            }
            self.member = None;
            out.push(Output::Retire(id.clone(), incarnation, CloseCode::Stale));
            out.push(Output::Event(Event::MemberLeft { id, incarnation }));
        }
    }
}

/// Bootstrap progress with one server, which was learned from a member list or found by a dial.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bootstrap {
    pub(super) contact: BootstrapState,
    /// When the wait for the server began: when it was first listed, first dialled, or when its link closed.
    pub(super) since_ms: u64,
    /// Whether the other server will dial this one.
    pub(super) dials: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BootstrapState {
    /// This server has not dialled it yet.
    Named,
    /// This server has dialled it, or has a link to it.
    Dialled,
    /// The server has sent its member list.
    Listed,
    /// The server is not at its address.
    Absent,
}

impl Bootstrap {
    /// Whether the server's member list is still outstanding.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.contact, BootstrapState::Named | BootstrapState::Dialled)
    }

    /// Records a dial or a link to the server. The response timeout starts with the first dial.
    pub(super) fn dialled(&mut self, now_ms: u64) {
        if self.contact == BootstrapState::Named {
            (self.contact, self.since_ms) = (BootstrapState::Dialled, now_ms);
        }
    }
}
