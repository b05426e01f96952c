//! Every scenario with simulated servers. More seeds: `just sim`.

use std::cell::RefCell;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::{Client, Event, Member, MemberState, Node};
use roomcast_testing::backend::Backend;
use roomcast_testing::scenarios::{ALL, Scenario};
use roomcast_testing::simulation::Simulation;
use roomcast_testing::{Cluster, Rule, Setup};

macro_rules! simulated {
    ($($name:ident),* $(,)?) => {
        $(#[test]
        fn $name() {
            Scenario::find(stringify!($name)).expect("it is in the table").simulate(1);
        })*

        #[test]
        fn every_scenario_is_played() {
            let names: Vec<&str> = ALL.iter().map(|scenario| scenario.name).collect();
            assert_eq!(names, [$(stringify!($name)),*]);
        }
    };
}

simulated!(
    calm,
    two_places,
    split,
    one_way,
    bridge,
    flapping,
    long_split,
    heard_again,
    minutes,
    half_open,
    lossy,
    disorder,
    slow_way,
    overload,
    many_rooms,
    frozen,
    paused,
    long_frozen,
    killed,
    gone,
    restart_in_split,
    rolling_restart,
    fleet,
    all_at_once,
    new_addresses,
    clocks_ahead,
    slewed_clocks,
    clock_back,
    start_beside_dead,
    many_restarts,
    chaos,
);

thread_local! {
    /// What the servers log whose simulation runs on this thread.
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

struct Log;

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Servers that start at the same time dial each other at the same time.
#[test]
fn a_healthy_start_logs_nothing_that_alarms() {
    // For all threads: what only one thread logs may be lost while others begin.
    tracing_subscriber::fmt().with_env_filter("roomcast=info").with_ansi(false).with_writer(|| Log).init();
    for seed in 4..=8 {
        LOG.take();
        let start = async |cluster: &mut Cluster| {
            cluster.sleep(Duration::from_secs(2)).await;
            let log = String::from_utf8(LOG.take()).unwrap();
            assert_eq!(log.matches("link up").count(), 5 * 4, "seed {seed}:\n{log}");
            let alarms = ["WARN", "ERROR", "link down", "suspect"];
            let is_alarming = |line: &&str| alarms.iter().any(|alarm| line.contains(alarm));
            let alarming: Vec<_> = log.lines().filter(is_alarming).collect();
            assert!(alarming.is_empty(), "seed {seed}:\n{}", alarming.join("\n"));
        };
        Cluster::simulate(Setup { servers: 5, seed, ..Setup::default() }, start);
    }
}

/// By gossip alone, each server would suspect another one about every 20 s, because servers gossip rarely in a calm cluster.
#[test]
fn a_calm_cluster_suspects_nobody() {
    const SERVERS: usize = 12;
    let mut simulation = Simulation::new(1, |_| {});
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
}

/// One that has just started, too, lets the new run in before it hears of the earlier one.
#[test]
fn a_server_whose_clock_went_back_meets_a_new_one() {
    const SERVERS: usize = 3;
    for ms in (0..60).step_by(10) {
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
    }
}

/// The link has ended because the other server stood still for long. What waits for it still arrives, or is reported as lost.
#[test]
fn a_server_that_leaves_waits_for_a_lost_link() {
    const LONG: Duration = Duration::from_secs(10);
    for is_back in [true, false] {
        let mut simulation = Simulation::new(1, |_| {});
        (0..3).for_each(|server| simulation.start(server, 2));
        simulation.run(Duration::from_secs(2));
        let heard = Arc::new(AtomicUsize::new(0));
        let hears = Arc::clone(&heard);
        simulation.on(1, LONG, async move |node| {
            let client =
                node.namespace("/").unwrap().connect(move |_| _ = hears.fetch_add(1, Ordering::Relaxed));
            std::mem::forget(client);
        });
        simulation.run(Duration::from_secs(1));
        simulation.freeze(1);
        simulation.run(Duration::from_secs(5));
        if is_back {
            simulation.thaw(1);
        }
        // Nothing that waits for this one may keep the others waiting.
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
        assert_eq!((heard.load(Ordering::Relaxed), lost), if is_back { (1, Some(0)) } else { (0, Some(1)) });
    }
}

/// The sender hears of the join only after the pause. The message keeps its time, so it does not seem older than the join.
#[test]
fn a_join_right_before_a_pause_of_the_sender_misses_nothing() {
    const LONG: Duration = Duration::from_secs(10);
    let mut simulation = Simulation::new(1, |_| {});
    (0..2).for_each(|server| simulation.start(server, 2));
    simulation.run(Duration::from_secs(2));
    simulation.rule(1, 0, &Rule::cut());
    let heard = Arc::new(AtomicUsize::new(0));
    let hears = Arc::clone(&heard);
    simulation.on(1, LONG, async move |node| {
        let client = node.namespace("/").unwrap().connect(move |_| _ = hears.fetch_add(1, Ordering::Relaxed));
        client.join("room").unwrap();
        std::mem::forget(client);
    });
    simulation.on(0, LONG, async |node| _ = node.namespace("/").unwrap().to("room").emit("text").unwrap());
    simulation.freeze(0);
    simulation.rule(1, 0, &Rule::default());
    simulation.run(Duration::from_secs(2));
    simulation.thaw(0);
    simulation.run(LONG);
    assert_eq!(heard.load(Ordering::Relaxed), 1);
}

/// The other server gives it up meanwhile, and nothing is said that it could miss.
#[test]
fn a_watch_goes_on_after_a_long_pause_of_a_calm_cluster() {
    const LONG: Duration = Duration::from_secs(10);
    let mut simulation = Simulation::new(1, |_| {});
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
}

/// An application that allows each user one connection: a login disconnects the room of the user on all servers, and then joins it.
#[test]
fn a_login_ends_older_ones_and_no_newer_one() {
    const SERVERS: usize = 3;
    const SECOND: Duration = Duration::from_secs(1);
    let (mut simulation, mut random) = (Simulation::new(1, |_| {}), StdRng::seed_from_u64(1));
    (0..SERVERS).for_each(|server| simulation.start(server, SERVERS));
    simulation.run(2 * SECOND);
    // The servers are further from each other than from the clients, and some packets take much longer than others.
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
            // The client hears that it is connected, and connects to the next server.
            simulation.run(Duration::from_millis(random.random_range(8..30)));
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
}

#[test]
fn a_sender_that_waits_for_room_does_not_wait_for_a_lost_server() {
    let mut simulation = Simulation::new(1, |config| config.memory_bytes = 1 << 20);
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
}

/// Routes with several ways reorder packets. Such a packet is no reason to send more slowly.
#[test]
fn reordered_packets_do_not_delay_a_large_message() {
    const BYTES: usize = 4 << 20;
    let takes = |reorder| {
        let mut simulation = Simulation::new(1, |_| {});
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
}
