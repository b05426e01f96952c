//! The timeouts of the requests whose responses go straight to a sink. One task serves them all, so that a request that ends in time costs
//! no task and no wake-up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Rpc;
use super::call::Call;
use crate::base::hash::HashMap;
use crate::base::tasks;

/// The task ends this long after the last request, at the latest.
const IDLE_MS: u64 = 1_000;

/// Has one timer for each such request in [`Rpc::pending`]. All times are active time.
#[derive(Default)]
pub(super) struct Timers {
    state: Mutex<State>,
    /// Wakes the task for a timer that is due before `wake_ms`.
    earlier: Notify,
}

#[derive(Default)]
struct State {
    by_id: HashMap<u64, Timer>,
    /// The due time and id of each timer.
    by_time: BTreeSet<(u64, u64)>,
    /// When the task wakes. `None` without a task.
    wake_ms: Option<u64>,
}

struct Timer {
    call: Arc<Call>,
    /// The call's next review, or else its deadline.
    due_ms: u64,
    deadline_ms: u64,
}

impl Timers {
    /// Reviews a call until it ends, and ends it at the deadline.
    pub(super) fn watch(rpc: &Arc<Rpc>, call: Arc<Call>, deadline_ms: u64) {
        let review_ms = call.until_review(rpc).map(|time| rpc.router.clock.now_ms() + millis(time));
        let due_ms = review_ms.map_or(deadline_ms, |review_ms| review_ms.min(deadline_ms));
        let mut state = rpc.timers.state.lock();
        // Checked under the lock, because the end of a call removes its timer.
        if call.is_over() {
            return;
        }
        state.by_time.insert((due_ms, call.id));
        state.by_id.insert(call.id, Timer { call, due_ms, deadline_ms });
        match state.wake_ms {
            Some(wake_ms) if wake_ms <= due_ms => return,
            Some(_) => rpc.timers.earlier.notify_one(),
            None => _ = tasks::spawn(run(Arc::clone(rpc))),
        }
        state.wake_ms = Some(due_ms);
    }

    pub(super) fn remove(&self, id: u64) -> Option<(Arc<Call>, u64)> {
        let mut state = self.state.lock();
        let Timer { call, due_ms, deadline_ms } = state.by_id.remove(&id)?;
        state.by_time.remove(&(due_ms, id));
        Some((call, deadline_ms))
    }
}

async fn run(rpc: Arc<Rpc>) {
    let clock = &rpc.router.clock;
    loop {
        let now_ms = clock.now_ms();
        let (due_ms, id) = {
            let mut state = rpc.timers.state.lock();
            let first = state.by_time.first().map(|&(due_ms, id)| (due_ms.min(now_ms + IDLE_MS), id));
            state.wake_ms = first.map(|(due_ms, _)| due_ms);
            let Some(first) = first else { return };
            first
        };
        if due_ms > now_ms {
            clock.active.timeout(Duration::from_millis(due_ms - now_ms), rpc.timers.earlier.notified()).await;
        } else if let Some((call, deadline_ms)) = rpc.timers.remove(id) {
            if deadline_ms <= now_ms {
                if let Some(extension) = call.expire(&rpc) {
                    Timers::watch(&rpc, call, now_ms.saturating_add(millis(extension)));
                }
            } else {
                call.review(&rpc);
                Timers::watch(&rpc, call, deadline_ms);
            }
        }
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
