//! New servers and the member lists that they get: they queue messages for a listed server that may return, and report no loss for one that
//! is draining or has long been dead.

use std::time::Duration;

use roomcast_testing::history::What;
use roomcast_testing::{Cluster, Setup};

use crate::seeded;

/// The server that is cut off, leaves or crashes. The servers before it are restarted.
const AWAY: usize = 2;
/// Longer than messages are queued for a server without a link.
const PAST_THE_WINDOW: Duration = Duration::from_secs(20);

/// Plays a scenario with three servers, of which the first two emit to the lobby throughout.
fn play(seed: u64, scenario: impl AsyncFnOnce(&mut Cluster)) {
    Cluster::simulate(Setup { seed, ..Setup::default() }, async |cluster: &mut Cluster| {
        for server in cluster.servers() {
            cluster.join(server, "lobby").await;
        }
        for server in 0..AWAY {
            cluster.traffic(server, "lobby", Duration::from_millis(200)).await;
        }
        cluster.sleep(Duration::from_secs(3)).await;
        scenario(cluster).await;
    });
}

async fn replace(cluster: &mut Cluster, server: usize) {
    cluster.shut_down(server).await;
    cluster.restart(server).await;
}

/// Asserts that no instance that has started since this time reports a loss for [`AWAY`].
fn assert_no_loss_report(cluster: &Cluster, since: Duration) {
    let history = cluster.history();
    let started = history.iter().filter(|entry| entry.at >= since && entry.what == What::Started);
    let runs: Vec<_> = started.map(|entry| entry.run).collect();
    assert!(!runs.is_empty(), "no server has started");
    let mut reports = history.iter().filter(|entry| matches!(entry.what, What::Gap { peer: AWAY, .. }));
    assert_eq!(reports.find(|entry| runs.contains(&entry.run)), None);
}

/// The last server learns of the other side only from a server that has never been linked to it.
#[test]
fn a_rolling_update_during_a_split_loses_nothing_for_the_other_side() {
    seeded::play([1], |seed| {
        play(seed, async |cluster| {
            cluster.isolate(AWAY).await;
            for server in 0..AWAY {
                cluster.restart(server).await;
                cluster.sleep(Duration::from_secs(3)).await;
            }
            let last = cluster.members(AWAY - 1)[0].run;
            let of_last = cluster.history().iter().filter(|entry| entry.run == last);
            let number = of_last.filter(|entry| matches!(entry.what, What::Emitted { .. })).count() as u64;
            cluster.heal().await;
            let has_arrived = |cluster: &mut Cluster| {
                let mut got = cluster.history().iter().filter(|entry| entry.run.0 == AWAY);
                let has_it = got.any(|entry| entry.what == What::Delivered { from: last, number });
                has_it.then_some(()).ok_or("its last message in the split arrives".into())
            };
            cluster.eventually(PAST_THE_WINDOW, has_arrived).await;
        });
    });
}

#[test]
fn a_silent_server_is_not_passed_from_one_new_server_to_the_next_forever() {
    seeded::play([1], |seed| {
        play(seed, async |cluster| {
            cluster.isolate(AWAY).await;
            cluster.kill(AWAY).await;
            // It is declared dead within 10 s, and listed for 15 s more.
            let unlisted = cluster.now() + Duration::from_secs(26);
            for server in (0..AWAY).cycle().take(6) {
                cluster.sleep(Duration::from_secs(6)).await;
                replace(cluster, server).await;
            }
            cluster.sleep(PAST_THE_WINDOW).await;
            assert_no_loss_report(cluster, unlisted);
        });
    });
}

#[test]
fn a_server_that_starts_while_another_one_drains_reports_no_loss() {
    seeded::play([1], |seed| {
        play(seed, async |cluster| {
            cluster.shut_down(0).await;
            // It drains for one round trip.
            cluster.delay([1], [AWAY], Duration::from_millis(300)).await;
            cluster.on(AWAY, async |node| _ = tokio::spawn(async move { node.drain().await })).await;
            let pause = Duration::from_millis(cluster.pick(0..400));
            cluster.sleep(pause).await;
            let since = cluster.now();
            cluster.restart(0).await;
            cluster.sleep(Duration::from_millis(200)).await;
            cluster.shut_down(AWAY).await;
            // The address of a pod does not even reject packets afterwards.
            cluster.isolate(AWAY).await;
            cluster.sleep(PAST_THE_WINDOW).await;
            assert_no_loss_report(cluster, since);
        });
    });
}

/// The survivors hold different last heartbeats of the server that has left. In ascending order, these look like a live server's.
#[test]
fn a_server_that_starts_right_after_another_one_has_left_reports_no_loss() {
    seeded::play([1], |seed| {
        Cluster::simulate(Setup { servers: 5, seed, ..Setup::default() }, async |cluster: &mut Cluster| {
            cluster.traffic(0, "lobby", Duration::from_millis(200)).await;
            cluster.shut_down(0).await;
            // Once gossip takes that server for dead, each round reaches all the others.
            cluster.sleep(Duration::from_secs(8)).await;
            // The survivors are too far apart to agree before the new server asks them. The farthest from it has the last heartbeat.
            cluster.delay([1], [3, 4], Duration::from_millis(900)).await;
            cluster.delay([3], [4], Duration::from_millis(900)).await;
            for (survivor, ms) in [(3, 20), (4, 40)] {
                cluster.delay([0, AWAY], [survivor], Duration::from_millis(ms)).await;
            }
            // Just after a round of gossip.
            cluster.sleep(Duration::from_millis(11_150) - cluster.now()).await;
            cluster.shut_down(AWAY).await;
            let since = cluster.now();
            cluster.restart(0).await;
            cluster.sleep(Duration::from_secs(3)).await;
            cluster.restart(AWAY).await;
            cluster.sleep(Duration::from_secs(1)).await;
            assert_no_loss_report(cluster, since);
        });
    });
}

/// The stalled server still had its clients.
#[test]
fn a_server_that_starts_during_a_stall_reports_its_loss_after_the_crash() {
    seeded::play([1], |seed| {
        play(seed, async |cluster| {
            cluster.freeze(AWAY).await;
            replace(cluster, 0).await;
            cluster.sleep(Duration::from_secs(5)).await;
            let new = cluster.members(0)[0].run;
            cluster.kill(AWAY).await;
            cluster.sleep(PAST_THE_WINDOW).await;
            let mut of_new = cluster.history().iter().filter(|entry| entry.run == new);
            assert!(of_new.any(|entry| matches!(entry.what, What::Gap { peer: AWAY, .. })));
        });
    });
}
