//! Counts messages that were dropped because a client's buffer was full.
//!
//! The buffer of a vanished client also fills up, until its connection times out. Such a client misses nothing, so a drop counts only
//! once the client resumes reading.

use std::sync::Weak;
use std::time::Duration;

use socketioxide_core::Sid;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastOptions, SocketEmitter};
use tokio::time::sleep;

use crate::adapters::socketioxide::RoomcastAdapter;
use crate::adapters::socketioxide::connection::Connection;
use crate::base::tasks;

/// How often the sockets with full buffers are checked.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Records that some of the selected sockets did not receive a message. socketioxide does not report which ones, so the drops are
    /// attributed to sockets with full buffers. A disconnected socket misses nothing, so other errors do not count.
    pub(in crate::adapters::socketioxide) fn dropped(&self, opts: BroadcastOptions, errors: &[SocketError]) {
        let drops = errors.iter().filter(|error| matches!(error, SocketError::InternalChannelFull)).count();
        if drops == 0 {
            return;
        }
        // Sockets that were already full come first, because this message may have taken the last buffer slot of another socket. Sockets
        // with a replay session come last, because they receive the message later from the replay log.
        let selected = self.local.sockets(opts);
        let mut full = Vec::new();
        for (has_session, was_full) in [(false, true), (false, false), (true, true), (true, false)] {
            let members = self.members.lock();
            let is_candidate = |sid: &Sid| {
                members.full.contains_key(sid) == was_full && members.sessions.has(*sid) == has_session
            };
            let candidates = selected.iter().copied().filter(is_candidate).collect();
            drop(members);
            full.extend(self.full(candidates, drops - full.len()));
            if full.len() == drops {
                break;
            }
        }
        let Some(runtime) = self.runtime().filter(|_| !full.is_empty()) else {
            return self.ctr.count_drops(&self.ns, drops);
        };
        // The remaining drops belong to sockets whose buffers have space again: they are reading, and have missed the message.
        self.ctr.count_drops(&self.ns, drops - full.len());
        let mut members = self.members.lock();
        let is_first = members.full.is_empty();
        full.into_iter().for_each(|sid| *members.full.entry(sid).or_default() += 1);
        if is_first {
            let adapter = self.me();
            tasks::spawn_on(&runtime, async move {
                loop {
                    sleep(CHECK_PAUSE).await;
                    if adapter.upgrade().is_none_or(|adapter| adapter.settle_drops()) {
                        return;
                    }
                }
            });
        }
    }

    /// Up to `limit` sockets with full buffers.
    fn full(&self, sids: Vec<Sid>, limit: usize) -> Vec<Sid> {
        let full = self.connections(sids).into_iter().filter(|(_, socket)| is_full(socket));
        full.map(|(sid, _)| sid).take(limit).collect()
    }

    /// Counts the drops of sockets that have resumed reading and reports them to their replay sessions. Discards the drops of
    /// disconnected sockets. Returns whether no full sockets remain.
    fn settle_drops(&self) -> bool {
        let full = self.members.lock().full.keys().copied().collect();
        let decided = self.connections(full).into_iter().filter(|(_, socket)| !is_full(socket));
        let (reads, gone): (Vec<_>, Vec<_>) = decided.partition(|(_, socket)| is_connected(socket));
        let mut members = self.members.lock();
        gone.iter().for_each(|(sid, _)| _ = members.full.remove(sid));
        let missed = reads.iter().filter_map(|(sid, _)| members.full.remove(sid)).sum();
        let is_done = members.full.is_empty();
        drop(members);
        self.ctr.count_drops(&self.ns, missed);
        reads.iter().filter_map(|(sid, _)| self.session(*sid)).for_each(|session| session.report_drop());
        is_done
    }

    /// The connections of the known sockets among `sids`. They are used with no lock held, because dropping the last reference to a
    /// socket runs user code.
    fn connections(&self, sids: Vec<Sid>) -> Vec<(Sid, Weak<dyn Connection>)> {
        let members = self.members.lock();
        let known = |sid: Sid| Some((sid, Weak::clone(members.known.get(&sid)?)));
        sids.into_iter().filter_map(known).collect()
    }
}

fn is_connected(socket: &Weak<dyn Connection>) -> bool {
    socket.upgrade().is_some_and(|socket| socket.is_connected())
}

fn is_full(socket: &Weak<dyn Connection>) -> bool {
    socket.upgrade().is_some_and(|socket| !socket.has_slots(1))
}
