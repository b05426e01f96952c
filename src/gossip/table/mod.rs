//! The member table: the state machine for membership and failure detection (pure).
//!
//! There is one [`MemberEntry`] per id. Invariant: every change goes through [`MemberTable::handle`], which maps an input to outputs.

mod bootstrap;
mod conflict;
mod dials;
mod entry;
mod listing;
pub(crate) mod sweep;
mod unlinked;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::SeedableRng;
use rand::rngs::StdRng;

pub(crate) use self::conflict::LocalNode;
use self::entry::{Detector, LinkSignal, MemberEntry};
pub(crate) use self::listing::Listing;
pub(crate) use self::unlinked::{Absence, Unlinked};
use crate::base::event::{Event, MemberState};
use crate::base::ids::{Incarnation, NodeId};
use crate::gossip::member::Facts;
use crate::gossip::member::{Conflict, Member, MemberTimeouts};
use crate::gossip::table::dialer::Dialer;
use crate::peers::LinkError;
use crate::peers::close::CloseCode;
use crate::peers::liveness::EndSignal;
use crate::peers::peer::LinkState;
use crate::quic::wire::MemberRecord;

/// One incarnation of a server, and its advertised address.
#[derive(Clone)]
pub(crate) struct Instance {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) addr: SocketAddr,
}

/// An input to the table. `Gossip`, `LinkUp`, `LinkDown`, `Retired` and `Tick` update the member list; the effects of other inputs appear
/// with the next of these.
#[derive(Clone)]
pub(crate) enum Input {
    /// The full gossip state. `is_waking` is true shortly after this process has stalled, when the failure detector mistakes live servers
    /// for dead.
    Gossip { view: Vec<GossipEntry>, is_waking: bool },
    /// The newest incarnation of the local id in gossip, and when each link came up. Precedes [`Gossip`](Self::Gossip), because
    /// [`Output::BumpIncarnation`] evicts all peers.
    LocalIncarnation { newest: Option<Incarnation>, links_ms: Vec<u64> },
    /// A link has come up.
    LinkUp(Instance),
    /// A link has closed. If the server has left or its port is closed, it is dead immediately, regardless of gossip.
    LinkDown { instance: Instance, error: LinkError, was_useful: bool, is_port_closed: bool },
    /// The last link of a retired peer has ended.
    Retired(Instance),
    /// Only time has passed.
    Tick,
    /// Whether a link has been silent for longer than usual. Ignored if the link is not up.
    Silent(Instance, bool),
    /// A server has sent its member list. Each member may be passed on until its time.
    Members { by: NodeId, members: Vec<(Instance, u64)> },
    /// Bootstrap is complete.
    Bootstrapped,
    /// The servers may have been replaced, so earlier failures of dials mean nothing.
    Redial,
    /// The hosts that the seeds list now.
    Listing(Listing),
    /// Dials may begin. If the seeds are due for a check, holds their addresses and the remote addresses of all links.
    MayDial(Option<(Vec<SocketAddr>, Vec<SocketAddr>)>),
    /// The only seed does not answer. It is dialled at once, whatever its backoff and its link.
    MissesSeed(SocketAddr),
    /// More of these seed addresses may get their first dial. The UDP send buffer has room for `free_packets` unanswered dials.
    Sweep { seeds: Vec<SocketAddr>, free_packets: usize },
    /// This process has stalled, so the dials in progress have not had their time.
    Stalled,
    /// A probe has found the port of a dial in progress closed.
    PortClosed(SocketAddr),
    /// A dial has found a server, or has failed.
    Dialled { addr: SocketAddr, begun_ms: u64, result: Result<Instance, LinkError> },
    /// A handshake or a refusal has revealed a newer incarnation of the local id.
    IdConflict(Incarnation, Option<SocketAddr>),
}

/// An action for the actor.
pub(crate) enum Output {
    /// Dial the address, and report the result with [`Input::Dialled`].
    Dial(SocketAddr),
    /// Count and log a failed dial. `is_new` if the previous dial of the address had a different outcome.
    DialFailed { addr: SocketAddr, error: LinkError, is_new: bool },
    /// Start a gossip exchange, which synchronizes both servers.
    GossipTo(SocketAddr),
    /// Ensure that the instance has a peer, so that messages are queued for it.
    Expect(Instance),
    /// Set the state of the peer, unless it has a link.
    Mark(NodeId, Incarnation, LinkState),
    /// Retire the peer, and close its link.
    Retire(NodeId, Incarnation, CloseCode),
    /// Adopt the `new` incarnation, because `known` is in use, and evict all peers.
    BumpIncarnation { known: Incarnation, new: Incarnation },
    /// Log a membership event, and send it to the subscribers.
    Event(Event),
    /// Publish the member list, which may have changed.
    Publish,
}

/// The state of this server at the moment of an input.
pub(crate) struct Now<'a> {
    /// If the time goes back, waits get longer.
    pub(crate) ms: u64,
    /// The address that this server advertises.
    pub(crate) addr: SocketAddr,
    /// Whether a server has a link. This is ahead of [`Input::LinkUp`] and [`Input::LinkDown`], which wait in a mailbox.
    pub(crate) is_linked: &'a dyn Fn(&NodeId) -> bool,
    /// The instances that have a peer.
    pub(crate) peers: &'a dyn Fn() -> Vec<Instance>,
    pub(crate) can_dial: &'a dyn Fn(&SocketAddr) -> bool,
}

/// The gossip state of one incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GossipEntry {
    pub id: NodeId,
    pub incarnation: Incarnation,
    /// The address that the server advertises.
    pub addr: SocketAddr,
    /// Whether the server had another address before.
    pub has_moved: bool,
    /// Whether the failure detector reports the server alive, which takes a few messages.
    pub alive: bool,
    /// Advances several times per second while the server runs, as fast as gossip propagates it.
    pub heartbeat: u64,
    /// Whether the server has announced that it is leaving.
    pub leaving: bool,
    /// Whether another server has received its goodbye.
    pub has_left: bool,
    pub facts: Facts,
}

impl GossipEntry {
    /// An entry from another server's member list. `None` if its id is invalid.
    pub(crate) fn from_record(MemberRecord { id, incarnation, addr }: MemberRecord) -> Option<Self> {
        let (id, incarnation) = (NodeId::new(id).ok()?, Incarnation(incarnation));
        Some(Self {
            id,
            incarnation,
            addr,
            has_moved: Default::default(),
            alive: true,
            heartbeat: Default::default(),
            leaving: Default::default(),
            has_left: false,
            facts: Default::default(),
        })
    }

    pub(crate) fn instance(&self) -> Instance {
        Instance { id: self.id.clone(), incarnation: self.incarnation, addr: self.addr }
    }
}

/// The maximum number of servers taken from one member list. Gossip finds the rest.
const MAX_LISTED: usize = 1024;
/// The cluster is stable when no member has changed for this long.
const STABLE_MS: u64 = 5_000;
/// A cluster with this many other servers is large.
const LARGE: usize = 10;
/// The lower bound of [`MemberTable::stall_ms`], which is otherwise four gossip intervals.
const STALL_MS: u64 = 4_000;

/// The members, as this server sees them.
///
/// A member is live while data arrives over its link. Otherwise two signals indicate failure: the link, and the gossip failure detector.
/// With one signal, the member is suspect. With both, it is dead. [`MemberEntry::state`] implements these rules.
///
/// * The link signals failure when it was up and has closed. If no link ever came up, a stalled heartbeat takes its place.
/// * The failure detector signals failure when it stops reporting the server alive, or no longer lists it. It is ignored while the link
///   works: servers gossip rarely in a stable cluster, and the detector then mistakes live servers for dead. A new link resets the
///   detector.
///
/// Only the newest known incarnation of an id counts. While it is known only from gossip or member lists, and not confirmed by a link or
/// the failure detector, the older one stays listed as dead.
///
/// [`handle`](Self::handle) makes every change. The other methods that the actor can call are getters.
///
/// Memory: one entry for each id that is in gossip, has a link, is a member, has just left, or takes part in bootstrap.
pub(crate) struct MemberTable {
    own: LocalNode,
    config: MemberTimeouts,
    /// A server whose link has closed counts as failed once its gossip heartbeat has not advanced for this long. The failure detector would
    /// take longer after a stable period, because it has adapted to infrequent gossip.
    stall_ms: u64,
    servers: BTreeMap<NodeId, MemberEntry>,
    /// Addresses have their own table, because a seed has no id.
    dialer: Dialer,
    listing: Option<Listing>,
    conflict: Option<Conflict>,
    /// The longest time that a server took to send its member list.
    slowest_ms: u64,
    rng: StdRng,
    /// The outputs of the current input.
    out: Vec<Output>,
}

impl MemberTable {
    /// Creates an empty table. It never contains this server itself.
    pub(crate) fn new(
        own: LocalNode,
        config: MemberTimeouts,
        gossip_interval_ms: u64,
        random_seed: u64,
    ) -> Self {
        let stall_ms = STALL_MS.max(gossip_interval_ms.saturating_mul(4));
        let rng = StdRng::seed_from_u64(random_seed);
        Self {
            own,
            config,
            stall_ms,
            servers: Default::default(),
            dialer: Default::default(),
            listing: None,
            conflict: Default::default(),
            slowest_ms: Default::default(),
            rng,
            out: Default::default(),
        }
    }

    /// Processes an input, and returns the outputs to execute, in order. Membership events are sorted by id. A dead server stays listed,
    /// unless it left gracefully.
    pub(crate) fn handle(&mut self, input: Input, now: &Now<'_>) -> Vec<Output> {
        match input {
            Input::LocalIncarnation { newest, links_ms } => self.check_conflict(newest, &links_ms, now),
            Input::Gossip { view, is_waking } => {
                self.gossip(&view, is_waking, now.ms);
                self.settle(now.ms);
            }
            Input::LinkUp(instance) => self.link_up(&instance, now.ms),
            Input::LinkDown { instance, error, was_useful, is_port_closed } => {
                self.dialer.link_down(instance.addr, was_useful, now.ms);
                if is_port_closed || self.known(&instance).is_some_and(|server| server.leaving) {
                    self.dialer.server_ended(instance.addr);
                }
                let mut end = is_port_closed.then_some(EndSignal::ClosedPort);
                if error == LinkError::Left {
                    end = Some(EndSignal::Goodbye);
                    self.dialer.left(instance.addr);
                    self.out.push(Output::Retire(instance.id.clone(), instance.incarnation, CloseCode::Left));
                }
                self.link_down(&instance, end, now.ms);
                if self.own.accepted_ms.is_none() && matches!(error, LinkError::Closed(_)) {
                    // The other server dialled this one, then refused it. It only gives the reason, such as a higher incarnation of this
                    // server, when it is dialled.
                    self.add_to_bootstrap(&instance, (now.is_linked)(&instance.id), now);
                }
            }
            // This is the only notification for a link that closed because a newer incarnation appeared.
            Input::Retired(instance) if (now.is_linked)(&instance.id) => {}
            Input::Retired(instance) => self.link_down(&instance, None, now.ms),
            Input::Tick => self.settle(now.ms),
            Input::Silent(instance, silent) => {
                if let Some(server) = self.known(&instance).filter(|it| it.link == LinkSignal::Up) {
                    server.silent = silent;
                }
            }
            Input::Members { by, members } => {
                self.own.accepted_ms.get_or_insert(now.ms);
                for (instance, until_ms) in members.iter().take(MAX_LISTED) {
                    self.add_to_bootstrap(instance, (now.is_linked)(&instance.id), now);
                    if let Some(server) = self.known(instance) {
                        server.listed_until_ms = server.listed_until_ms.max(*until_ms);
                    }
                }
                self.listed(&by, now.ms);
            }
            Input::Bootstrapped => self.end_bootstrap(),
            Input::Redial => self.dialer.start_all_anew(),
            Input::Listing(listing) => self.listing = Some(listing),
            Input::MayDial(seeds) => self.begin_dials(seeds, now),
            Input::MissesSeed(addr) => self.dial_seed(addr, now),
            Input::Sweep { seeds, free_packets } => self.sweep(&seeds, free_packets, now),
            Input::Stalled => self.dialer.stalled(now.ms),
            Input::PortClosed(addr) => self.dialer.port_closed(addr),
            Input::Dialled { addr, begun_ms, result } => self.end_dial(addr, begun_ms, result, now),
            Input::IdConflict(incarnation, addr) => _ = self.handle_conflict(incarnation, addr, now),
        }
        std::mem::take(&mut self.out)
    }

    /// All members in the order of their ids, dead ones included, without this server.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.servers.values().filter_map(|server| server.member.as_ref())
    }

    /// The member with this id.
    pub(crate) fn get(&self, id: &NodeId) -> Option<&Member> {
        self.servers.get(id)?.member.as_ref()
    }

    /// Whether the cluster is stable: all known servers are live, linked members, and have been for a while. Always false in a small
    /// cluster, where gossip and the member list are cheap.
    pub(crate) fn is_stable(&self, now_ms: u64) -> bool {
        let is_stable = |member: &Member| {
            member.linked
                && member.state == MemberState::Live
                && now_ms.saturating_sub(member.since_ms) >= STABLE_MS
        };
        self.servers.len() >= LARGE
            && self.servers.values().all(|server| {
                server.in_gossip && !server.silent && server.member.as_ref().is_some_and(is_stable)
            })
    }

    /// Whether a server's process is known to have terminated.
    pub(crate) fn has_ended(&self, id: &NodeId) -> bool {
        self.servers.get(id).is_some_and(|server| server.end.is_some())
    }

    /// Whether a server has announced that it is leaving, and its goodbye has not arrived.
    pub(crate) fn owes_goodbye(&self, id: &NodeId) -> bool {
        self.servers.get(id).is_some_and(|server| server.leaving && server.end != Some(EndSignal::Goodbye))
    }

    /// How an incarnation has terminated, as far as its link and its port show.
    pub(crate) fn end_of(&self, instance: &Instance) -> Option<EndSignal> {
        self.servers.get(&instance.id).filter(|server| server.incarnation == instance.incarnation)?.end
    }

    /// The members that have just left with a goodbye, newest first. Goodbyes known only from gossip are not passed on.
    pub(crate) fn goodbyes(&self, now_ms: u64) -> Vec<(&NodeId, Incarnation)> {
        let members = self.servers.iter().filter(|(_, server)| server.forgotten);
        let mut left: Vec<_> = members
            .filter_map(|(id, it)| Some((it.recent_goodbye_ms(now_ms)?, id, it.incarnation)))
            .collect();
        left.sort_unstable();
        left.into_iter().rev().map(|(_, id, incarnation)| (id, incarnation)).collect()
    }

    /// The addresses of servers that have a link and are not in gossip yet.
    pub(crate) fn unheard(&self) -> impl Iterator<Item = SocketAddr> {
        self.servers.values().filter(|it| it.link == LinkSignal::Up && !it.in_gossip).map(|it| it.addr)
    }

    /// The address of this incarnation.
    pub(crate) fn addr(&self, id: &NodeId, incarnation: Incarnation) -> Option<SocketAddr> {
        self.servers.get(id).filter(|server| server.incarnation == incarnation).map(|server| server.addr)
    }

    /// The newest known incarnation of this id, confirmed or not. For the local id, this process's incarnation.
    pub(crate) fn newest(&self, id: &NodeId) -> Option<Incarnation> {
        if *id == self.own.id {
            return Some(self.own.incarnation);
        }
        self.servers.get(id).map(|server| server.incarnation)
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Recomputes every member's state, and drops the entries that are no longer needed.
    fn settle(&mut self, now_ms: u64) {
        self.servers.retain(|id, server| {
            server.settle(id, now_ms, self.stall_ms, &self.config, &mut self.out);
            let is_known =
                server.in_gossip || server.bootstrap.is_some() || server.recent_goodbye_ms(now_ms).is_some();
            is_known || server.link == LinkSignal::Up || server.member.is_some()
        });
        self.out.push(Output::Publish);
    }

    fn link_up(&mut self, instance @ &Instance { ref id, incarnation, addr }: &Instance, now_ms: u64) {
        let is_heard = |server: &mut MemberEntry| server.in_gossip && server.detector != Detector::Gone;
        if self.own.id < *id && !self.known(instance).is_some_and(is_heard) {
            self.out.push(Output::GossipTo(addr));
        }
        self.dialer.link_up(addr, id, now_ms);
        if *id == self.own.id {
            self.record_local_incarnation(incarnation, Some(addr));
        } else if let Some(server) = self.server(instance, now_ms) {
            server.link_up(addr, now_ms);
        }
        self.settle(now_ms);
    }

    fn link_down(&mut self, instance: &Instance, end: Option<EndSignal>, now_ms: u64) {
        if let Some(server) = self.known(instance) {
            server.link_down(end, now_ms);
        }
        self.settle(now_ms);
    }

    fn gossip(&mut self, view: &[GossipEntry], is_waking: bool, now_ms: u64) {
        let mut newest: BTreeMap<&NodeId, &GossipEntry> = BTreeMap::new();
        for gossiped in view {
            if gossiped.id == self.own.id {
                // Gossip lists an earlier incarnation of this server for a while after it has terminated. That is not a conflict.
                if gossiped.alive {
                    self.record_local_incarnation(gossiped.incarnation, Some(gossiped.addr));
                }
                continue;
            }
            let current = self.servers.get(&gossiped.id).map(|server| server.addr);
            let slot = newest.entry(&gossiped.id).or_insert(gossiped);
            if rank(gossiped, current) > rank(slot, current) {
                *slot = gossiped;
            }
        }
        let stall_ms = self.stall_ms;
        for (id, server) in &mut self.servers {
            if newest.get(id).is_none_or(|gossiped| gossiped.incarnation < server.incarnation) {
                server.in_gossip = false;
                server.detected(false, is_waking);
            }
        }
        for gossiped in newest.into_values() {
            if let Some(server) = self.server(&gossiped.instance(), now_ms) {
                if !server.in_gossip && server.member.is_none() && server.link != LinkSignal::Up {
                    // It may have appeared in a member list long ago. The time allowed to reach it starts now.
                    server.link = LinkSignal::Never { since_ms: now_ms };
                }
                server.in_gossip = true;
                // The last heartbeats of a server keep spreading after its goodbye, and would make it a member here. An existing member
                // is not affected, because its clients may have missed the messages that are queued for it.
                if gossiped.has_left && !server.was_member() {
                    server.end = Some(EndSignal::Goodbye);
                }
                (server.leaving, server.facts) = (gossiped.leaving, gossiped.facts);
                // While the link is up, the gossiped address only wins if the server has moved.
                if server.link != LinkSignal::Up || gossiped.has_moved {
                    server.addr = gossiped.addr;
                }
                // The member list sent to an emitter has no heartbeats.
                if gossiped.heartbeat == 0 || gossiped.heartbeat > server.heartbeat.0 {
                    server.heartbeat = (gossiped.heartbeat, now_ms);
                }
                let is_stalled = matches!(server.link, LinkSignal::Lost { .. })
                    && now_ms.saturating_sub(server.heartbeat.1) >= stall_ms;
                let link_works = server.link == LinkSignal::Up && !server.silent;
                server.detected(
                    gossiped.alive && !is_stalled && server.end.is_none(),
                    link_works || is_waking && server.end.is_none(),
                );
            }
        }
    }

    /// The entry of this incarnation, if it is the newest known one.
    fn known(&mut self, instance: &Instance) -> Option<&mut MemberEntry> {
        self.servers.get_mut(&instance.id).filter(|server| server.incarnation == instance.incarnation)
    }

    /// The entry of this incarnation, which is created if it is new. `None` if a newer incarnation is known.
    fn server(
        &mut self,
        &Instance { ref id, incarnation, addr }: &Instance,
        now_ms: u64,
    ) -> Option<&mut MemberEntry> {
        let new = || MemberEntry::new(incarnation, addr, now_ms);
        // Emitters are never dialled, and the address may be a seed that is in backoff after a long series of refusals.
        if self.own.is_emitter && self.servers.get(id).is_none_or(|known| known.incarnation < incarnation) {
            self.dialer.start_anew(addr);
        }
        let server = self.servers.entry(id.clone()).or_insert_with(new);
        if incarnation > server.incarnation {
            // The old member stays listed until `settle`.
            *server = MemberEntry { member: server.member.take(), bootstrap: server.bootstrap, ..new() };
        }
        Some(server).filter(|server| server.incarnation == incarnation)
    }
}

/// Orders the entries that gossip has for one id. The highest one is used, whatever their order in gossip. A newer incarnation ranks
/// higher. If an incarnation has several addresses, a live one ranks highest, then the address in use, then the lowest address.
fn rank(gossiped: &GossipEntry, current: Option<SocketAddr>) -> impl Ord {
    (gossiped.incarnation, gossiped.alive, Some(gossiped.addr) == current, std::cmp::Reverse(gossiped.addr))
}

pub(crate) mod dialer;
#[cfg(test)]
mod tests;
