//! The end of a scenario: heals all faults, waits for quiescence, and checks the guarantees.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Cluster, MESSAGE_BYTES};
use crate::agent::{Answer, Ask, People, WATCHED};
use crate::checker;
use crate::history::Entry;

/// The time limit, in a healthy cluster, until all emitted messages are delivered, and until broadcasts go only to servers with members. A
/// server that is gone for good is remembered for the resume window after it was declared dead.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for presence lists to converge after the last fault, and the minimum that remains after membership has converged.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_PRESENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of rooms whose routing is checked.
const MAX_ROOMS: usize = 50;

impl Cluster {
    /// Heals all faults, waits until all emitted messages are delivered, and checks the history.
    pub(super) async fn finish(mut self) -> Vec<Entry> {
        self.note("the end: everything is healed");
        self.heal().await;
        for server in self.servers().filter(|server| self.servers[*server].is_frozen).collect::<Vec<_>>() {
            self.thaw(server).await;
        }
        let healed = self.now();
        self.converged().await;
        self.listed(healed).await;
        self.quiet().await;
        self.delivered().await;
        // A message follows each acknowledgement, and has to be delivered too.
        self.eventually(SETTLE_TIMEOUT, |cluster| checker::requests_completed(&cluster.history)).await;
        self.routed().await;
        self.delivered().await;
        self.violations = checker::violations(&self.history, self.setup.lossless);
        let mut wrong: Vec<_> = self.violations.iter().map(|violation| violation.text.clone()).collect();
        wrong.extend(self.backend.simulation().and_then(|simulation| simulation.first_wrong_report()));
        assert!(wrong.is_empty(), "promises were broken:\n{}", wrong.join("\n"));
        std::mem::take(&mut self.history)
    }

    /// Waits until every running server has received everything emitted so far. A final broadcast to all clients marks the end.
    async fn delivered(&mut self) {
        let running: Vec<usize> = self.running().collect();
        let mut last = Vec::new();
        for server in &running {
            let run = self.members(*server)[0].run;
            last.push((run, self.emitted(*server, "").0));
        }
        self.eventually(SETTLE_TIMEOUT, |cluster| {
            let pairs = last.iter().flat_map(|from| last.iter().map(|(to, _)| (*to, *from)));
            let has_arrived = |(to, (from, number))| {
                cluster.newest.get(&(to, from)).is_some_and(|newest| *newest >= number)
            };
            match pairs.into_iter().find(|pair| !has_arrived(*pair)) {
                Some((to, (from, number))) => {
                    Err(format!("message {number} of {from:?} is delivered to {to:?}"))
                }
                None => Ok(()),
            }
        })
        .await;
    }

    /// Waits until every server that watches a room lists exactly the room's clients.
    async fn listed(&mut self, healed: Duration) {
        let within = PRESENCE_TIMEOUT.saturating_sub(self.now() - healed).max(MIN_PRESENCE_TIMEOUT);
        for room in WATCHED {
            let there = self.running().filter(|server| self.servers[*server].rooms.contains(room));
            let listed: Vec<usize> = there.collect();
            let truth = People { counted: listed.len() as u64, listed };
            self.eventually(within, |cluster| {
                for server in cluster.running().filter(|server| cluster.servers[*server].watches) {
                    match cluster.backend.ask(server, Ask::People(room.to_owned())) {
                        Answer::People(people) if people != truth => {
                            return Err(format!(
                                "s{server} says {people:?} of {room}, and the truth is {truth:?}"
                            ));
                        }
                        _ => {}
                    }
                }
                Ok(())
            })
            .await;
        }
    }

    /// Waits until a broadcast goes only to the servers with members of its room.
    async fn routed(&mut self) {
        let rooms: BTreeSet<String> = self.servers.iter().flat_map(|server| server.rooms.clone()).collect();
        for room in rooms.into_iter().take(MAX_ROOMS) {
            self.eventually(SETTLE_TIMEOUT, |cluster| {
                for from in cluster.running().collect::<Vec<_>>() {
                    let has_members = |server: &usize| *server != from && cluster.servers[*server].rooms.contains(&room);
                    let wanted = cluster.running().filter(has_members).count();
                    let (_, targeted) = cluster.emitted(from, &room);
                    // A program may have replay enabled, and then sends each message to one replica.
                    let is_kept = (wanted, targeted) == (0, 1) && cluster.backend.simulation().is_none();
                    if targeted != wanted && !is_kept {
                        return Err(format!(
                            "{wanted} other servers have members of {room:?}, and s{from} sends a broadcast to {targeted}"
                        ));
                    }
                }
                Ok(())
            })
            .await;
        }
    }

    /// Emits one message; returns its number, and how many other servers it went to.
    fn emitted(&mut self, server: usize, room: &str) -> (u64, usize) {
        match self.backend.ask(server, Ask::Emit(room.to_owned(), 1, MESSAGE_BYTES)) {
            Answer::Emitted(number, targeted) => (number, targeted),
            other => panic!("{other:?} is no answer to an emit"),
        }
    }
}
