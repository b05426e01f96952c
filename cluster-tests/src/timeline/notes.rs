//! Parses the entries of a history that are text: the notes of [`Cluster`](crate::Cluster), and the events of servers (pure).

use std::collections::BTreeSet;

use super::state::SpanState;
use crate::history::named_servers;

/// The meaning of a [`What::Did`](crate::history::What::Did).
pub(super) enum Action {
    Rule(NetworkRule),
    Heal,
    Freeze(usize),
    Thaw(usize),
    /// Any other note, with its server if it names exactly one.
    Other(Option<usize>),
}

/// A rule that the test has applied to the network.
pub(super) struct NetworkRule {
    /// The directed paths, each as sender and receiver.
    pub(super) paths: Vec<(usize, usize)>,
    /// `None` if the rule restores the paths.
    pub(super) state: Option<SpanState>,
    /// A short description.
    pub(super) label: String,
}

pub(super) fn action(note: &str) -> Action {
    if note == "the network is healed" {
        return Action::Heal;
    }
    if let Some(rule) = network_rule(note) {
        return Action::Rule(rule);
    }
    let named: Vec<usize> = named_servers(note).collect();
    match named[..] {
        [server] if note == format!("s{server} is frozen") => Action::Freeze(server),
        [server] if note == format!("s{server} runs again") => Action::Thaw(server),
        [server] => Action::Other(Some(server)),
        _ => Action::Other(None),
    }
}

/// The peer, the new state of its link, and the reason, if a [`What::Event`](crate::history::What::Event) is about a link.
pub(super) fn link_event(event: &str) -> Option<(usize, SpanState, &str)> {
    if let Some(fields) = event.strip_prefix("LinkDown { peer: s") {
        let (peer, reason) = fields.strip_suffix("\" }")?.split_once(", reason: \"")?;
        return Some((peer.parse().ok()?, SpanState::Down, reason));
    }
    let (peer, member_state) = event.strip_prefix('s')?.split_once(" is ")?;
    let (state, reason) = match member_state {
        "live" => (SpanState::Up, ""),
        "suspect" => (SpanState::Suspect, ""),
        "unreachable" => (SpanState::Down, "unreachable"),
        "dead" => (SpanState::Dead, ""),
        _ => return None,
    };
    Some((peer.parse().ok()?, state, reason))
}

/// Names servers briefly, as in `s0–s3 s7`.
pub(super) fn server_list(servers: impl IntoIterator<Item = usize>) -> String {
    let sorted: Vec<usize> = BTreeSet::from_iter(servers).into_iter().collect();
    let name = |range: &[usize]| match range {
        [first, _, .., last] => format!("s{first}–s{last}"),
        _ => range.iter().map(|server| format!("s{server}")).collect::<Vec<_>>().join(" "),
    };
    sorted.chunk_by(|a, b| a + 1 == *b).map(name).collect::<Vec<_>>().join(" ")
}

fn network_rule(note: &str) -> Option<NetworkRule> {
    let (scope, effect) = note.split_once(": ")?;
    let (paths, cut_label) = if let Some(sides) = scope.strip_prefix("between ") {
        let (one, other) = sides.split_once(" and ")?;
        let (one, mut other) = (numbers(one)?, numbers(other)?);
        let pairs = one.iter().flat_map(|a| other.iter().map(|b| (*a, *b))).filter(|(a, b)| a != b);
        let paths = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        // `Cluster::isolate` names its server on both sides.
        other.retain(|server| !one.contains(server));
        (paths, format!("split {} | {}", server_list(one), server_list(other)))
    } else {
        let (from, to) = scope.strip_prefix("from s")?.split_once(" to s")?;
        (vec![(from.parse().ok()?, to.parse().ok()?)], format!("cut s{from}→s{to}"))
    };
    if effect == "all packets are lost" || effect.starts_with("Rule { cut: true") {
        return Some(NetworkRule { paths, state: Some(SpanState::Cut), label: cut_label });
    }
    let fields = effect.strip_prefix("Rule { cut: false, ")?.strip_suffix(" }")?.split(", ");
    let changed: Vec<&str> =
        fields.filter(|field| !field.ends_with(" 0.0") && !field.ends_with(" 0ns..0ns")).collect();
    let state = (!changed.is_empty()).then_some(SpanState::Degraded);
    Some(NetworkRule { paths, state, label: changed.join(", ").replace(':', "") })
}

/// Parses a list such as `[0, 2]`.
fn numbers(list: &str) -> Option<Vec<usize>> {
    list.strip_prefix('[')?
        .strip_suffix(']')?
        .split_terminator(", ")
        .map(|number| number.parse().ok())
        .collect()
}
