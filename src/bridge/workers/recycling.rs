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
        while !(heir_heard_ms(node, settle_time).is_some() && claim(node, worker, settle_time).await) {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(TURN_TIMEOUT, waiting).await.is_err() {
        tracing::warn!(node = %node.id(), "this worker is recycled without its turn, so the replay log and shared state may be lost: \
            no other worker has become available for {} s", TURN_TIMEOUT.as_secs());
    }
}

/// When this server last heard from one that can take its state over. `None` if there is no such heir.
fn heir_heard_ms(node: &Node, settle_time: Duration) -> Option<u64> {
    let router = &node.engine().router;
    let (now_ms, peers) = (router.clock.now_ms(), router.peers());
    let heirs = node.members().into_iter().skip(1).filter(|member| {
        let age = Duration::from_millis(now_ms.saturating_sub(member.since_ms));
        member.state == MemberState::Live && member.linked && age >= settle_time
    });
    heirs.filter_map(|heir| Some(peers.iter().find(|peer| peer.id == heir.id)?.heard_ms())).max()
}

/// Waits for a new heartbeat of an heir, because the member list may still show the sibling whose turn has just ended. Returns false if no
/// heir is left.
async fn confirm_heir(node: &Node, settle_time: Duration) -> bool {
    // The last frames of that sibling may still be unread.
    sleep(POLL_INTERVAL).await;
    let since_ms = node.engine().router.clock.now_ms();
    while let Some(heard_ms) = heir_heard_ms(node, settle_time) {
        if heard_ms > since_ms {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

async fn claim(node: &Node, worker: Option<&Worker>, settle_time: Duration) -> bool {
    let mut turn = None;
    // Without the folder, it is enough that the other server has not announced its end.
    if let Some(worker) = worker
        && let Ok(_lock) = worker.folder.take_turn().await
    {
        let keys = worker.keys_for(RECYCLED);
        if worker.folder.list::<()>(&keys).is_ok_and(|others| !others.is_empty()) {
            return false;
        }
        turn = worker.folder.register(&keys, &()).ok();
    }
    if !confirm_heir(node, settle_time).await {
        return false;
    }
    if let Some(turn) = turn {
        node.run_until_stopped(turn.keep());
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::fake_network::LATENCY;
    use crate::quic::wire::recorded::Recording;
    use crate::tests::simulation::simulate;

    #[test]
    fn a_server_that_only_the_member_list_still_shows_is_no_heir() {
        simulate(async |network, [a, _b]| {
            let turn = || timeout(TURN_TIMEOUT / 3, take_turn(&a, None, Duration::ZERO));
            network.set_rule(|_| None);
            assert_eq!(a.members()[1].state, MemberState::Live);
            assert!(turn().await.is_err());
            network.set_rule(|_| Some(LATENCY));
            assert!(turn().await.is_ok());
        });
    }

    #[test]
    fn the_turn_matches_the_released_bytes() {
        Recording::of("worker recycling").check_bytes("key", RECYCLED);
    }
}
