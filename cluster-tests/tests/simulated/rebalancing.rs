//! Rebalancing behind a random and a sticky load balancer, with default clients that use replay.

use std::time::Duration;

use roomcast::Node;
use roomcast::status::{ClusterReport, Report};
use roomcast_testing::{Cluster, Setup};
use tokio::sync::watch;

use crate::forwarded::client::{Client, Mode};
use crate::forwarded::site::{Path, Policy, ROOM, Site};
use crate::{logs, seeded};

const SERVERS: usize = 4;
const CLIENTS: usize = 140;
const CLIENTS_HOST: usize = SERVERS;
const STARTED: &str = "rebalancing has started";
const FUTILE: &str = "do not reach the emptier servers";
const WAITS: &str = "this server is overloaded, but rebalancing";
/// A run begins after this many seconds of calm.
const SETTLE: usize = 45;

struct Pool<'a> {
    cluster: &'a mut Cluster,
    site: Site,
    clients: Vec<Client>,
    said: usize,
    _mode: watch::Sender<Mode>,
}

#[test]
#[ignore = "slow"]
fn a_scale_up_levels_out() {
    play(Policy::Random, 2, async |pool| {
        pool.start(2).await;
        pool.start(3).await;
        pool.wait(SETTLE - 5).await;
        assert_eq!(pool.closed().await, 0);
        pool.wait(20).await;
        assert!(pool.notes().await.contains("on s0 and s1, rebalancing in the pool web is moving clients"));
        pool.wait(120).await;
        pool.assert_level();
        // The last trial can wait this long for its result.
        pool.wait(16).await;
        assert!(pool.moves() <= CLIENTS && pool.moves() as u64 == pool.closed().await);
        let notes = pool.notes().await;
        assert!(!notes.contains("rebalancing"), "{notes}");
        let log = logs::take();
        assert_eq!([STARTED, "rebalancing has ended", FUTILE].map(|it| log.matches(it).count()), [2, 2, 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_seed_repeats_the_history_of_forwarded_clients() {
    seeded::play_twice(1, |seed| {
        play_seed(seed, Policy::Random, 2, &async |pool| {
            pool.start(2).await;
            pool.wait(3 * SETTLE).await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn a_server_that_restarts_after_a_crash_gets_its_share() {
    play(Policy::Random, 2, async |pool| {
        pool.cluster.kill(1).await;
        pool.site.remove(1);
        pool.wait(10).await;
        pool.start(1).await;
        pool.wait(180).await;
        pool.assert_level();
    });
}

#[test]
#[ignore = "slow"]
fn a_sticky_cookie_stops_a_scale_up_with_one_warning() {
    play(Policy::Cookie, 1, async |pool| {
        pool.start(1).await;
        pool.wait(200).await;
        let log = logs::take();
        assert_eq!([STARTED, "sticky cookie"].map(|it| log.matches(it).count()), [2, 0]);
        pool.wait(400).await;
        assert!(pool.notes().await.contains("has stopped, because its clients do not reach"));
        assert!(pool.moves() <= 32, "{}", pool.moves());
        pool.wait(200).await;
        let log = logs::take();
        assert_eq!([STARTED, FUTILE, "sticky cookie"].map(|it| log.matches(it).count()), [2, 1, 1]);
    });
}

#[test]
#[ignore = "slow"]
fn it_rests_during_a_rollout() {
    play_both(2, async |pool| {
        // Each new server stays empty for as long as a terminating pod still looks healthy.
        for (old, new) in [(0, 2), (1, 3)] {
            pool.start(new).await;
            pool.wait(40).await;
            pool.shut_down(old).await;
        }
        assert!(!logs::take().contains(STARTED));
    });
}

#[test]
#[ignore = "slow"]
fn it_rests_during_a_partition_however_long() {
    play_both(1, async |pool| {
        pool.start(1).await;
        pool.start(2).await;
        // The third server has no clients, and so the partition affects none.
        pool.site.0.lock().ports.remove(&2);
        pool.wait(SETTLE + 5).await;
        let before = pool.closed().await;
        pool.cluster.isolate(2).await;
        pool.cluster.sleep(Duration::from_secs(6)).await;
        let closed = pool.closed().await;
        assert!(closed > 0);
        pool.cluster.sleep(Duration::from_secs(200)).await;
        assert_eq!(pool.closed().await, closed);
        assert!(pool.notes().await.contains("rests, because"));
        // No server can prove the replay of a client that was on its way when the partition began, or has left before it was noticed.
        let take_reload = |client: &&Client| std::mem::take(&mut client.record.lock().was_told_to_reload);
        let reloads = pool.clients.iter().filter(take_reload).count() as u64;
        assert!(reloads <= closed - before + 2 && closed - before <= 4, "{reloads}, {before}, {closed}");
        pool.cluster.heal().await;
        pool.cluster.sleep(Duration::from_secs(130)).await;
        assert!(pool.closed().await > closed);
    });
}

#[test]
#[ignore = "slow"]
fn servers_of_another_pool_or_without_one_do_not_count() {
    play(Policy::Random, 1, async |pool| {
        pool.cluster.simulation().set_pool(1, "admin");
        pool.cluster.simulation().set_pool(2, "false");
        pool.start(1).await;
        pool.start(2).await;
        // It is in the pool, but has no `serve`.
        pool.cluster.restart(3).await;
        pool.wait(2 * SETTLE).await;
        assert_eq!(pool.closed().await, 0);
        assert_eq!(logs::take().matches("takes no part in rebalancing").count(), 1);
    });
}

#[test]
#[ignore = "slow"]
fn it_rests_while_a_server_without_replay_emits() {
    play(Policy::Random, 1, async |pool| {
        pool.cluster.simulation().set_pool(2, "false");
        pool.cluster.restart(2).await;
        pool.start(1).await;
        for _ in 0..2 * SETTLE {
            let emit = async |node: Node| {
                drop(node.namespace("/").unwrap().to(ROOM).emit_event("other", &0).unwrap())
            };
            pool.cluster.on(2, emit).await;
            pool.wait(1).await;
        }
        assert_eq!(pool.closed().await, 0);
        let log = logs::take();
        assert_eq!(log.matches(WAITS).count(), 1, "{log}");
        assert!(log.contains("rests, because a replay could be incomplete"), "{log}");
    });
}

#[test]
#[ignore = "slow"]
fn a_late_listing_only_delays_a_scale_up() {
    play(Policy::Random, 1, async |pool| {
        pool.start(1).await;
        let port = pool.site.0.lock().ports.remove(&1).unwrap();
        pool.wait(90).await;
        assert_eq!(pool.closed().await, 8);
        pool.site.0.lock().ports.insert(1, port);
        pool.wait(180).await;
        pool.assert_level();
        assert!(!logs::take().contains(FUTILE));
    });
}

#[test]
#[ignore = "slow"]
fn a_pool_name_that_looks_like_a_switch_causes_a_warning() {
    play(Policy::Random, 1, async |pool| {
        pool.cluster.simulation().set_pool(1, "true");
        pool.start(1).await;
        assert_eq!(logs::take().matches("is the name of a pool, not a switch").count(), 1);
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_pool_sends_no_additional_packets() {
    seeded::play([1], |seed| {
        let packets = ["false", "web"].map(|name| {
            let mut packets = 0;
            Cluster::simulate(Setup { seed, servers: SERVERS, ..Setup::default() }, async |cluster| {
                let mut pool = Pool::new(cluster, name, Policy::Random, SERVERS, 0).await;
                // A packet that closely follows another one carries its QUIC acknowledgement, which saves up to a tenth of the packets.
                // Heartbeats leave on whole seconds, and gossip keeps the phase of its server's start. So each server gets its own phase.
                for server in 0..SERVERS {
                    pool.cluster.shut_down(server).await;
                    let past_second = Duration::from_nanos(pool.cluster.now().subsec_nanos().into());
                    let phase = Duration::from_millis(200 * (server as u64 + 1));
                    pool.cluster.sleep(Duration::from_secs(1) - past_second + phase).await;
                    pool.start(server).await;
                }
                pool.cluster.sleep(Duration::from_secs(60)).await;
                let before = pool.cluster.simulation().traffic().sent;
                pool.cluster.sleep(Duration::from_secs(300)).await;
                packets = pool.cluster.simulation().traffic().sent - before;
                pool.finish().await;
            });
            packets
        });
        assert!(packets[1] as f64 <= 1.01 * packets[0] as f64, "{packets:?}");
    });
}

fn play(policy: Policy, servers: usize, situation: impl AsyncFn(&mut Pool<'_>) + Sync) {
    seeded::play([1], |seed| play_seed(seed, policy, servers, &situation));
}

fn play_both(servers: usize, situation: impl AsyncFn(&mut Pool<'_>) + Sync) {
    let policy = |seed| if seed % 2 == 1 { Policy::Random } else { Policy::Cookie };
    seeded::play([1, 2], |seed| play_seed(seed, policy(seed), servers, &situation));
}

fn play_seed(seed: u64, policy: Policy, servers: usize, situation: &impl AsyncFn(&mut Pool<'_>)) {
    logs::capture("warn,roomcast::node::rebalance=info");
    Cluster::simulate(Setup { seed, servers: SERVERS, ..Setup::default() }, async |cluster| {
        let mut pool = Pool::new(cluster, "web", policy, servers, CLIENTS).await;
        situation(&mut pool).await;
        pool.finish().await;
    });
}

impl<'a> Pool<'a> {
    /// The first `servers` run, and have equal shares of the clients.
    async fn new(
        cluster: &'a mut Cluster,
        name: &str,
        policy: Policy,
        servers: usize,
        clients: usize,
    ) -> Self {
        let client = |number| {
            let path = Path { owner: number % servers, via: number % servers, upgrades: number % 10 > 0 };
            Client { number, path, has_replay: true, record: Default::default() }
        };
        let (site, mode) = (Site::default(), watch::Sender::new(Mode::Reading));
        let clients: Vec<_> = (0..clients).map(client).collect();
        let runs: Vec<_> = clients.iter().map(|it| it.clone().run(site.clone(), mode.subscribe())).collect();
        let mut pool = Self { cluster, site, clients, said: 0, _mode: mode };
        pool.cluster.converged().await;
        for server in 0..SERVERS {
            pool.cluster.shut_down(server).await;
            pool.cluster.simulation().set_pool(server, name);
        }
        for server in 0..servers {
            pool.start(server).await;
        }
        pool.cluster.converged().await;
        pool.cluster.simulation().start_emitter(CLIENTS_HOST, 0, async |_| {
            runs.into_iter().for_each(|run| drop(tokio::spawn(run)));
        });
        pool.cluster.sleep(Duration::from_secs(3)).await;
        pool.site.balance(policy, pool.cluster.seed());
        pool.wait(10).await;
        pool
    }

    async fn start(&mut self, server: usize) {
        self.cluster.restart(server).await;
        let site = self.site.clone();
        self.cluster.on(server, move |node| site.serve(server, node)).await;
    }

    async fn shut_down(&mut self, server: usize) {
        self.cluster.on(server, async |node: Node| node.begin_shutdown()).await;
        while self.site.0.lock().emptied.take() != Some(server) {
            self.cluster.sleep(Duration::from_millis(100)).await;
        }
        self.cluster.shut_down(server).await;
        self.site.remove(server);
    }

    /// Broadcasts every other second, so that most moves miss a message.
    async fn wait(&mut self, seconds: usize) {
        for second in 0..seconds {
            if second % 2 == 0 {
                let (number, server) = (self.said, self.cluster.running().next().unwrap());
                let emit = async move |node: Node| {
                    drop(node.namespace("/").unwrap().to(ROOM).emit_event("said", &number).unwrap())
                };
                self.cluster.on(server, emit).await;
                self.said += 1;
            }
            self.cluster.sleep(Duration::from_secs(1)).await;
        }
    }

    async fn closed(&mut self) -> u64 {
        let mut closed = 0;
        for server in self.cluster.running() {
            closed += self
                .cluster
                .on(server, async |node: Node| Report::collect(&node).counters["rebalanced_clients"])
                .await;
        }
        closed
    }

    async fn notes(&mut self) -> String {
        self.cluster.on(0, async |node: Node| ClusterReport::collect(&node).await.notes.join("\n")).await
    }

    fn moves(&self) -> usize {
        self.clients.iter().map(|client| client.record.lock().disconnects).sum()
    }

    fn assert_level(&self) {
        let state = self.site.0.lock();
        let load = |server: &usize| state.sessions.values().filter(|(owner, _)| owner == server).count();
        let loads: Vec<_> = state.ports.keys().map(load).collect();
        // Servers this small differ by chance.
        assert!(loads.iter().all(|load| load * loads.len() * 10 <= CLIENTS * 14), "{loads:?}");
    }

    /// Checks that every client has every message once.
    async fn finish(mut self) {
        self.wait(1).await;
        self.cluster.sleep(Duration::from_secs(5)).await;
        for client in &self.clients {
            let record = client.record.lock();
            let mut heard = record.heard.clone();
            heard.sort_unstable();
            assert!(heard.into_iter().eq(0..self.said) && !record.was_told_to_reload, "{record:?}");
        }
        self.cluster.simulation().kill_emitter(CLIENTS_HOST);
    }
}
