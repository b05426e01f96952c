//! Container hosts: each host's DNS and deploy, with addresses that vanish. The oracle judges every verdict, and each scene says whether
//! clients may have to reload, and when the cluster report is healthy.

use std::time::Duration;

use roomcast::MissingReason;
use roomcast_testing::agent::id;
use roomcast_testing::simulation::Service;

use super::domains::{GIVEN_UP, assert_nobody_reloads, is_complete_on, leave, post};
use super::reports::Reports;
use super::world::{self, World};
use super::{SECOND, go_away, reconnect};
use crate::{logs, seeded};

#[derive(Clone, Copy)]
struct Host {
    name: &'static str,
    dns: Service,
    deploy: Deploy,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Deploy {
    /// All servers stop before the new ones start.
    Recreate,
    /// One server at a time stops, and is then replaced.
    StopFirst,
    /// All new servers start, and then all old ones stop.
    NewFirst,
}

#[derive(Debug, Clone, Copy)]
enum Scene {
    Deploy,
    ScaleDown,
    Crash,
    KilledInShutdown,
    Partition,
}

const SCENES: [Scene; 5] =
    [Scene::Deploy, Scene::ScaleDown, Scene::Crash, Scene::KilledInShutdown, Scene::Partition];
const UNCAPPED: usize = 256;
/// Within this time after a crash, the cluster is healthy again.
const RECOVERED: Duration = Duration::from_secs(120);

const COMPOSE: Host = Host { name: "Compose", dns: dns(UNCAPPED, 0, 0), deploy: Deploy::Recreate };
const SWARM: Host = Host {
    name: "Swarm",
    dns: Service { lists_own_side: true, ..dns(UNCAPPED, 5, 0) },
    deploy: Deploy::StopFirst,
};
const ECS: Host = Host { name: "ECS", dns: dns(8, 15, 20), deploy: Deploy::NewFirst };
const ECS_WEIGHTED: Host = Host { name: "ECS, weighted", dns: dns(1, 15, 20), deploy: Deploy::NewFirst };
const EC2: Host = Host { name: "EC2 group", dns: dns(UNCAPPED, 0, 30), deploy: Deploy::StopFirst };
const FLY: Host = Host { name: "Fly.io", dns: dns(UNCAPPED, 2, 5), deploy: Deploy::StopFirst };
const RAILWAY: Host = Host { name: "Railway", dns: dns(UNCAPPED, 2, 5), deploy: Deploy::NewFirst };
const RENDER: Host = Host { name: "Render", dns: dns(UNCAPPED, 8, 10), deploy: Deploy::NewFirst };
const HOSTS: [Host; 8] = [COMPOSE, SWARM, ECS, ECS_WEIGHTED, EC2, FLY, RAILWAY, RENDER];

const fn dns(max_records: usize, listing_delay_s: u64, removal_delay_s: u64) -> Service {
    Service {
        listing_delay: Duration::from_secs(listing_delay_s),
        removal_delay: Duration::from_secs(removal_delay_s),
        has_containers: true,
        ..Service::with_max_records(max_records)
    }
}

/// Any 40 consecutive seeds play each scene on each host.
#[test]
#[ignore = "slow"]
fn every_container_host_plays_every_scene() {
    seeded::play_and_sum(0..(HOSTS.len() * SCENES.len()) as u64, |seed| {
        let index = seed as usize;
        play(seed, HOSTS[index % HOSTS.len()], SCENES[index / HOSTS.len() % SCENES.len()])
    });
}

#[test]
fn a_container_crashes_behind_a_late_and_capped_dns() {
    seeded::play_and_sum([2], |seed| play(seed, ECS_WEIGHTED, Scene::Crash));
}

#[test]
fn a_dns_that_lists_only_its_side_of_a_partition_ends_no_fence() {
    seeded::play_and_sum([2], |seed| play(seed, SWARM, Scene::Partition));
}

#[test]
fn both_sides_report_a_partition_while_the_dns_lists_all_containers() {
    seeded::play_and_sum([2], |seed| play(seed, FLY, Scene::Partition));
}

/// Without named domains, only the restart shows that the server has ended.
#[test]
fn a_restart_ends_a_server_that_was_killed_during_its_shutdown() {
    seeded::play_and_sum([2], |seed| {
        logs::capture("roomcast=warn");
        world::play(seed, async |world| {
            (world.rate, world.flush_rate) = (10, 100);
            world.run(2 * SECOND).await;
            world.drain(1);
            world.drained().await;
            world.start(1, 0).await;
            world.run(8 * SECOND).await;
            assert!(!logs::take().contains("grace period"), "a finished shutdown gives no warning");
            go_away(world).await;
            leave(world, 0).await;
            world.evict(0).await;
            world.run(9 * SECOND).await;
            assert_eq!(logs::take().matches("grace period").count(), 2, "one warning on each other server");
            world.start(0, 0).await;
            world.run(2 * SECOND).await;
            assert_nobody_reloads(world).await;
        })
    });
}

/// Every scene begins with three servers that start together.
fn play(seed: u64, host: Host, scene: Scene) -> super::tally::Tally {
    eprintln!("{}: {scene:?}", host.name);
    world::play_with_service(seed, &[], Some(host.dns), async |world| {
        (world.rate, world.flush_rate) = (10, 100);
        world.run(3 * SECOND).await;
        assert_nobody_reloads(world).await;
        go_away(world).await;
        let (reports, first, began) = (Reports::default(), world.serving(), world.now());
        reports.watch(world, &first).await;
        match scene {
            Scene::Deploy => deploy(world, host.deploy, &reports).await,
            Scene::ScaleDown => {
                for server in [0, 1] {
                    stop(world, &[server]).await;
                    world.run(2 * SECOND).await;
                }
            }
            Scene::Crash | Scene::KilledInShutdown => {
                if matches!(scene, Scene::KilledInShutdown) {
                    leave(world, 0).await;
                }
                world.evict(0).await;
                world.run(2 * SECOND).await;
                start(world, &[3], &reports).await;
                world.run(GIVEN_UP).await;
            }
            Scene::Partition => return partition(world, host.dns, &reports).await,
        }
        if matches!(scene, Scene::Deploy) && host.deploy == Deploy::Recreate {
            assert_ne!(reconnect(world, 0).await, [""; 0], "no log has survived");
        } else {
            assert_nobody_reloads(world).await;
        }
        world.assert_recovers().await;
        let has_crashed = matches!(scene, Scene::Crash | Scene::KilledInShutdown);
        if has_crashed {
            world.run(began + RECOVERED - world.now()).await;
            reports.take();
        }
        // This outlasts the time for which a stale DNS record is excused.
        world.run(60 * SECOND).await;
        for report in reports.take() {
            assert!(report.healthy, "{report:?}");
            assert_eq!(report.incidents.iter().any(|it| it.kind == "crashed"), has_crashed, "{report:?}");
        }
    })
}

async fn deploy(world: &mut World<'_>, deploy: Deploy, reports: &Reports) {
    let (old, new) = (world.serving(), world.unused());
    match deploy {
        Deploy::Recreate => {
            stop(world, &old).await;
            start(world, &new, reports).await;
        }
        Deploy::StopFirst => {
            for (old, new) in old.into_iter().zip(new) {
                stop(world, &[old]).await;
                start(world, &[new], reports).await;
                world.run(SECOND).await;
            }
        }
        Deploy::NewFirst => {
            start(world, &new, reports).await;
            world.run(SECOND).await;
            stop(world, &old).await;
        }
    }
}

async fn start(world: &mut World<'_>, servers: &[usize], reports: &Reports) {
    world.start_together(servers).await;
    reports.watch(world, servers).await;
}

/// Shuts servers down, and takes their addresses away.
async fn stop(world: &mut World<'_>, servers: &[usize]) {
    for server in servers {
        world.drain(*server);
    }
    world.drained().await;
    for server in servers {
        world.cluster.readdress(*server).await;
    }
}

/// The lone server is fenced, whatever the DNS says, and the others go on. They can tell that from a crash only while the DNS lists it.
async fn partition(world: &mut World<'_>, dns: Service, reports: &Reports) {
    let silence = world.isolate(0).await;
    world.run(3 * SECOND).await;
    reports.take();
    world.run(GIVEN_UP).await;
    for _ in 0..3 {
        assert_eq!(post(world, 0).await, Some(MissingReason::Fenced));
        world.run(5 * SECOND).await;
    }
    let rate = std::mem::take(&mut world.rate);
    world.run(RECOVERED).await;
    world.rate = rate;
    let stays_listed = !dns.lists_own_side && dns.max_records >= world.serving().len();
    for report in reports.take().iter().filter(|report| stays_listed || report.node == id(0)) {
        assert!(!report.healthy, "{report:?}");
    }
    world.resume(silence).await;
    world.cluster.converged().await;
    world.run(5 * SECOND).await;
    world.assert_recovers().await;
    reconnect(world, 0).await;
    assert!(is_complete_on(world, 0, 0).await);
}
