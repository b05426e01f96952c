//! Passes on that this server's clients may have missed messages. The code that knows the clients then marks the sessions without replay
//! as [stale](super::rebalance::sessions::Sessions::mark_stale).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use super::Engine;
use crate::base::hash::HashMap;

#[derive(Default)]
pub(crate) struct Losses {
    reported: Notify,
    /// Tells a binding, which has its own clients.
    pub(crate) binding: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Whether the binding has yet to respond. Its response then covers later losses too.
    pub(crate) awaits_binding: AtomicBool,
}

impl Losses {
    /// A message or a command for clients is lost. It does not wait.
    pub(crate) fn report(&self) {
        self.reported.notify_one();
    }

    /// Waits until there was a report since the last call.
    pub(crate) async fn reported(&self) {
        self.reported.notified().await;
    }
}

impl Engine {
    /// Has the sessions marked that are connected now. It visits every client.
    pub(crate) fn find_stale_sessions(&self) {
        let losses = &self.losses;
        if let Some(tell) = losses.binding.get() {
            if !losses.awaits_binding.swap(true, Ordering::AcqRel) {
                tell();
            }
        } else {
            let mut has_replay = HashMap::<u64, bool>::default();
            for (_, adapter) in self.adapters.all().iter() {
                for (session, has) in adapter.replay_by_session() {
                    *has_replay.entry(session).or_insert(true) &= has;
                }
            }
            self.sessions.mark_stale(|session| has_replay.get(&session) != Some(&true));
        }
    }
}
