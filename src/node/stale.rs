//! The task that reconnects clients without replay after a [loss](crate::engine::losses), because applications load their state on connect.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::{ClientSlices, Node};

/// The shortest time between two rounds of reconnects. An overloaded server keeps losing messages, and reconnects add to its load.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between two visits of all clients. An official client takes longer to reconnect, so it is not marked twice for one loss.
const MARK_INTERVAL: Duration = Duration::from_millis(250);

impl Node {
    pub(super) fn start_reconnecting_stale_clients(&self) {
        let (engine, config) = (Arc::clone(self.engine()), self.config().drain.clone());
        self.run_until_stopped(async move {
            let mark = async {
                loop {
                    engine.losses.reported().await;
                    engine.find_stale_sessions();
                    sleep(MARK_INTERVAL).await;
                }
            };
            let reconnect = async {
                loop {
                    let stale = engine.sessions.stale().await;
                    let next_round = Instant::now() + ROUND_INTERVAL;
                    tracing::warn!(node = %engine.router.id, clients = stale.len(),
                        "reconnects its clients without replay, because they may have missed messages: listen for lost messages to handle that yourself");
                    let mut slices = ClientSlices::new(&config, stale.len());
                    let mut remaining = stale.into_iter();
                    while let Some(count) = slices.next().await {
                        engine.sessions.close_stale(remaining.by_ref().take(count));
                    }
                    sleep_until(next_round).await;
                }
            };
            tokio::join!(mark, reconnect);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use parking_lot::Mutex;

    use super::*;
    use crate::engine::rebalance::sessions::Closer;
    use crate::tests::simulation::simulate;

    /// The sessions that were closed, and their closer.
    fn closer(node: &Node) -> (Arc<Mutex<Vec<u64>>>, Closer) {
        let (closed, sessions) = (Arc::<Mutex<Vec<u64>>>::default(), Arc::downgrade(&node.engine().sessions));
        let record = Arc::clone(&closed);
        let close =
            move |number| record.lock().extend(sessions.upgrade().unwrap().claim(number).then_some(number));
        (closed, Arc::new(close))
    }

    /// Loses a message on the link to the only other server.
    async fn lose_message(sender: &Node) {
        let router = &sender.engine().router;
        router.peers()[0].miss(1, router.clock.now_ms());
        sleep(Duration::from_millis(100)).await;
    }

    #[test]
    fn earlier_clients_are_closed_in_slices_and_at_most_once_a_minute() {
        simulate(async |_, [sender, node]| {
            let (sessions, (closed, close)) = (&node.engine().sessions, closer(&node));
            let open = || sessions.open(Arc::clone(&close));
            let (exempt, first) = (open(), Vec::from_iter((0..120).map(|_| open())));
            sessions.set_exempt(exempt, true);
            lose_message(&sender).await;
            assert_eq!(*closed.lock(), first[..50]);
            let second = open();
            sleep(Duration::from_secs(10)).await;
            assert_eq!(std::mem::take(&mut *closed.lock()), first);

            lose_message(&sender).await;
            open();
            sessions.set_exempt(exempt, false);
            sleep(Duration::from_secs(49)).await;
            assert_eq!(*closed.lock(), [0; 0]);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(*closed.lock(), [exempt, second]);
            assert_eq!(node.engine().router.counters.rebalanced.load(Ordering::Relaxed), 0);
        });
    }

    #[test]
    fn no_client_is_closed_for_a_handled_loss_an_outgoing_one_or_a_crash() {
        simulate(async |network, [other, node]| {
            let (closed, close) = closer(&node);
            node.engine().sessions.open(close);
            let events = node.events();
            lose_message(&other).await;
            drop(events);
            lose_message(&node).await;
            network.set_rule(|_| None);
            other.stop().await;
            sleep(Duration::from_secs(100)).await;
            assert_eq!(*closed.lock(), [0; 0]);
        });
    }
}
