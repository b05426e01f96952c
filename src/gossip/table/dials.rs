//! Decides which servers and seeds to dial, and processes the results (pure). The `Dialer` decides when each address is due.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::net::SocketAddr;

use rand::RngExt;

use super::entry::{Bootstrap, BootstrapState};
use super::{Instance, LinkSignal, MemberEntry, MemberTable, Now, Output};
use crate::base::event::MemberState;
use crate::base::ids::NodeId;
use crate::peers::LinkError;

/// How long a server waits to be dialled by one with a smaller id before it dials itself.
const YIELD_MS: u64 = 200;
/// The same on a busy machine, where a dial takes long.
const BUSY_YIELD_MS: u64 = 2_000;

impl MemberTable {
    pub(super) fn begin_dials(&mut self, seeds: Option<(Vec<SocketAddr>, Vec<SocketAddr>)>, now: &Now<'_>) {
        let is_busy = self.dialer.is_busy(now.ms);
        // Nobody dials an emitter.
        let yield_ms = if self.own.is_emitter { 0 } else { [YIELD_MS, BUSY_YIELD_MS][usize::from(is_busy)] };
        let mut servers = self.to_dial(now.ms, yield_ms);
        servers.retain(|(id, addr)| !(now.is_linked)(id) && (now.can_dial)(addr));
        let dropped = self.dropped_hosts(servers.iter().map(|(_, addr)| *addr), now.addr.ip());
        servers.retain(|(id, addr)| !dropped.contains(&addr.ip()) || self.is_still_expected(id, now));
        let servers: Vec<_> = servers.into_iter().map(|(_, addr)| addr).collect();
        let mut wanted = servers.clone();
        if let Some((seeds, linked)) = seeds {
            self.dialer.seeds(&seeds, now.ms);
            // Another server can respond at the local advertised address, if both were given the same one by mistake.
            let is_own =
                |addr: &SocketAddr| *addr == now.addr && (!linked.is_empty() || self.dialer.is_own(addr));
            let is_reached = |addr: &SocketAddr| {
                is_own(addr) || self.dialer.reached(*addr).is_some_and(now.is_linked) || linked.contains(addr)
            };
            let mut remembered = self.dialer.remembered(now.ms);
            let dropped = self.dropped_hosts(remembered.iter().copied(), now.addr.ip());
            remembered.retain(|addr| !dropped.contains(&addr.ip()));
            let hints = seeds.into_iter().chain(remembered);
            let (reached, unreached): (Vec<_>, Vec<_>) = hints.partition(is_reached);
            reached.into_iter().for_each(|addr| self.dialer.begin_try(addr, now.ms));
            // An emitter with a link learns of new servers from the member lists.
            let any_cluster = self.own.is_emitter && !linked.is_empty();
            // One without has to find the successor at a neighbour's port by itself.
            let is_searching = self.own.is_emitter && linked.is_empty();
            let is_due =
                |addr: &SocketAddr| is_searching || !self.dialer.is_foreign(addr, any_cluster, now.ms);
            wanted.extend(unreached.into_iter().filter(now.can_dial).filter(is_due));
        }
        let mut begun = self.dialer.begin(wanted, now.ms, now.addr);
        begun.extend(self.dialer.begin_servers(servers, now.ms, now.addr));
        for addr in begun {
            self.dialled(addr, now.ms);
            self.out.push(Output::Dial(addr));
        }
    }

    /// An address keeps its pause if it has led to a server that cannot link, or to one that answers under another address.
    pub(super) fn dial_seed(&mut self, addr: SocketAddr, now: &Now<'_>) {
        let may_return = match self.dialer.failed(&addr) {
            None => self
                .dialer
                .reached(addr)
                .and_then(|id| self.servers.get(id))
                .is_none_or(|it| it.addr == addr || it.link != LinkSignal::Up),
            Some(error) => matches!(error, LinkError::Lost(_) | LinkError::Deserted | LinkError::Left),
        };
        if may_return && (now.can_dial)(&addr) {
            self.dialer.start_anew(addr);
            self.out.extend(self.dialer.begin(vec![addr], now.ms, now.addr).into_iter().map(Output::Dial));
        }
    }

    pub(super) fn end_dial(
        &mut self,
        addr: SocketAddr,
        begun_ms: u64,
        result: Result<Instance, LinkError>,
        now: &Now<'_>,
    ) {
        let result = match result {
            // The port was closed only before that server started.
            Err(LinkError::Deserted) if self.dialer.has_linked_after(addr, begun_ms) => {
                Err(LinkError::Lost("no answer".into()))
            }
            result => result,
        };
        let is_refuted =
            matches!(result, Err(LinkError::Replaced { newer }) if self.handle_conflict(newer, None, now));
        match &result {
            Ok(instance) => {
                self.found(addr, Some(&instance.id));
                if !self.own.is_emitter {
                    let bootstrap =
                        Bootstrap { contact: BootstrapState::Dialled, since_ms: begun_ms, dials: false };
                    self.name(instance, bootstrap);
                }
            }
            // The server may be there, and respond later.
            Err(LinkError::Duplicate | LinkError::Lost(_)) => {}
            Err(_) if is_refuted => {}
            Err(_) => self.found(addr, None),
        }
        let error = result.as_ref().err().cloned();
        let is_new = self.dialer.ended(addr, result.map(|instance| instance.id), now.ms, self.rng.random());
        if is_refuted {
            // The address may be dialled again at once.
            self.dialer.left(addr);
        } else if let Some(error) = error {
            self.out.push(Output::DialFailed { addr, error, is_new });
        }
    }

    /// The servers to dial, sorted by id: the unlinked servers in gossip, members or not, and the servers that bootstrap still waits for.
    /// Dead members are included until they are removed, so that a healed network partition is noticed.
    ///
    /// The server with the smaller id dials first, and the other after `yield_ms`. Leaving servers are omitted, as are removed ones that
    /// have shown no sign of life since. A server that is not live is also omitted if another id has a link at the same address, as when a
    /// pod address is reused: a dial would reach that other server.
    pub(super) fn to_dial(&self, now_ms: u64, yield_ms: u64) -> Vec<(&NodeId, SocketAddr)> {
        let taken: LazyCell<HashSet<SocketAddr>, _> = LazyCell::new(|| {
            self.servers.values().filter(|it| it.link == LinkSignal::Up).map(|it| it.addr).collect()
        });
        let is_wanted = |(id, server): &(&NodeId, &MemberEntry)| {
            let waits = |since_ms: u64| now_ms.saturating_sub(since_ms) < yield_ms;
            let is_due = |bootstrap: Bootstrap| !bootstrap.dials || !waits(bootstrap.since_ms);
            if server.bootstrap.is_some_and(|bootstrap| bootstrap.is_waiting() && is_due(bootstrap)) {
                return true;
            }
            let (LinkSignal::Never { since_ms } | LinkSignal::Lost { at_ms: since_ms }) = server.link else {
                return false;
            };
            let is_live = server.member.as_ref().is_some_and(|member| {
                member.incarnation == server.incarnation
                    && matches!(member.state, MemberState::Live | MemberState::Unreachable)
            });
            (self.own.id < **id || !waits(since_ms))
                && server.in_gossip
                && !server.forgotten
                && !server.leaving
                && (is_live || !taken.contains(&server.addr))
        };
        self.servers.iter().filter(is_wanted).map(|(id, server)| (id, server.addr)).collect()
    }
}
