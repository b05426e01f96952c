//! Every flush, request, drain and close ends. One that begins when the cluster is healthy again succeeds, also in a new process.

use roomcast::MissingReason;

use super::super::SECOND;
use super::Cell;
use super::check::{Findings, Said};
use super::stage::{EMITTER, SERVERS, Stage};

impl Stage<'_> {
    /// Call it when the cluster has been at rest for long enough to give up on a server.
    pub(super) async fn check_progress(&mut self, cell: Cell, findings: &mut Findings) {
        let mut note = |kind, text| _ = findings.wrong.entry(kind).or_insert(text);
        let running: Vec<_> = (0..=SERVERS).filter(|server| self.serves(*server)).collect();
        let mut is_fenced = false;
        for &server in &running {
            // The first flush reports the messages that were lost in the fault.
            let error = self.cluster.on(server, async |node| node.flush().await).await.err();
            for missing in error.into_iter().flat_map(|error| error.missing) {
                match missing.reason {
                    MissingReason::Lost => {}
                    MissingReason::Fenced
                        if running.iter().all(|it| cell.hosts[*it] == cell.hosts[server]) =>
                    {
                        is_fenced = true
                    }
                    _ => note("failed flush", format!("s{server}: {missing}")),
                }
            }
        }
        let first = self.history.said.len();
        for &server in &running {
            self.say(server);
            self.ask(server);
        }
        let newcomers = [self.start_guest(3 * SECOND), self.guests.start_emitter(self.cluster)];
        newcomers.iter().for_each(|guest| self.post(guest, "empty"));
        self.run(3 * SECOND).await;

        let is_endless =
            |said: &&Said| !said.has_flush_ended && !self.history.ends.contains_key(&said.server);
        if let Some(said) = self.history.said[..first].iter().find(is_endless) {
            note("endless flush", format!("{said:?}"));
        }
        // After a loss, all flushes of an emitter fail.
        let has_to_succeed = |(id, said): &(usize, &Said)| {
            (*id >= first && !is_fenced) || (said.server == EMITTER && cell.is_ordinary())
        };
        let mut owed = self.history.said.iter().enumerate().filter(has_to_succeed);
        if let Some(said) = owed.find(|(_, said)| said.flushed.is_none()) {
            note("failed flush", format!("{said:?}, healthy from {first} on"));
        }
        for (number, server) in self.servers.iter_mut().enumerate() {
            let results: Vec<_> = server.requests.iter_mut().map(|it| it.try_recv().ok()).collect();
            if results.contains(&None) || results.last() == Some(&Some(false)) {
                note("request", format!("s{number}: {results:?}"));
            }
            if server.drained.is_some() {
                note("endless drain", format!("s{number}"));
            }
        }
        drop((newcomers, self.emitter.take()));
        let end = self.cluster.now() + 8 * SECOND;
        while self.guests.len() > 0 && self.cluster.now() < end {
            self.run(SECOND / 10).await;
        }
        if self.guests.len() > 0 {
            note("endless close", String::new());
        }
    }
}
