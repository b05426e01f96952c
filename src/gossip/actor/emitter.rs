//! The membership of an emitter, which has no gossip: it follows the member lists of the servers to which it is linked.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::Context;

use super::Membership;
use crate::base::hash::{HashMap, HashSet};
use crate::engine::router::retention::MemberLists;
use crate::gossip::readiness::Readiness;
use crate::gossip::table::{GossipEntry, Input};
use crate::peers::close::CloseCode;
use crate::peers::peer::{LinkState, Peer};
use crate::quic::wire::MemberRecord;

/// An emitter asks its seeds if no server has responded for this long: see [`Peer::is_quiet`].
const UNANSWERED_MS: u64 = 700;
/// How much longer one member list may take to arrive than the next one.
const LIST_DELAY_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct EmitterView {
    /// Each time to live is replaced by the time at which it ends, except 0.
    lists: MemberLists,
    /// Whether no server responds. All of them may have been replaced.
    pub(super) is_searching: bool,
    /// The total length of this process's pauses at the last tick.
    paused_for: Duration,
}

/// What the member lists say about one server.
struct Listing<'a> {
    record: &'a MemberRecord,
    is_live: bool,
    /// The number of lists that name it, as live or as a server that seems dead but may return.
    lists: usize,
    /// When the first list stops naming it, unless it returns.
    expires_ms: Option<u64>,
}

impl Membership {
    /// Applies new member lists, and drops those of servers without a link. Does nothing on a server.
    pub(super) fn follow_lists(&mut self, ctx: &mut Context<Self>) {
        let router = Arc::clone(self.router());
        let Some(retention) = &router.retention else { return };
        retention.apply_lists(&router, |mut new| {
            let ttls =
                new.iter_mut().flat_map(|(_, members)| members).filter_map(|(_, ttl_ms)| ttl_ms.as_mut());
            for ttl_ms in ttls.filter(|ttl_ms| **ttl_ms > 0) {
                *ttl_ms = self.now_ms().saturating_add(*ttl_ms);
            }
            let mut lists = std::mem::take(&mut self.emitter.lists);
            self.note_removals(&lists, &new);
            let before = lists.len();
            lists.retain(|(peer, _)| {
                peer.link().is_some() && new.iter().all(|(by, _)| !Arc::ptr_eq(by, peer))
            });
            let has_changed = lists.len() < before || !new.is_empty();
            lists.extend(new);
            if lists.is_empty() {
                let crashed = self.peers.servers.values().filter(|it| it.peer.liveness().is_port_closed());
                crashed.for_each(|entry| entry.peer.retention.set_listed(false));
            } else if has_changed {
                self.apply_lists(&lists, ctx);
            }
            self.emitter.lists = lists;
        });
        self.unlink_ended();
    }

    /// Notes the servers that another one has stopped listing.
    fn note_removals(&mut self, old: &MemberLists, new: &MemberLists) {
        let now_ms = self.now_ms();
        for (by, members) in new {
            let Some((_, before)) = old.iter().find(|(peer, _)| Arc::ptr_eq(peer, by)) else { continue };
            let kept: HashSet<_> = members.iter().map(|(it, _)| (&it.id, it.incarnation)).collect();
            for (record, _) in before.iter().filter(|(it, _)| !kept.contains(&(&it.id, it.incarnation))) {
                let removed = self.peers.servers.values_mut().filter(|entry| names(record, &entry.peer));
                removed.for_each(|entry| entry.removed_ms = now_ms);
            }
        }
    }

    /// Closes the link to a silent server whose end the others have seen. This emitter's own probes may get no answer, and until the link times
    /// out, the server's last list names it as live. That is longer than a closing emitter waits.
    fn unlink_ended(&self) {
        let lists = || self.emitter.lists.iter().filter(|(by, _)| by.is_responsive());
        for entry in self.peers.servers.values() {
            let peer = &entry.peer;
            if peer.liveness().is_silent()
                && entry.removed_ms > peer.heard_ms()
                && let Some(link) = peer.link()
                && !lists().flat_map(|(_, members)| members).any(|(it, ttl)| ttl.is_none() && names(it, peer))
            {
                link.close(CloseCode::Silent, "the other servers have seen its end");
            }
        }
    }

    /// Turns to the seeds at once when the servers stop responding, and after a pause. Call it on every tick of an emitter.
    pub(super) fn search_servers(&mut self, now_ms: u64, ctx: &mut Context<Self>) {
        let paused_for = self.router().clock.active.stalled_for();
        let has_woken = std::mem::replace(&mut self.emitter.paused_for, paused_for) < paused_for;
        let mut linked = self.peers.servers.values().filter(|entry| entry.is_linked());
        let is_searching = linked.all(|entry| entry.peer.is_quiet(now_ms, UNANSWERED_MS));
        let was_searching = std::mem::replace(&mut self.emitter.is_searching, is_searching);
        if has_woken || (is_searching && !was_searching) {
            self.deps.discovery.look_up(&self.deps.runtime, None);
            self.apply(Input::Redial, ctx);
        }
    }

    fn apply_lists(&mut self, lists: &MemberLists, ctx: &mut Context<Self>) {
        let mut listings: HashMap<_, _> = HashMap::default();
        for (record, expires_ms) in lists.iter().flat_map(|(_, members)| members) {
            let listing = listings.entry((&*record.id, record.incarnation)).or_insert(Listing {
                record,
                is_live: false,
                lists: 0,
                expires_ms: None,
            });
            listing.is_live |= expires_ms.is_none();
            listing.expires_ms = earliest(listing.expires_ms, expires_ms.filter(|at_ms| *at_ms > 0));
            listing.lists += 1;
        }
        let now_ms = self.now_ms();
        #[cfg(feature = "events")]
        let has_replay = self.deps.engine.replay.is_enabled();
        #[cfg(not(feature = "events"))]
        let has_replay = false;
        let hosts: Vec<_> = listings.values().filter(|it| it.is_live).map(|it| it.record.addr.ip()).collect();
        let is_second_copy = |it: &Listing<'_>| {
            !it.is_live && it.lists >= lists.len() && !has_second_copy(&hosts, it.record.addr.ip())
        };
        for entry in self.peers.servers.values_mut() {
            let peer = &entry.peer;
            let listing = listings.get(&(peer.id.as_str(), peer.incarnation.0));
            if let Some(listing) = listing {
                entry.listing_expires_ms =
                    earliest(entry.listing_expires_ms, listing.expires_ms).filter(|_| !listing.is_live);
            }
            let is_needed = listing.is_some_and(is_second_copy);
            peer.retention.set_second_copy(is_needed);
            let is_needed = is_needed && has_replay;
            match listing {
                Some(Listing { is_live: true, .. }) => peer.retention.set_listed(true),
                // ICMP errors are rate-limited, so this emitter may be the only process that has found the port closed.
                _ if peer.liveness().is_port_closed() && !is_needed => peer.retention.set_listed(false),
                // The others have only given up on it, so it may still have clients. Its eviction reports the loss.
                _ if entry.listing_expires_ms.is_some_and(|at_ms| at_ms <= now_ms + LIST_DELAY_MS) => {}
                away if away.map_or(0, |listing| listing.lists) < lists.len() => {
                    peer.retention.set_listed(false)
                }
                _ if is_needed => peer.retention.set_listed(true),
                _ => {}
            }
        }
        let mut live = Vec::new();
        for listing in listings.values() {
            let Some(server) = GossipEntry::from_record(listing.record.clone()) else { continue };
            if listing.is_live {
                live.push(server);
            } else if !self.peers.has_met(&server.id) {
                // It may only be stalled. A server that is known only from hearsay has no time to live, and may have left.
                let may_return = listing.expires_ms.is_some() && listing.lists >= lists.len();
                self.peers.expect(&server.instance(), ctx);
                if let Some(entry) = self.peers.servers.get_mut(&server.id) {
                    entry.listing_expires_ms = listing.expires_ms;
                    entry.peer.retention.set_second_copy(is_second_copy(listing));
                    entry.peer.retention.set_listed(may_return || (is_second_copy(listing) && has_replay));
                    entry.peer.without_link(LinkState::Dead);
                }
            }
        }
        self.take(Some(live), ctx);
        // Every server of the lists has a peer now, with or without a link.
        self.deps.readiness.send_replace(Readiness::Ready);
    }
}

/// Whether the live servers on these hosts hold two copies that are as far apart as a silent server relies on. It counts the crashes on one
/// other host as a single end.
fn has_second_copy(live: &[IpAddr], silent: IpAddr) -> bool {
    let [first, others @ ..] = live else { return false };
    others.iter().any(|other| other != first || *other == silent)
}

fn names(record: &MemberRecord, peer: &Peer) -> bool {
    record.incarnation == peer.incarnation.0 && *record.id == *peer.id.as_str()
}

fn earliest(a_ms: Option<u64>, b_ms: Option<u64>) -> Option<u64> {
    a_ms.into_iter().chain(b_ms).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_servers_of_a_host_are_two_copies_only_for_a_silent_one_there() {
        let [one, two, three] = [1, 2, 3].map(|host| IpAddr::from([10, 0, 0, host]));
        let lives: [&[IpAddr]; 4] = [&[], &[one], &[one, one], &[one, one, two]];
        assert_eq!(lives.map(|live| has_second_copy(live, one)), [false, false, true, true]);
        assert_eq!(lives.map(|live| has_second_copy(live, three)), [false, false, false, true]);
    }
}
