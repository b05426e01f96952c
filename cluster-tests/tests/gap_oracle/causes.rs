//! The log and the cluster report explain why clients are told "lost".

use roomcast::status::ClusterReport;

use super::broken_links::place;
use super::world::World;
use super::{SECOND, directed};
use crate::logs;

/// The kind, the sorted servers and the reporters of each cause.
async fn reported(world: &mut World<'_>, server: usize) -> Vec<String> {
    let report = world.cluster.on(server, async |node| ClusterReport::collect(&node).await).await;
    let mut lines = Vec::new();
    for mut cause in report.incomplete_causes.iter().cloned() {
        cause.servers.sort();
        lines.push(format!(
            "{} of {} by {}",
            cause.kind,
            cause.servers.join(" "),
            cause.reported_by.join(" ")
        ));
    }
    lines.sort();
    lines
}

#[test]
fn one_crash_leaves_no_cause_and_a_second_one_names_both_servers() {
    directed(async |world| {
        logs::capture("roomcast::engine::replay=info");
        place(world).await;
        world.kill(0).await;
        world.run(5 * SECOND).await;
        assert_eq!((reported(world, 2).await, logs::take()), (Vec::new(), String::new()));
        world.kill(1).await;
        world.run(10 * SECOND).await;
        assert_eq!(reported(world, 2).await, ["second_end of s0 s1 by s2"]);
        let log = logs::take();
        assert!(log.lines().count() == 1 && log.contains("node=s2 cause=second_end servers=s0,s1"), "{log}");
    });
}

#[test]
fn each_server_warns_once_of_a_silent_one_and_the_report_lists_it_once() {
    directed(async |world| {
        logs::capture("roomcast::engine::replay=warn");
        place(world).await;
        world.evict(0).await;
        world.run(60 * SECOND).await;
        assert_eq!(reported(world, 2).await, ["silent of s0 by s1 s2"]);
        let log = logs::take();
        assert_eq!(log.matches("cause=silent servers=s0").count(), 2, "{log}");
    });
}

#[test]
fn a_broken_link_is_reported_by_its_two_servers() {
    directed(async |world| {
        place(world).await;
        let silence = world.break_link(0, 1).await;
        world.run(25 * SECOND).await;
        assert_eq!(reported(world, 2).await, ["broken_link of s0 by s1", "broken_link of s1 by s0"]);
        world.resume(silence).await;
        world.run(10 * SECOND).await;
    });
}
