//! Every scenario with simulated servers, and directed tests. More seeds: `just sim`.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::{Client, Event, Member, MemberState, Node};
use roomcast_testing::backend::Backend;
use roomcast_testing::history::What;
use roomcast_testing::scenarios::{ALL, Scenario};
use roomcast_testing::simulation::Simulation;
use roomcast_testing::{Cluster, Rule, Setup};

use crate::{logs, seeded};

macro_rules! simulated {
    ($($(#[$slow:meta])? $name:ident),* $(,)?) => {
        $(#[test]
        $(#[$slow])?
        fn $name() {
            let scenario = Scenario::find(stringify!($name)).expect("it is in the table");
            passes_and_repeats(scenario, scenario.servers, 1);
        })*

        #[test]
        fn each_scenario_of_the_table_has_a_test() {
            let names: Vec<&str> = ALL.iter().map(|scenario| scenario.name).collect();
            assert_eq!(names, [$(stringify!($name)),*]);
        }
    };
}

// The quick tests have one scenario for each kind of fault.
simulated! {
    #[ignore = "slow"] calm,
    #[ignore = "slow"] two_places,
    split,
    #[ignore = "slow"] one_way,
    bridge,
    #[ignore = "slow"] flapping,
    long_split,
    #[ignore = "slow"] heard_again,
    #[ignore = "slow"] minutes,
    #[ignore = "slow"] half_open,
    #[ignore = "slow"] lossy,
    disorder,
    #[ignore = "slow"] slow_way,
    #[ignore = "slow"] overload,
    #[ignore = "slow"] many_rooms,
    #[ignore = "slow"] frozen,
    #[ignore = "slow"] paused,
    long_frozen,
    #[ignore = "slow"] killed,
    gone,
    restart_in_split,
    rolling_restart,
    #[ignore = "slow"] rollout,
    #[ignore = "slow"] fleet,
    #[ignore = "slow"] all_at_once,
    #[ignore = "slow"] new_addresses,
    #[ignore = "slow"] clocks_ahead,
    #[ignore = "slow"] slewed_clocks,
    clock_back,
    #[ignore = "slow"] start_beside_dead,
    #[ignore = "slow"] many_restarts,
    #[ignore = "slow"] busy,
    #[ignore = "slow"] chaos,
}

/// Plays a scenario. A second process checks that the seed repeats it: for two short scenarios, and with `ROOMCAST_SLOW=1` for all.
fn passes_and_repeats(scenario: &Scenario, servers: usize, seed: u64) {
    let command = |seed: u64| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_scenario"));
        command.args([scenario.name, &seed.to_string(), &servers.to_string()]);
        command
    };
    let repeat = scenario.repeat(servers, seed);
    if support::runs_slow_tests() || ["split", "clock_back"].contains(&scenario.name) {
        seeded::assert_repeats(command, seed, &repeat);
    } else {
        seeded::assert_passes(&mut command(seed), &repeat);
    }
}

/// With this seed, a survey reaches a new server through a relay, and the first query gets no response.
#[test]
#[ignore = "slow"]
fn a_lost_relayed_query_is_repeated() {
    let scenario = Scenario::find("rollout").unwrap();
    passes_and_repeats(scenario, scenario.servers, 134);
}

/// With this seed, a server crashes silently, and a survey begins before its successor has a link to the requester.
#[test]
#[ignore = "slow"]
fn a_crash_is_reported_before_the_restarted_server_links() {
    let scenario = Scenario::find("chaos").unwrap();
    passes_and_repeats(scenario, scenario.servers, 56);
}

/// Large clusters run on several threads.
#[test]
fn a_simulation_on_several_threads_repeats() {
    seeded::play_twice(1, |seed| {
        let mut simulation = Simulation::with_threads(seed, |_| {}, 4);
        (0..12).for_each(|server| simulation.start(server, 3));
        simulation.run(Duration::from_secs(1));
        simulation.kill(5);
        simulation.run(Duration::from_secs(3));
    });
}

/// Servers that start at the same time dial each other at the same time.
#[test]
fn a_healthy_start_logs_no_warnings() {
    seeded::play(4..=8, |seed| {
        logs::capture("roomcast=info");
        let start = async |cluster: &mut Cluster| {
            cluster.sleep(Duration::from_secs(2)).await;
            let log = logs::take();
            assert_eq!(log.matches("link up").count(), 5 * 4, "seed {seed}:\n{log}");
            let alarms = ["WARN", "ERROR", "link down", "suspect"];
            let is_alarming = |line: &&str| alarms.iter().any(|alarm| line.contains(alarm));
            let alarming: Vec<_> = log.lines().filter(is_alarming).collect();
            assert!(alarming.is_empty(), "seed {seed}:\n{}", alarming.join("\n"));
        };
        Cluster::simulate(Setup { servers: 5, seed, ..Setup::default() }, start);
    });
}

/// If the drain did not wait after a crash, the clients of the crashed server would get the verdict `lost`.
#[test]
fn a_drain_waits_for_a_crashed_server_but_advises_more_time_only_for_a_silent_one() {
    const AWAY: usize = 2;
    seeded::play([1], |seed| {
        logs::capture("roomcast=warn");
        for has_crashed in [true, false] {
            Cluster::simulate(Setup { seed, ..Setup::default() }, async |cluster: &mut Cluster| {
                cluster.join(AWAY, "lobby").await;
                cluster.sleep(Duration::from_secs(1)).await;
                if has_crashed {
                    cluster.kill(AWAY).await;
                } else {
                    cluster.isolate(AWAY).await;
                }
                cluster.emit(0, "lobby", 1).await;
                cluster.sleep(Duration::from_secs(4)).await;
                let began = cluster.now();
                cluster.shut_down(0).await;
                assert!(cluster.now() - began > roomcast::Config::default().drain_timeout / 2);
                let log = logs::take();
                assert!(log.contains("messages to another server were lost"), "{log}");
                assert_eq!(log.contains("raise ROOMCAST_DRAIN_TIMEOUT"), !has_crashed, "{log}");
            });
        }
    });
}

/// With gossip alone, each server would suspect a peer about every 20 s, because servers gossip rarely in a stable cluster.
#[test]
#[ignore = "slow"]
fn a_stable_cluster_suspects_nobody() {
    const SERVERS: usize = 12;
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..SERVERS).for_each(|server| simulation.start(server, 1));
        simulation.run(Duration::from_secs(70));
        for server in 0..SERVERS {
            let members = simulation.on(server, Duration::from_secs(1), async |node| node.members()).unwrap();
            assert_eq!(members.len(), SERVERS);
            for member in members {
                let is_live = member.state == MemberState::Live && member.linked;
                assert!(is_live && member.since_ms < 5_000, "server {server} has {member:?}");
            }
        }
    });
}

/// The kernel refuses the port probe. Behind a firewall, only silence shows the crash.
#[test]
fn a_port_probe_finds_a_crash_sooner_than_silence() {
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..3).for_each(|server| simulation.start(server, 3));
        simulation.firewall(2);
        simulation.run(Duration::from_secs(5));
        (1..3).for_each(|server| simulation.kill(server));
        let mut linked_after = |time| {
            let linked = async move |node: Node| {
                node.namespace("/").unwrap().servers().emit("ping", &()).unwrap();
                tokio::time::sleep(time).await;
                let linked = node.members().into_iter().skip(1).filter(|member| member.linked);
                linked.map(|member| member.id.to_string()).collect::<Vec<_>>()
            };
            simulation.on(0, 2 * time, linked).unwrap()
        };
        assert_eq!(linked_after(Duration::from_millis(2_500)), ["s2"]);
        assert_eq!(linked_after(Duration::from_secs(5)), [""; 0]);
    });
}

#[test]
fn only_a_saturated_server_batches_its_writes() {
    const SERVERS: usize = 4;
    const MESSAGES: usize = 500;
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..SERVERS).for_each(|server| simulation.start(server, SERVERS));
        let received = Arc::new(AtomicUsize::new(0));
        for server in 1..SERVERS {
            let received = Arc::clone(&received);
            simulation.on(server, Duration::from_secs(1), async move |node| {
                let sink = move |_| _ = received.fetch_add(1, Ordering::Relaxed);
                std::mem::forget(node.namespace("/").unwrap().connect(sink));
            });
        }
        simulation.run(Duration::from_secs(2));
        let [idle, saturated] = [false, true].map(|is_saturated| {
            simulation.saturate(0, is_saturated);
            let before = simulation.traffic().sent;
            simulation.on(0, Duration::from_secs(10), async |node| {
                for _ in 0..MESSAGES {
                    node.namespace("/").unwrap().all().emit("text").unwrap();
                    tokio::time::sleep(Duration::from_millis(4)).await;
                }
            });
            simulation.run(Duration::from_millis(100));
            assert_eq!(received.swap(0, Ordering::Relaxed), MESSAGES * (SERVERS - 1));
            simulation.traffic().sent - before
        });
        assert!(saturated < idle * 2 / 3, "{idle} packets with time to spare, and {saturated} without");
    });
}

/// A peer that has just started, too, accepts the new instance before it learns of the earlier one.
#[test]
fn a_server_whose_clock_went_back_links_with_a_new_peer() {
    seeded::play((0..60).step_by(10), |ms| {
        const SERVERS: usize = 3;
        let mut simulation = Simulation::new(ms, |_| {});
        (0..SERVERS).for_each(|server| simulation.start(server, SERVERS));
        simulation.run(Duration::from_secs(2));
        (0..2).for_each(|server| simulation.kill(server));
        simulation.start(0, SERVERS);
        simulation.run(Duration::from_millis(ms));
        simulation.set_wall_clock(1, -3_600_000);
        let delay = Duration::from_millis(20 + ms);
        simulation.rule(0, 1, &Rule { delay: delay..delay, ..Rule::default() });
        simulation.start(1, SERVERS);
        simulation.run(Duration::from_secs(3));
        for server in 0..SERVERS {
            let members = simulation.on(server, Duration::from_secs(1), async |node| node.members()).unwrap();
            let is_live = |member: &&Member| member.state == MemberState::Live && member.linked;
            assert_eq!(
                members.iter().filter(is_live).count(),
                SERVERS,
                "{ms} ms, server {server}: {members:?}"
            );
        }
    });
}

/// The link went down because the peer stalled for a long time. Its backlog is still delivered, or reported as lost.
#[test]
fn a_server_that_leaves_waits_for_a_lost_link() {
    const LONG: Duration = Duration::from_secs(10);
    seeded::play([1], |seed| {
        for is_back in [true, false] {
            let mut simulation = Simulation::new(seed, |_| {});
            (0..3).for_each(|server| simulation.start(server, 2));
            simulation.run(Duration::from_secs(2));
            let received = Arc::new(AtomicUsize::new(0));
            let sink = Arc::clone(&received);
            simulation.on(1, LONG, async move |node| {
                let client =
                    node.namespace("/").unwrap().connect(move |_| _ = sink.fetch_add(1, Ordering::Relaxed));
                std::mem::forget(client);
            });
            simulation.run(Duration::from_secs(1));
            simulation.freeze(1);
            simulation.run(Duration::from_secs(5));
            if is_back {
                simulation.thaw(1);
            }
            // The backlog for this peer must not delay the others.
            simulation.kill(2);
            let lost = simulation.on(0, LONG, async |node| {
                let mut events = node.events();
                node.namespace("/").unwrap().all().emit("late").unwrap();
                node.drain().await;
                node.stop().await;
                let mut lost = 0;
                while let Ok(Some(event)) = tokio::time::timeout(Duration::ZERO, events.recv()).await {
                    if let Event::Gap { peer, frames, .. } = event
                        && peer.as_str() == "s1"
                    {
                        lost += frames;
                    }
                }
                lost
            });
            simulation.run(Duration::from_secs(1));
            assert_eq!(
                (received.load(Ordering::Relaxed), lost),
                if is_back { (1, Some(0)) } else { (0, Some(1)) }
            );
        }
    });
}

/// The sender learns of the join only after the stall. The message keeps its timestamp, so it does not seem older than the join.
#[test]
fn a_join_right_before_a_pause_of_the_sender_misses_nothing() {
    const LONG: Duration = Duration::from_secs(10);
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..2).for_each(|server| simulation.start(server, 2));
        simulation.run(Duration::from_secs(2));
        simulation.rule(1, 0, &Rule::cut());
        let received = Arc::new(AtomicUsize::new(0));
        let sink = Arc::clone(&received);
        simulation.on(1, LONG, async move |node| {
            let client =
                node.namespace("/").unwrap().connect(move |_| _ = sink.fetch_add(1, Ordering::Relaxed));
            client.join("room").unwrap();
            std::mem::forget(client);
        });
        simulation
            .on(0, LONG, async |node| _ = node.namespace("/").unwrap().to("room").emit("text").unwrap());
        simulation.freeze(0);
        simulation.rule(1, 0, &Rule::default());
        simulation.run(Duration::from_secs(2));
        simulation.thaw(0);
        simulation.run(LONG);
        assert_eq!(received.load(Ordering::Relaxed), 1);
    });
}

/// The sender does not learn of the join, and sends the room's message only once it considers the receiver silent. The receiver cannot hold
/// the other rooms back for that long: see "In everyday use" in `docs/exceptions.md`.
#[test]
fn a_join_during_a_one_way_failure_is_overtaken_but_misses_nothing() {
    const LONG: Duration = Duration::from_secs(10);
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..2).for_each(|server| simulation.start(server, 2));
        let received = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&received);
        let connect =
            async move |node: Node| node.namespace("/").unwrap().connect(move |text| sink.lock().push(text));
        let client = simulation.on(1, LONG, connect).unwrap();
        simulation.run(Duration::from_secs(2));
        simulation.rule(1, 0, &Rule::cut());
        let _client = simulation.on(1, LONG, async move |_| client.join("room").map(|()| client));
        simulation.on(0, LONG, async |node| {
            node.namespace("/").unwrap().to("room").emit("first").unwrap();
            node.namespace("/").unwrap().all().emit("second").unwrap();
        });
        simulation.run(Duration::from_secs(1));
        assert_eq!(*received.lock(), ["second"]);
        simulation.run(Duration::from_millis(3_300));
        assert_eq!(*received.lock(), ["second", "first"]);
    });
}

/// The peer gives up on the stalled server meanwhile, and emits nothing that it could miss.
#[test]
fn a_presence_watch_survives_a_long_stall_in_an_idle_cluster() {
    const LONG: Duration = Duration::from_secs(10);
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        (0..2).for_each(|server| simulation.start(server, 2));
        simulation.run(Duration::from_secs(2));
        let clients = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&clients);
        let watch = async move |node: Node| {
            let mut count = node.namespace("/").unwrap().presence("lobby").watch_count().await.unwrap();
            tokio::spawn(async move {
                while let Some(now) = count.next().await {
                    counted.store(now as usize, Ordering::Relaxed);
                }
            });
        };
        simulation.on(1, LONG, watch).unwrap();
        simulation.run(Duration::from_secs(1));
        simulation.freeze(1);
        simulation.run(Duration::from_secs(40));
        simulation.thaw(1);
        simulation.run(LONG);
        let join = async |node: Node| {
            let client = node.namespace("/").unwrap().connect(|_| {});
            client.join("lobby").unwrap();
            std::mem::forget(client);
        };
        simulation.on(0, LONG, join).unwrap();
        simulation.run(LONG);
        assert_eq!(clients.load(Ordering::Relaxed), 1);
    });
}

/// An application that allows each user one connection: a login disconnects the room of the user on all servers, and then joins it.
#[test]
#[ignore = "slow"]
fn a_login_ends_older_ones_and_no_newer_one() {
    const SERVERS: usize = 3;
    const SECOND: Duration = Duration::from_secs(1);
    seeded::play([1], |seed| {
        let (mut simulation, mut random) = (Simulation::new(seed, |_| {}), StdRng::seed_from_u64(seed));
        (0..SERVERS).for_each(|server| simulation.start(server, SERVERS));
        simulation.run(2 * SECOND);
        // Some packets take much longer than others.
        let delay = Duration::from_millis(15)..Duration::from_millis(18);
        for (from, to) in (0..SERVERS).flat_map(|from| (0..SERVERS).map(move |to| (from, to))) {
            simulation.rule(from, to, &Rule { reorder: 0.2, delay: delay.clone(), ..Rule::default() });
        }
        let users = (0..500).map(|user| {
            let logins = (0..4).map(|_| {
                let login = async move |node: Node| {
                    let (chat, room) = (node.namespace("/").unwrap(), format!("user {user}"));
                    chat.to(&room).disconnect().unwrap();
                    let client = chat.connect(|_| {});
                    client.join(&room).unwrap();
                    client
                };
                let client = simulation.on(random.random_range(0..SERVERS), SECOND, login).unwrap();
                // Later than the contract's bound: 15 ms of latency, 2 ms of drift, and 1 ms for each second in which all heartbeats are slow.
                // A reordered command takes up to 58 ms, so many still arrive after the next login.
                simulation.run(Duration::from_millis(random.random_range(28..44)));
                client
            });
            logins.collect::<Vec<_>>()
        });
        let users: Vec<_> = users.collect();
        simulation.run(SECOND);
        for (user, logins) in users.iter().enumerate() {
            let connected: Vec<bool> = logins.iter().map(Client::is_connected).collect();
            assert_eq!(connected, [false, false, false, true], "user {user}");
        }
    });
}

#[test]
fn a_command_reaches_clients_that_have_just_joined_although_one_direction_is_slower() {
    const SECOND: Duration = Duration::from_secs(1);
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |_| {});
        let delay = Duration::from_millis(40)..Duration::from_millis(41);
        simulation.rule(0, 1, &Rule { delay, ..Rule::default() });
        (0..2).for_each(|server| simulation.start(server, 2));
        simulation.run(3 * SECOND);
        for (joins, commands) in [(0, 1), (1, 0)] {
            let join = async move |node: Node| {
                let client = node.namespace("/").unwrap().connect(|_| {});
                client.join("room").unwrap();
                client
            };
            let client = simulation.on(joins, SECOND, join).unwrap();
            let command =
                async |node: Node| _ = node.namespace("/").unwrap().to("room").disconnect().unwrap();
            simulation.on(commands, SECOND, command).unwrap();
            simulation.run(SECOND);
            assert!(!client.is_connected(), "the client of server {joins}");
        }
    });
}

#[test]
fn backpressure_does_not_wait_for_a_lost_server() {
    seeded::play([1], |seed| {
        let mut simulation = Simulation::new(seed, |config| config.memory_bytes = 1 << 20);
        (0..3).for_each(|server| simulation.start(server, 3));
        simulation.run(Duration::from_secs(2));
        let connect = async |node: Node| std::mem::forget(node.namespace("/").unwrap().connect(|_| {}));
        simulation.on(2, Duration::from_secs(1), connect).unwrap();
        simulation.run(Duration::from_secs(1));
        simulation.freeze(2);
        let sends = async |node: Node| {
            let everyone = node.namespace("/").unwrap();
            for _ in 0..100 {
                everyone.all().emit_wait(vec![0; 10_000]).await.unwrap();
            }
        };
        assert!(
            simulation.on(0, Duration::from_secs(10), sends).is_some(),
            "it waits until the server is given up"
        );
    });
}

/// Multipath routes reorder packets. Reordering must not reduce the sending rate.
#[test]
fn reordered_packets_do_not_delay_a_large_message() {
    const BYTES: usize = 4 << 20;
    seeded::play([1], |seed| {
        let takes = |reorder| {
            let mut simulation = Simulation::new(seed, |_| {});
            (0..2).for_each(|server| simulation.start(server, 2));
            simulation.run(Duration::from_secs(2));
            let got = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&got);
            let connect = async move |node: Node| {
                let client = node.namespace("/").unwrap().connect(move |message: Bytes| {
                    counted.fetch_add(message.len(), Ordering::Relaxed);
                });
                std::mem::forget(client);
            };
            simulation.on(1, Duration::from_secs(1), connect).unwrap();
            let delay = Duration::from_millis(150);
            for (from, to) in [(0, 1), (1, 0)] {
                simulation.rule(from, to, &Rule { reorder, delay: delay..delay, ..Rule::default() });
            }
            simulation.run(Duration::from_secs(5));
            let emit = async |node: Node| {
                node.namespace("/").unwrap().all().emit(vec![7; BYTES]).unwrap();
            };
            simulation.on(0, Duration::from_secs(1), emit).unwrap();
            let begun = simulation.now();
            while got.load(Ordering::Relaxed) < BYTES {
                assert!(simulation.now() - begun < Duration::from_secs(300));
                simulation.run(Duration::from_millis(50));
            }
            simulation.now() - begun
        };
        let [in_order, reordered] = [0.0, 0.02].map(takes);
        println!("in order {in_order:?}, reordered {reordered:?}");
        assert!(reordered < 2 * in_order);
    });
}

/// By then the other server has no queue any more.
#[test]
fn every_kind_of_message_is_reported_as_lost_after_a_long_split() {
    seeded::play([1], |seed| {
        Cluster::simulate(Setup { servers: 5, seed, ..Setup::default() }, async |cluster: &mut Cluster| {
            cluster.isolate(4).await;
            cluster.sleep(Duration::from_secs(30)).await;
            let (other, timeout) = (|node: Node| node.namespace("/other").unwrap(), Duration::from_secs(1));
            cluster.on(0, async move |node| _ = other(node).all().emit_with_ack("?", timeout).unwrap()).await;
            cluster.on(1, async move |node| _ = other(node).all().disconnect().unwrap()).await;
            cluster.on(2, async move |node| _ = other(node).servers().emit("news", &1).unwrap()).await;
            cluster.heal().await;
            cluster.converged().await;
            let is_report = |what: &What| matches!(what, What::Gap { peer: 4, outgoing: true, .. });
            let reports = |server| {
                cluster.history().iter().any(|entry| entry.run.0 == server && is_report(&entry.what))
            };
            assert_eq!([0, 1, 2, 3].map(reports), [true, true, true, false]);
        });
    });
}
