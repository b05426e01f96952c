//! Decides whether a flush is done, has to wait or has failed, from a snapshot of the other servers (pure).
//!
//! A flush is done when each server that may have clients has its messages or can get them from a log, and each kept message has a confirmed
//! replica. A replica is as distant as any server with a log, even a silent one: that server counts the crashes on this host as a single end.
//! A server in cross-domain mode needs another domain even when it has none left.
//!
//! A flush sees only the queues and the replicas. So without replay, it does not cover a client whose join this server has not heard of yet.

use crate::base::domain::ReplicationMode;
use crate::engine::router::Replica;

/// This server and the others, at one moment of one flush.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    pub(super) servers: Vec<Server>,
    pub(super) has_replay: bool,
    pub(super) replication_mode: ReplicationMode,
    /// How distant a replica has to be.
    pub(super) required: Replica,
    /// Whether some of the kept messages have no confirmed replica.
    pub(super) has_unconfirmed: bool,
    /// Whether it has emitted any kept message.
    pub(super) has_kept: bool,
    pub(super) start: Start,
    /// Whether it has left the cluster before it could send the messages.
    pub(super) has_left: bool,
    /// Whether it has dropped a message since the previous flush.
    pub(super) has_lost: bool,
    pub(super) is_overdue: bool,
}

/// How far a new server has joined its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Start {
    /// Servers may be running that it has not reached. It may have links to the other workers of its pod.
    Apart,
    /// It is linking to the servers that it has found.
    Joining,
    #[default]
    Ready,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Server {
    pub(super) incarnation: u64,
    pub(super) state: Responsiveness,
    pub(super) log: Log,
    pub(super) distance: Replica,
    /// Whether it has not acknowledged some of the messages that were queued for it.
    pub(super) is_behind: bool,
    /// Whether it is the replica of some unconfirmed messages.
    pub(super) is_replica: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Responsiveness {
    #[default]
    Responsive,
    /// It is silent or has no link, and may have clients.
    Suspect,
    Ended,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Log {
    /// It has none, or has not reported one yet.
    None,
    #[default]
    Kept,
    HandedOver,
}

/// Servers are given by their index in the snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    Done,
    /// Ask these servers for their acknowledgements. The remedy is for the messages that their replica will not confirm.
    Wait {
        ask: Vec<usize>,
        remedy: Option<Remedy>,
    },
    Failed(Failure),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Remedy {
    /// This server copies the messages.
    Substitute(usize),
    /// These servers, which are all others, learn that the messages have a single copy.
    Notice(Vec<usize>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    Left,
    Lost,
    Starting,
    Fenced,
    /// These servers have not responded in time.
    TimedOut(Vec<usize>),
}

pub(super) fn decide(snapshot: &Snapshot) -> Decision {
    let Snapshot { servers, has_unconfirmed, is_overdue, .. } = snapshot;
    if snapshot.has_left {
        return Decision::Failed(Failure::Left);
    }
    if snapshot.replication_mode == ReplicationMode::Fenced {
        return Decision::Failed(Failure::Fenced);
    }
    if snapshot.has_lost {
        return Decision::Failed(Failure::Lost);
    }
    // A restarted server whose seeds are down is alone until the others dial it. It must not conclude that no replica exists.
    let lacks_cluster = match snapshot.start {
        Start::Apart => snapshot.has_kept,
        Start::Joining => *has_unconfirmed,
        Start::Ready => false,
    };
    if lacks_cluster {
        return if *is_overdue {
            Decision::Failed(Failure::Starting)
        } else {
            Decision::Wait { ask: Vec::new(), remedy: None }
        };
    }
    let mut awaited = snapshot.select(|server| server.is_behind && snapshot.has_to_acknowledge(server));
    if awaited.is_empty() && !has_unconfirmed {
        return Decision::Done;
    }
    let remedy = has_unconfirmed.then(|| snapshot.remedy()).flatten();
    if *has_unconfirmed {
        let replicas = snapshot.select(|it| {
            it.is_replica && it.state == Responsiveness::Responsive && it.distance >= snapshot.required
        });
        awaited.extend(match &remedy {
            None => snapshot.select(|server| server.state == Responsiveness::Suspect),
            Some(_) if !replicas.is_empty() => Vec::new(),
            Some(Remedy::Substitute(server)) => vec![*server],
            Some(Remedy::Notice(all)) => all.clone(),
        });
        awaited.extend(replicas);
        awaited.sort_unstable();
        awaited.dedup();
    }
    if *is_overdue {
        // The queues for the other domains can close a moment before the fence begins.
        let is_cut_off = awaited.is_empty() && snapshot.replication_mode == ReplicationMode::CrossDomain;
        return Decision::Failed(if is_cut_off { Failure::Fenced } else { Failure::TimedOut(awaited) });
    }
    awaited.retain(|server| servers[*server].state == Responsiveness::Responsive);
    Decision::Wait { ask: awaited, remedy }
}

impl Snapshot {
    /// A suspect server need not, if its clients get the messages from another log, or are told, should this server fail before it is back.
    /// One that was never linked may have no log, and does not know this server.
    fn has_to_acknowledge(&self, server: &Server) -> bool {
        match server.state {
            Responsiveness::Responsive => true,
            Responsiveness::Suspect => {
                !(self.has_replay && server.log != Log::None && self.servers.iter().any(Server::takes_copies))
            }
            Responsiveness::Ended => false,
        }
    }

    /// `None` if every remedy needs a suspect server, or another domain.
    fn remedy(&self) -> Option<Remedy> {
        let can_copy = |server: &Server| server.takes_copies() && server.distance >= self.required;
        // The newest server is the last to go in a rolling update.
        if let Some(server) = self.select(can_copy).into_iter().max_by_key(|it| self.servers[*it].incarnation)
        {
            return Some(Remedy::Substitute(server));
        }
        let has_suspect = self.servers.iter().any(|server| server.state == Responsiveness::Suspect);
        let is_outside = |it: &Server| {
            it.state == Responsiveness::Responsive
                && it.log != Log::None
                && it.distance == Replica::OtherDomain
        };
        let is_allowed =
            self.replication_mode < ReplicationMode::CrossDomain || self.servers.iter().any(is_outside);
        (!has_suspect && is_allowed)
            .then(|| Remedy::Notice(self.select(|server| server.state == Responsiveness::Responsive)))
    }

    fn select(&self, is_wanted: impl Fn(&Server) -> bool) -> Vec<usize> {
        (0..self.servers.len()).filter(|index| is_wanted(&self.servers[*index])).collect()
    }
}

impl Server {
    fn takes_copies(&self) -> bool {
        self.state == Responsiveness::Responsive && self.log == Log::Kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A responsive server on another host that has everything.
    const UP: Server = Server {
        incarnation: 1,
        state: Responsiveness::Responsive,
        log: Log::Kept,
        distance: Replica::OtherDomain,
        is_behind: false,
        is_replica: false,
    };
    const BEHIND: Server = Server { is_behind: true, ..UP };
    const SUSPECT: Server = Server { state: Responsiveness::Suspect, ..BEHIND };
    const ENDED: Server = Server { state: Responsiveness::Ended, ..BEHIND };
    const SIBLING: Server = Server { distance: Replica::SameHost, ..UP };

    fn replica(server: Server) -> Server {
        Server { is_replica: true, ..server }
    }

    fn confirmed(servers: &[Server]) -> Snapshot {
        Snapshot {
            servers: servers.to_vec(),
            has_replay: true,
            required: Replica::OtherDomain,
            ..Snapshot::default()
        }
    }

    fn unconfirmed(servers: &[Server]) -> Snapshot {
        Snapshot { has_unconfirmed: true, ..confirmed(servers) }
    }

    #[test]
    fn a_flush_is_done_when_no_server_has_to_acknowledge() {
        for snapshot in [
            confirmed(&[]),
            confirmed(&[UP, ENDED]),
            confirmed(&[SUSPECT, SIBLING]),
            confirmed(&[Server { log: Log::HandedOver, ..SUSPECT }, UP]),
            Snapshot { has_replay: false, ..confirmed(&[Server { is_behind: false, ..SUSPECT }]) },
            Snapshot { start: Start::Joining, has_kept: true, is_overdue: true, ..confirmed(&[]) },
            Snapshot { start: Start::Apart, is_overdue: true, ..confirmed(&[]) },
        ] {
            assert_eq!(decide(&snapshot), Decision::Done, "{snapshot:?}");
        }
    }

    #[test]
    fn a_flush_asks_the_responsive_servers_and_names_all_that_it_needs_at_its_timeout() {
        let substitute = |server| Some(Remedy::Substitute(server));
        let notice = |servers: &[usize]| Some(Remedy::Notice(servers.to_vec()));
        let (none, handed_over): (&[usize], _) = (&[], Server { log: Log::HandedOver, ..UP });
        for (case, snapshot, ask, remedy, missing) in [
            ("behind", confirmed(&[UP, BEHIND, SUSPECT]), &[1][..], None, &[1][..]),
            ("no replay", Snapshot { has_replay: false, ..confirmed(&[SUSPECT, UP]) }, none, None, &[0]),
            ("never linked", confirmed(&[Server { log: Log::None, ..SUSPECT }, UP]), none, None, &[0]),
            ("no other log", confirmed(&[SUSPECT, handed_over]), none, None, &[0]),
            ("its replica", unconfirmed(&[replica(UP), UP, BEHIND]), &[0, 2], substitute(2), &[0, 2]),
            ("the newest", unconfirmed(&[Server { incarnation: 2, ..UP }, UP]), &[0], substitute(0), &[0]),
            ("only its replica", unconfirmed(&[replica(UP), UP]), &[0], substitute(1), &[0]),
            ("asked once", unconfirmed(&[replica(BEHIND)]), &[0], substitute(0), &[0]),
            (
                "a suspect replica",
                unconfirmed(&[UP, UP, replica(SUSPECT), SIBLING]),
                &[1],
                substitute(1),
                &[1],
            ),
            ("a replica too near", unconfirmed(&[UP, replica(SIBLING)]), &[0], substitute(0), &[0]),
            ("the only other host", unconfirmed(&[SIBLING, replica(SUSPECT)]), none, None, &[1]),
            (
                "one host",
                Snapshot { required: Replica::SameHost, ..unconfirmed(&[SIBLING]) },
                &[0],
                substitute(0),
                &[0],
            ),
            (
                "no substitute",
                unconfirmed(&[SIBLING, replica(ENDED), handed_over]),
                &[0, 2],
                notice(&[0, 2]),
                &[0, 2],
            ),
            ("no notice either", unconfirmed(&[replica(SIBLING), SUSPECT]), none, None, &[1]),
            ("alone", unconfirmed(&[]), none, notice(&[]), none),
        ] {
            assert_eq!(decide(&snapshot), Decision::Wait { ask: ask.to_vec(), remedy }, "{case}");
            let failure = Failure::TimedOut(missing.to_vec());
            assert_eq!(
                decide(&Snapshot { is_overdue: true, ..snapshot }),
                Decision::Failed(failure),
                "{case}"
            );
        }
    }

    #[test]
    fn a_cross_domain_server_never_flushes_within_its_domain() {
        let neighbour = Server { distance: Replica::SameDomain, ..UP };
        let cross_domain = |servers: &[Server]| Snapshot {
            replication_mode: ReplicationMode::CrossDomain,
            ..unconfirmed(servers)
        };
        for servers in [&[][..], &[replica(neighbour), ENDED], &[Server { log: Log::None, ..UP }]] {
            assert_eq!(decide(&cross_domain(servers)), Decision::Wait { ask: Vec::new(), remedy: None });
            assert_eq!(
                decide(&Snapshot { is_overdue: true, ..cross_domain(servers) }),
                Decision::Failed(Failure::Fenced)
            );
        }
        let notice = Decision::Wait { ask: vec![0, 1], remedy: Some(Remedy::Notice(vec![0, 1])) };
        assert_eq!(decide(&cross_domain(&[neighbour, Server { log: Log::HandedOver, ..UP }])), notice);
    }

    #[test]
    fn the_state_of_this_server_comes_first() {
        let beside_workers =
            Snapshot { start: Start::Apart, has_kept: true, is_overdue: true, ..confirmed(&[]) };
        assert_eq!(decide(&beside_workers), Decision::Failed(Failure::Starting));
        let starting = Snapshot { start: Start::Joining, ..unconfirmed(&[BEHIND]) };
        assert_eq!(decide(&starting), Decision::Wait { ask: Vec::new(), remedy: None });
        for (snapshot, failure) in [
            (Snapshot { is_overdue: true, ..starting }, Failure::Starting),
            (Snapshot { has_lost: true, ..confirmed(&[]) }, Failure::Lost),
            (Snapshot { replication_mode: ReplicationMode::Fenced, ..confirmed(&[]) }, Failure::Fenced),
            (Snapshot { has_left: true, has_lost: true, ..confirmed(&[]) }, Failure::Left),
        ] {
            assert_eq!(decide(&snapshot), Decision::Failed(failure));
        }
    }
}
