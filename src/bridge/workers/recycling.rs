//! Lets workers take turns at being recycled. If they all ended at once, no server would keep the replay log.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Worker;
use crate::base::event::MemberState;
use crate::node::Node;

/// After this time, a worker ends without its turn: the replacement of a sibling may be unable to start.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// A new worker and an old one become each other's heirs at the same moment. The old one gets this head start, or a series of replacements
/// could keep it from its turn.
const HEAD_START: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The subject under which a worker lists its turn.
const RECYCLED: &str = "recycled";

/// Waits until another server has been live for `settle_time`, and no sibling has its turn. The turn lasts until this server stops.
pub(in crate::bridge) async fn take_turn(node: &Node, worker: Option<&Worker>, settle_time: Duration) {
    let waiting = async {
        let uptime = Duration::from_millis(node.engine().router.clock.now_ms());
        sleep((settle_time + HEAD_START).saturating_sub(uptime)).await;
        while !(has_heir(node, settle_time) && claim(node, worker, settle_time).await) {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(TURN_TIMEOUT, waiting).await.is_err() {
        tracing::warn!(node = %node.id(), "this worker is recycled without its turn, so the replay log and shared state may be lost: \
            no other worker has become available for {} s", TURN_TIMEOUT.as_secs());
    }
}

/// Whether another server can take this one's state over.
fn has_heir(node: &Node, settle_time: Duration) -> bool {
    let now_ms = node.engine().router.clock.now_ms();
    node.members().iter().skip(1).any(|member| {
        let age = Duration::from_millis(now_ms.saturating_sub(member.since_ms));
        member.state == MemberState::Live && member.linked && age >= settle_time
    })
}

async fn claim(node: &Node, worker: Option<&Worker>, settle_time: Duration) -> bool {
    let Some(worker) = worker else { return true };
    let keys = worker.keys_for(RECYCLED);
    // Without the folder, it is enough that the other server has not announced its end.
    let Ok(_lock) = worker.folder.take_turn().await else { return true };
    let is_taken = worker.folder.list::<()>(&keys).is_ok_and(|others| !others.is_empty());
    // The heir may have been recycled while this worker waited for the lock.
    if is_taken || !has_heir(node, settle_time) {
        return false;
    }
    if let Ok(registration) = worker.folder.register(&keys, &()) {
        node.run_until_stopped(registration.keep());
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_turn_matches_the_released_bytes() {
        Recording::of("worker recycling").check_bytes("key", RECYCLED);
    }
}
