//! A history as spans and marks for each server, with exact times (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Play;
use super::notes::{self, Action, NetworkRule};
use super::state::SpanState;
use crate::history::{Entry, What};

pub(super) struct Model {
    /// The time of the last entry or violation.
    pub(super) end: Duration,
    /// The faults of the network. The detail of a span lists the active rules.
    pub(super) network: Track,
    /// The notes that belong to no single server.
    pub(super) notes: Vec<Mark>,
    pub(super) lanes: Vec<Lane>,
    /// The rules since the network was last healed.
    rules: Vec<NetworkRule>,
    /// The index in `rules` for each directed path that has a rule.
    paths: BTreeMap<(usize, usize), usize>,
}

/// One server, over all its incarnations.
#[derive(Default)]
pub(super) struct Lane {
    pub(super) process: Track,
    /// The link to each peer, as this server sees it.
    pub(super) links: BTreeMap<usize, Track>,
    /// The faults on the path from each peer to this server.
    pub(super) paths: BTreeMap<usize, Track>,
    pub(super) marks: Vec<Mark>,
    /// When its client received messages.
    pub(super) deliveries: Vec<Duration>,
    /// The incarnation that the server last listed for each peer.
    members: BTreeMap<usize, u64>,
}

/// Spans in the order of time, which do not overlap.
#[derive(Default)]
pub(super) struct Track(pub(super) Vec<Span>);

pub(super) struct Span {
    pub(super) from: Duration,
    /// `None` if the span lasts until the end of the play.
    pub(super) to: Option<Duration>,
    pub(super) state: SpanState,
    pub(super) detail: String,
}

/// An event without a duration.
pub(super) struct Mark {
    pub(super) at: Duration,
    pub(super) kind: Kind,
    pub(super) text: String,
}

/// The kind of a mark. A later variant is drawn over an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Room,
    /// A new incarnation of this peer has become a member.
    Member(usize),
    Note,
    Started,
    Left,
    Killed,
    Loss,
}

impl Model {
    pub(super) fn read(play: &Play<'_>) -> Self {
        let mut entries: Vec<&Entry> = play.history.iter().collect();
        entries.sort_by_key(|entry| entry.at);
        let times =
            entries.iter().map(|entry| entry.at).chain(play.violations.iter().map(|violation| violation.at));
        let mut model = Self {
            end: times.max().unwrap_or_default(),
            network: Track::default(),
            notes: Vec::new(),
            lanes: (0..play.servers).map(|_| Lane::default()).collect(),
            rules: Vec::new(),
            paths: BTreeMap::new(),
        };
        for Entry { at, run: (server, _), what } in entries {
            if let What::Did(note) = what {
                model.add_note(*at, note);
            } else if let Some(lane) = model.lanes.get_mut(*server) {
                lane.add(*at, what);
                if play.is_polled {
                    model.infer_links(*at, *server, what);
                }
            }
        }
        model
    }

    /// Adds the changes that polling does not report: see [`Play::is_polled`].
    fn infer_links(&mut self, at: Duration, server: usize, what: &What) {
        for peer in (0..self.lanes.len()).filter(|peer| *peer != server) {
            match what {
                What::Started if self.lanes[peer].process.open().is_some() => {
                    self.lanes[server].set_link(at, peer, SpanState::Up, "");
                }
                What::Left => self.lanes[peer].set_link(at, server, SpanState::Dead, "left the cluster"),
                _ => {}
            }
        }
    }

    fn add_note(&mut self, at: Duration, note: &str) {
        match notes::action(note) {
            Action::Rule(rule) => {
                for &(from, to) in &rule.paths {
                    self.paths.insert((from, to), self.rules.len());
                    if let Some(lane) = self.lanes.get_mut(to) {
                        lane.paths.entry(from).or_default().set(at, rule.state, "");
                    }
                }
                self.rules.push(rule);
                self.update_network(at);
            }
            Action::Heal => {
                for track in self.lanes.iter_mut().flat_map(|lane| lane.paths.values_mut()) {
                    track.close(at);
                }
                self.rules.clear();
                self.paths.clear();
                self.network.close(at);
            }
            Action::Freeze(server) => self.set_process(at, server, SpanState::Frozen),
            Action::Thaw(server) => self.set_process(at, server, SpanState::Running),
            Action::Other(server) => {
                let lane = server.and_then(|server| self.lanes.get_mut(server));
                let marks = lane.map_or(&mut self.notes, |lane| &mut lane.marks);
                marks.push(Mark { at, kind: Kind::Note, text: note.to_owned() });
            }
        }
    }

    fn set_process(&mut self, at: Duration, server: usize, state: SpanState) {
        if let Some(lane) = self.lanes.get_mut(server) {
            lane.process.set(at, Some(state), "");
        }
    }

    /// Describes the rules that still apply to a path, the newest first.
    fn update_network(&mut self, at: Duration) {
        let indices: BTreeSet<usize> = self.paths.values().copied().collect();
        let active =
            || indices.iter().rev().map(|index| &self.rules[*index]).filter(|rule| rule.state.is_some());
        let mut labels: Vec<&str> = active().map(|rule| rule.label.as_str()).collect();
        labels.dedup();
        self.network.set(at, active().filter_map(|rule| rule.state).max(), &labels.join("; "));
    }
}

impl Lane {
    fn add(&mut self, at: Duration, what: &What) {
        match what {
            What::Started => {
                self.process.set(at, Some(SpanState::Running), "");
                self.mark(at, Kind::Started, "started");
            }
            What::Leaving => self.process.set(at, Some(SpanState::Leaving), ""),
            What::Left => self.end(at, Kind::Left, "left the cluster"),
            What::Killed => self.end(at, Kind::Killed, "killed"),
            What::Joined(room) => self.mark(at, Kind::Room, format!("joined {room}")),
            What::Quit(room) => self.mark(at, Kind::Room, format!("left {room}")),
            What::Delivered { .. } => self.deliveries.push(at),
            What::Emitted { number, dropped, .. } if !dropped.is_empty() => {
                let peers = notes::server_list(dropped.iter().copied());
                self.mark(at, Kind::Loss, format!("dropped message {number} for {peers}"));
            }
            What::Gap { peer, outgoing, .. } => {
                let direction = if *outgoing { "to" } else { "from" };
                self.mark(at, Kind::Loss, format!("lost messages {direction} s{peer}"));
            }
            What::Dropped(count) => {
                self.mark(at, Kind::Loss, format!("dropped {count} messages for a slow client"))
            }
            What::Met((peer, incarnation)) | What::Linked((peer, incarnation)) => {
                if self.members.insert(*peer, *incarnation) != Some(*incarnation) {
                    self.mark(at, Kind::Member(*peer), format!("s{peer} joined"));
                }
                if matches!(what, What::Linked(_)) {
                    self.set_link(at, *peer, SpanState::Up, "");
                }
            }
            What::Dead(peer) => self.set_link(at, *peer, SpanState::Dead, ""),
            What::Event(event) => {
                if let Some((peer, state, reason)) = notes::link_event(event) {
                    self.set_link(at, peer, state, reason);
                }
            }
            _ => {}
        }
    }

    fn mark(&mut self, at: Duration, kind: Kind, text: impl Into<String>) {
        self.marks.push(Mark { at, kind, text: text.into() });
    }

    fn end(&mut self, at: Duration, kind: Kind, text: &str) {
        self.process.close(at);
        for link in self.links.values_mut() {
            link.close(at);
        }
        self.members.clear();
        self.mark(at, kind, text);
    }

    fn set_link(&mut self, at: Duration, peer: usize, state: SpanState, reason: &str) {
        if self.process.open().is_none() {
            return;
        }
        let link = self.links.entry(peer).or_default();
        match (link.open(), state) {
            // A member also becomes suspect or unreachable because its link has ended, which says more.
            (Some(Span { state: SpanState::Down, .. }), SpanState::Suspect | SpanState::Down) => {}
            (Some(Span { state: SpanState::Dead, .. }), SpanState::Dead) => {}
            // A link often ends in the instant in which its peer is declared dead, and only the first event has the reason.
            (Some(Span { state: SpanState::Down, detail, .. }), SpanState::Dead) => {
                let reason = detail.clone();
                link.set(at, Some(state), &reason);
            }
            _ => link.set(at, Some(state), reason),
        }
    }
}

impl Track {
    fn open(&self) -> Option<&Span> {
        self.0.last().filter(|span| span.to.is_none())
    }

    /// Ends the open span and begins a new one, unless nothing changes.
    fn set(&mut self, at: Duration, state: Option<SpanState>, detail: &str) {
        if self.open().is_some_and(|span| Some(span.state) == state && span.detail == detail) {
            return;
        }
        self.close(at);
        if let Some(state) = state {
            self.0.push(Span { from: at, to: None, state, detail: detail.to_owned() });
        }
    }

    /// Ends the open span. A span without a duration is removed.
    fn close(&mut self, at: Duration) {
        match self.0.last_mut().filter(|span| span.to.is_none()) {
            Some(span) if span.from < at => span.to = Some(at),
            Some(_) => drop(self.0.pop()),
            None => {}
        }
    }
}

impl Kind {
    /// The id of the symbol.
    pub(super) fn symbol(self) -> &'static str {
        match self {
            Self::Room => "room",
            Self::Member(_) => "member",
            Self::Note => "note",
            Self::Started => "started",
            Self::Left => "left",
            Self::Killed => "killed",
            Self::Loss => "loss",
        }
    }
}
