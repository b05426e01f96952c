//! Scenarios with server faults: stalls, crashes, restarts, address changes and clock errors.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roomcast::AckSender;

use super::{
    Cluster, LOBBY, assert_no_link_down, heal_and_converge, make_busy, pause, pick_server, pick_sides,
};
use crate::agent::NAMESPACE;
use crate::backend::Backend;

/// The time limits for all peers to suspect a killed server, and to declare it dead.
const DETECTION_TIMEOUTS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(7)];
/// The same limits in a large cluster, where each server receives few messages and gossip takes longer.
const LARGE_DETECTION_TIMEOUTS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(10)];
/// How many servers of a large cluster are replaced.
const REPLACED: usize = 10;
/// The namespace of clients that acknowledge slowly, and their delay.
const SLOW: &str = "/slow";
const ACK_TIME: Duration = Duration::from_secs(2);

pub(super) async fn frozen(cluster: &mut Cluster) {
    for _ in 0..2 {
        let server = pick_server(cluster);
        cluster.freeze(server).await;
        pause(cluster, 500..13_000).await;
        cluster.thaw(server).await;
        pause(cluster, 500..4000).await;
    }
}

/// All responses arrive although the requester or a responder stalls.
pub(super) async fn paused(cluster: &mut Cluster) {
    let mut slow = Vec::new();
    for server in cluster.servers() {
        let client = cluster.on(server, async |node| {
            let slow = node.namespace(SLOW).expect("a short path");
            slow.connect_with_ack(|_, ack: AckSender| {
                tokio::spawn(async move {
                    tokio::time::sleep(ACK_TIME).await;
                    ack.send("done");
                });
            })
        });
        slow.push(client.await);
    }
    for _ in 0..6 {
        let (requester, paused) = (pick_server(cluster), pick_server(cluster));
        pause(cluster, 0..1000).await;
        let responses = Arc::<Mutex<Vec<_>>>::default();
        let (counted, acknowledged) = (Arc::clone(&responses), Arc::clone(&responses));
        let request = cluster.on(requester, async move |node| {
            let (slow, lobby) = (node.namespace(SLOW), node.namespace(NAMESPACE));
            let (slow, lobby) = (slow.expect("a short path"), lobby.expect("a short path"));
            let mut acks = slow.all().emit_with_ack("?", 5 * ACK_TIME).expect("few requests are pending");
            tokio::spawn(async move {
                let mut clients = 0;
                while let Some(ack) = acks.next().await {
                    clients += u64::from(ack.result.is_ok());
                }
                acknowledged.lock().push((clients, acks.missing().to_vec()));
            });
            tokio::spawn(async move {
                // Some responders receive the request while they are stalled.
                tokio::time::sleep(ACK_TIME / 2).await;
                let count = lobby.to(LOBBY).count().await.expect("few requests are pending");
                counted.lock().push((count.value, count.missing));
            });
        });
        request.await;
        pause(cluster, 0..1500).await;
        cluster.freeze(paused).await;
        // A responder that is silent for 4 s counts as dead. The requester may stall for longer.
        let longest = if requester == paused { 12_000 } else { 3_000 };
        pause(cluster, 300..longest).await;
        cluster.thaw(paused).await;
        let all = (cluster.len() as u64, Vec::new());
        cluster
            .eventually(Duration::from_secs(20), |_| {
                let responses = responses.lock();
                assert!(
                    responses.iter().all(|response| *response == all),
                    "s{requester} asked while s{paused} stood still: {responses:?}"
                );
                if responses.len() == 2 {
                    Ok(())
                } else {
                    Err(format!("answers to both questions of s{requester}"))
                }
            })
            .await;
    }
}

pub(super) async fn long_frozen(cluster: &mut Cluster) {
    let server = pick_server(cluster);
    let frozen = [server, (server + 1) % cluster.len()];
    for server in frozen {
        cluster.freeze(server).await;
    }
    pause(cluster, 15_000..50_000).await;
    for server in frozen {
        cluster.thaw(server).await;
    }
    pause(cluster, 500..4000).await;
}

pub(super) async fn killed(cluster: &mut Cluster) {
    for _ in 0..4 {
        let server = pick_server(cluster);
        cluster.kill(server).await;
        pause(cluster, 0..9000).await;
        cluster.restart(server).await;
        pause(cluster, 0..4000).await;
    }
}

/// The crash is detected in time, and no backlog remains for the server at the end.
pub(super) async fn gone(cluster: &mut Cluster) {
    // A server that gossip never saw alive is declared dead ten seconds later.
    pause(cluster, 3000..6000).await;
    kill_one(cluster, DETECTION_TIMEOUTS).await;
    pause(cluster, 1000..30_000).await;
}

/// Kills a server, and asserts that all peers detect the crash in time.
async fn kill_one(cluster: &mut Cluster, [suspected, dead]: [Duration; 2]) {
    let server = pick_server(cluster);
    cluster.kill(server).await;
    let end = cluster.now() + dead;
    wait_for_state(cluster, server, suspected, &["suspect", "dead"]).await;
    let left = end.saturating_sub(cluster.now());
    wait_for_state(cluster, server, left, &["dead"]).await;
}

async fn wait_for_state(cluster: &mut Cluster, gone: usize, within: Duration, states: &[&str]) {
    let is_noticed = |cluster: &mut Cluster| {
        for server in cluster.running() {
            let members = cluster.members(server);
            let member = members.iter().find(|member| member.run.0 == gone);
            if let Some(member) = member.filter(|member| !states.contains(&&*member.state)) {
                return Err(format!("s{server} lists {member:?} as one of {states:?}"));
            }
        }
        Ok(())
    };
    cluster.eventually(within, is_noticed).await;
}

pub(super) async fn restart_in_split(cluster: &mut Cluster) {
    let (away, others) = pick_sides(cluster);
    cluster.partition(&away, &others).await;
    pause(cluster, 0..8000).await;
    cluster.restart(away[0]).await;
    pause(cluster, 0..8000).await;
    cluster.restart(others[0]).await;
    pause(cluster, 0..3000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn rolling_restart(cluster: &mut Cluster) {
    for server in cluster.servers() {
        // The last of these messages are still in flight when the shutdown begins.
        cluster.emit(server, LOBBY, 300).await;
        pause(cluster, 1..10).await;
        cluster.shut_down(server).await;
        pause(cluster, 0..1000).await;
        cluster.restart(server).await;
        pause(cluster, 500..3000).await;
    }
}

/// Nothing fails, so every health report has to be healthy.
pub(super) async fn rollout(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    let delay = Duration::from_millis(cluster.pick(0..40));
    cluster.delay(one, other, delay).await;
    for longest_ms in [50, 300, 2_000, 12_000, 60_000] {
        let mut replaced = Vec::new();
        for _ in 0..cluster.pick(1..3) {
            let server = pick_server(cluster);
            cluster.shut_down(server).await;
            replaced.push(server);
        }
        for server in replaced {
            pause(cluster, 0..longest_ms / 2).await;
            if cluster.pick(0..3) == 0 {
                cluster.note(format!("s{server} gets another address"));
                cluster.simulation().readdress(server);
            }
            cluster.restart(server).await;
            cluster.on(server, async |node| node.ready().await).await;
        }
        pause(cluster, 0..2000).await;
    }
}

/// Crash detection and a rolling restart in a large cluster.
pub(super) async fn fleet(cluster: &mut Cluster) {
    // After ten seconds without a change, servers check the member list less often.
    let time = Duration::from_millis(cluster.pick(11_000..14_000));
    cluster.sleep(time).await;
    kill_one(cluster, LARGE_DETECTION_TIMEOUTS).await;
    for server in cluster.servers().take(REPLACED) {
        if cluster.running().any(|running| running == server) {
            cluster.shut_down(server).await;
        }
        cluster.restart(server).await;
        let time = Duration::from_millis(cluster.pick(0..500));
        cluster.sleep(time).await;
    }
}

pub(super) async fn all_at_once(cluster: &mut Cluster) {
    for server in cluster.servers() {
        cluster.kill(server).await;
    }
    let away = Duration::from_millis(cluster.pick(0..6000));
    cluster.sleep(away).await;
    for server in cluster.servers() {
        cluster.restart(server).await;
        pause(cluster, 0..200).await;
    }
    pause(cluster, 1000..3000).await;
}

pub(super) async fn new_addresses(cluster: &mut Cluster) {
    let (away, others) = pick_sides(cluster);
    cluster.partition(&away, &others).await;
    pause(cluster, 8_000..14_000).await;
    for server in away {
        cluster.readdress(server).await;
        cluster.restart(server).await;
    }
    pause(cluster, 1000..8000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn clocks_ahead(cluster: &mut Cluster) {
    for _ in 0..6 {
        let (server, ms) = (pick_server(cluster), cluster.pick(100..60_000));
        cluster.note(format!("the clock of s{server} jumps ahead by {ms} ms"));
        cluster.simulation().jump_clock(server, Duration::from_millis(ms));
        // Until the next heartbeats, join times are converted with a stale clock offset.
        cluster.sleep(Duration::from_secs(1)).await;
        pause(cluster, 100..5000).await;
    }
}

/// Slew rates from ntpd's limit to chrony's maximum.
pub(super) async fn slewed_clocks(cluster: &mut Cluster) {
    for ppm in [500, 5_000, 100_000] {
        let server = pick_server(cluster);
        cluster.note(format!("the clock of s{server} is fast by {ppm} ppm"));
        cluster.simulation().slew_clock(server, ppm);
        pause(cluster, 10_000..15_000).await;
        assert_no_link_down(cluster);
        cluster.simulation().slew_clock(server, 0);
        pause(cluster, 1_000..3_000).await;
    }
    assert_no_link_down(cluster);
}

/// The peers remember a higher incarnation, so the new instance raises its own above it.
pub(super) async fn clock_back(cluster: &mut Cluster) {
    for hours in 1..4 {
        let server = pick_server(cluster);
        cluster.kill(server).await;
        pause(cluster, 0..4000).await;
        cluster.note(format!("the wall clock of s{server} is set back"));
        cluster.simulation().set_wall_clock(server, -3_600_000 * hours);
        cluster.restart(server).await;
        cluster.converged_within(Duration::from_secs(2)).await;
        pause(cluster, 0..4000).await;
    }
}

/// A new server is ready once it has bootstrapped with the live peers, and does not wait for a dead one that is still listed.
pub(super) async fn start_beside_dead(cluster: &mut Cluster) {
    for _ in 0..5 {
        let (dead, new) = (pick_server(cluster), cluster.pick(1..cluster.len() as u64) as usize);
        let new = (dead + new) % cluster.len();
        cluster.kill(dead).await;
        cluster.kill(new).await;
        pause(cluster, 0..2000).await;
        cluster.restart(new).await;
        let began = cluster.now();
        cluster.on(new, async |node| node.ready().await).await;
        let time = cluster.now() - began;
        assert!(time < Duration::from_secs(2), "s{new} was ready after {time:?}");
        cluster.restart(dead).await;
        cluster.converged().await;
    }
}

/// Broadcasts wait for the next batch while their sender stalls, is cut off, leaves or is killed.
pub(super) async fn busy(cluster: &mut Cluster) {
    let server = pick_server(cluster);
    make_busy(cluster, server).await;
    make_busy(cluster, (server + 1) % cluster.len()).await;
    pause(cluster, 2000..3000).await;
    cluster.freeze(server).await;
    pause(cluster, 100..1500).await;
    cluster.thaw(server).await;
    pause(cluster, 500..1000).await;
    cluster.isolate(server).await;
    pause(cluster, 100..1500).await;
    heal_and_converge(cluster).await;
    cluster.shut_down(server).await;
    cluster.restart(server).await;
    pause(cluster, 500..1000).await;
    cluster.restart((server + 1) % cluster.len()).await;
    pause(cluster, 500..1000).await;
}

/// The state of old incarnations does not accumulate.
pub(super) async fn many_restarts(cluster: &mut Cluster) {
    let server = pick_server(cluster);
    for _ in 0..100 {
        cluster.restart(server).await;
        pause(cluster, 300..1300).await;
    }
}
