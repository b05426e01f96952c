//! The task that reconnects clients without replay after a [loss](crate::engine::losses), because applications load their state on connect.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Node;
use crate::engine::Engine;

/// The first round of reconnects closes a client after each such pause, or sooner to end within the second time.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const FIRST_SPREAD: Duration = Duration::from_secs(15);
/// The time from the start of a round to the next one. Reconnects can cause the next loss, so each further round is spread over this time,
/// and doubles it up to the second value. Such a time without stale clients resets it.
const ROUND_INTERVALS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(16 * 60)];
/// The shortest time between two visits of all clients. An official client takes longer to reconnect, so it is not marked twice for one loss.
const MARK_INTERVAL: Duration = Duration::from_millis(250);

impl Node {
    pub(super) fn start_reconnecting_stale_clients(&self) {
        if !self.config().reconnect_on_loss {
            return;
        }
        let engine = Arc::clone(self.engine());
        self.run_until_stopped(async move {
            let mark = async {
                loop {
                    engine.losses.reported().await;
                    engine.find_stale_sessions();
                    sleep(MARK_INTERVAL).await;
                }
            };
            tokio::join!(mark, reconnect(&engine));
        });
    }
}

async fn reconnect(engine: &Engine) {
    let [shortest, longest] = ROUND_INTERVALS;
    let (mut interval, mut calm_at) = (shortest, Instant::now());
    loop {
        let stale = engine.sessions.stale().await;
        let (began, count) = (Instant::now(), stale.len() as u32);
        let is_first = began >= calm_at;
        if is_first {
            interval = shortest;
        }
        let spread = if is_first { FIRST_SPREAD.min(FIRST_PAUSE * count) } else { interval };
        tracing::warn!(node = %engine.router.id, clients = count, seconds = spread.as_secs(),
            "reconnects its clients without replay, because they may have missed messages: set ROOMCAST_RECONNECT_ON_LOSS=false to handle that yourself");
        for (index, session) in (0..).zip(stale) {
            sleep_until(began + spread / count * index).await;
            engine.sessions.close_stale(session, |key| engine.keys.move_key(key));
        }
        sleep_until(began + interval).await;
        if !is_first {
            interval = longest.min(2 * interval);
        }
        calm_at = Instant::now() + interval;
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
    fn closer(engine: &Engine) -> (Arc<Mutex<Vec<u64>>>, Closer) {
        let (closed, sessions) = (Arc::<Mutex<Vec<u64>>>::default(), Arc::downgrade(&engine.sessions));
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

    #[tokio::test(start_paused = true)]
    async fn rounds_back_off_and_spread_until_a_calm_resets_them() {
        let engine = crate::engine::tests::server("a", 16, 16);
        let (sessions, (closed, close)) = (&engine.sessions, closer(&engine));
        let open_stale = |count| {
            let numbers = Vec::from_iter((0..count).map(|_| sessions.open(Arc::clone(&close))));
            sessions.mark_stale(|_| true);
            numbers
        };
        let after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            std::mem::take(&mut *closed.lock())
        };
        let play = async {
            let (exempt, first) = (open_stale(1), open_stale(300));
            sessions.set_exempt(exempt[0], true);
            assert!((90..110).contains(&after(5).await.len()));
            assert_eq!(after(10).await.last(), first.last());

            let second = open_stale(1);
            sessions.set_exempt(exempt[0], false);
            assert_eq!((after(44).await, after(2).await), (vec![], exempt));
            let third = open_stale(2);
            assert_eq!((after(28).await, after(2).await), (vec![], second));
            assert_eq!(
                (after(30).await, after(58).await, after(2).await),
                (vec![third[0]], vec![], vec![third[1]])
            );

            after(400).await;
            let fourth = open_stale(2);
            assert_eq!(after(1).await, fourth);
        };
        tokio::select! {
            () = play => assert_eq!(engine.router.counters.rebalanced.load(Ordering::Relaxed), 0),
            () = reconnect(&engine) => {}
        }
    }

    #[test]
    fn only_an_incoming_loss_closes_the_earlier_clients_whoever_listens() {
        simulate(async |network, [other, node]| {
            let (closed, close) = closer(node.engine());
            let open = || node.engine().sessions.open(Arc::clone(&close));
            let (earlier, _events) = (open(), node.events());
            lose_message(&other).await;
            open();
            sleep(Duration::from_secs(1)).await;
            lose_message(&node).await;
            network.set_rule(|_| None);
            other.stop().await;
            sleep(Duration::from_secs(100)).await;
            assert_eq!(*closed.lock(), [earlier]);
        });
    }
}
