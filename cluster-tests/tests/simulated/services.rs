//! Servers whose seed is one name for all of them, as with a headless Service: islands, wrong names, reused addresses and failure domains.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr};
use roomcast::status::{ClusterReport, DomainReport, Report};
use roomcast::{Node, NodeBuilder, Resolver};
use roomcast_testing::Rule;
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::{Service, Simulation};
use socketioxide::SocketIo;

use crate::reports::problems;
use crate::seeded;
use crate::status::{collect_report, set_between};

const SECOND: Duration = Duration::from_secs(1);
const SERVICE: &str = "peers";

#[derive(Default)]
struct Dns {
    /// The hosts of [`SERVICE`]. Each also has its own name, like `host-10.0.0.1`.
    hosts: Mutex<BTreeSet<IpAddr>>,
    outage: Mutex<Option<io::ErrorKind>>,
}

#[async_trait::async_trait]
impl Resolver for Dns {
    async fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let hosts = self.hosts.lock();
        let found = hosts.iter().filter(|ip| name == SERVICE || name == format!("host-{ip}"));
        let found: Vec<_> = found.map(|ip| SocketAddr::new(*ip, port)).collect();
        let error = self.outage.lock().or(found.is_empty().then_some(io::ErrorKind::NotFound));
        error.map_or(Ok(found), |kind| Err(kind.into()))
    }
}

struct Deployment {
    simulation: Simulation,
    dns: Arc<Dns>,
    seeds: Vec<String>,
    has_pods: bool,
}

impl Deployment {
    fn new(seed: u64) -> Self {
        let simulation = Simulation::new(seed, |_| {});
        Self { simulation, dns: Arc::default(), seeds: vec![format!("{SERVICE}:7946")], has_pods: true }
    }

    fn use_host_names(&mut self, servers: &[usize]) {
        self.seeds = servers.iter().map(|it| format!("host-{}", self.simulation.address(*it))).collect();
    }

    fn list(&mut self, servers: &[usize]) {
        self.dns.hosts.lock().extend(servers.iter().map(|server| self.simulation.address(*server).ip()));
    }

    fn unlist(&mut self, servers: &[usize]) {
        for server in servers {
            self.dns.hosts.lock().remove(&self.simulation.address(*server).ip());
        }
    }

    fn start(&mut self, servers: &[usize]) {
        self.list(servers);
        for server in servers {
            self.start_with(*server, |builder| builder);
        }
    }

    fn start_with(
        &mut self,
        server: usize,
        change: impl FnOnce(NodeBuilder) -> NodeBuilder + Send + 'static,
    ) {
        let dns = Arc::clone(&self.dns);
        let seeds = self.seeds.clone();
        let is_pod = self.has_pods;
        self.simulation.start_with(server, 0, move |it| change(it.seeds(seeds).resolver(dns).pod(is_pod)));
    }

    /// Starts servers with replay, on three nodes in turn.
    fn start_on_nodes(&mut self, servers: Range<usize>) {
        for server in servers {
            self.start_with(server, move |builder| builder.failure_domain(format!("node{}", server % 3)));
            self.simulation.on(server, SECOND, async |node| {
                let adapter = RoomcastAdapterCtr::new(&node).keep_missed();
                let (layer, io) =
                    SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
                io.ns("/", async || ()).await.unwrap();
                std::mem::forget((layer, io));
            });
        }
    }

    /// Ends a server so that its address is silent.
    fn vanish(&mut self, server: usize) {
        self.simulation.firewall(server);
        self.simulation.kill(server);
    }

    fn run(&mut self, seconds: u32) {
        self.simulation.run(seconds * SECOND);
    }

    fn cut(&mut self, side: &[usize], other_side: &[usize]) {
        set_between(&mut self.simulation, side, other_side, &Rule::cut());
    }

    fn heal(&mut self, side: &[usize], other_side: &[usize]) {
        set_between(&mut self.simulation, side, other_side, &Rule::default());
    }

    fn read<T: Send + 'static>(&mut self, server: usize, read: fn(&Node) -> T) -> T {
        self.simulation.on(server, SECOND, async move |node| read(&node)).unwrap()
    }

    fn links(&mut self, server: usize) -> usize {
        self.read(server, |node| node.members().iter().skip(1).filter(|member| member.linked).count())
    }

    fn is_ready_within(&mut self, server: usize, time: Duration) -> bool {
        self.simulation.on(server, time, async |node| node.ready().await).is_some()
    }

    fn report(&mut self, server: usize) -> Arc<ClusterReport> {
        collect_report(&mut self.simulation, server)
    }
}

#[test]
fn an_island_waits_and_then_reports_the_firewall() {
    seeded::play([1], |seed| {
        for (has_pods, apart) in [(true, 0), (true, 12), (false, 0)] {
            let mut pods = Deployment { has_pods, ..Deployment::new(seed) };
            pods.start(&[0]);
            pods.cut(&[0], &[1, 2]);
            pods.start(&[1]);
            pods.run(apart);
            pods.start(&[2]);
            pods.run(29 - apart);
            for server in [1, 2] {
                let reason = pods.read(server, Node::why_not_ready).expect("it waits");
                assert!(reason.contains("firewall") && reason.contains("10.0.0.1"), "{reason}");
            }
            pods.run(2);
            assert!(pods.read(1, Node::is_ready) && pods.read(2, Node::is_ready));
            let report = pods.report(2);
            assert_eq!(problems(&report), ["seed s1 s2"]);
            assert!(report.problems[0].message.contains("firewall"), "{report:?}");
            pods.heal(&[0], &[1, 2]);
            pods.run(10);
            assert_eq!((pods.links(2), pods.report(2).healthy), (2, true));
        }
    });
}

#[test]
fn an_island_is_ready_once_the_silent_host_responds_or_leaves_the_dns() {
    seeded::play([1], |seed| {
        for responds in [true, false] {
            let mut pods = Deployment::new(seed);
            pods.cut(&[0], &[1, 2]);
            pods.start(&[0, 1, 2]);
            assert!(!pods.is_ready_within(1, 7 * SECOND));
            if responds {
                pods.heal(&[0], &[1, 2]);
            } else {
                pods.unlist(&[0]);
            }
            assert!(pods.is_ready_within(1, 6 * SECOND));
            assert_eq!(pods.links(1), 1 + usize::from(responds));
            pods.run(6);
            assert_eq!(problems(&pods.report(1)), [""; 0]);
        }
    });
}

/// Each new pod reaches only the old pod of its node. Without the split, the cached addresses of the old pods are no problem.
#[test]
fn a_rollout_does_not_hide_a_split() {
    seeded::play([1], |seed| {
        for is_split in [true, false] {
            let mut pods = Deployment::new(seed);
            pods.start(&[0, 1]);
            pods.run(31);
            if is_split {
                pods.cut(&[0, 2], &[1, 3]);
            }
            pods.run(10);
            pods.start(&[2, 3]);
            assert!(pods.is_ready_within(2, 2 * SECOND));
            pods.simulation.firewall(0);
            pods.simulation.firewall(1);
            pods.simulation.leave_together(&[0, 1]);
            pods.run(8);
            let expected = Vec::from_iter(is_split.then_some("seed s2"));
            assert_eq!(problems(&pods.report(2)), expected);
            pods.unlist(&[0, 1]);
            pods.run(6);
            assert_eq!(problems(&pods.report(2)), expected);
        }
    });
}

/// The third pod has its address, but no process yet. The unused ports are silent.
#[test]
fn a_first_deploy_waits_for_no_closed_or_unused_port() {
    seeded::play([1], |seed| {
        for ports in ["7946", "7946-7949"] {
            let mut pods = Deployment { seeds: vec![format!("{SERVICE}:{ports}")], ..Deployment::new(seed) };
            pods.start(&[2]);
            pods.simulation.kill(2);
            pods.run(1);
            pods.start(&[0, 1]);
            assert!(pods.is_ready_within(0, SECOND * 3 / 2), "{ports}");
        }
    });
}

#[test]
fn a_first_deploy_on_named_machines_does_not_wait_for_one_that_is_off() {
    seeded::play([1], |seed| {
        let mut machines = Deployment { has_pods: false, ..Deployment::new(seed) };
        machines.use_host_names(&[0, 1, 2]);
        machines.list(&[2]);
        machines.start(&[0, 1]);
        assert!(machines.is_ready_within(0, SECOND * 3 / 2));
    });
}

#[test]
fn replacements_do_not_wait_for_the_listed_pods_of_a_failed_node() {
    seeded::play([1], |seed| {
        for later in [8, 120] {
            let mut pods = Deployment::new(seed);
            pods.start(&[0, 1]);
            pods.run(3);
            pods.vanish(1);
            pods.run(later);
            pods.start(&[2, 3]);
            assert!(pods.is_ready_within(2, 2 * SECOND), "after {later} s");
        }
    });
}

#[test]
fn a_wrong_service_name_is_a_problem_until_it_lists_the_pod() {
    seeded::play([1], |seed| {
        for (exists, text) in [(false, "the DNS does not know peers"), (true, "peers leads to no server")] {
            let mut pods = Deployment::new(seed);
            if exists {
                pods.start(&[1]);
                pods.simulation.kill(1);
            }
            pods.start_with(0, |builder| builder);
            assert!(pods.is_ready_within(0, 41 * SECOND));
            let report = pods.report(0);
            assert_eq!(problems(&report), ["seed s0"]);
            assert!(report.problems[0].message.contains(text), "{report:?}");
            pods.list(&[0]);
            pods.run(3);
            assert_eq!(problems(&pods.report(0)), [""; 0]);
        }
    });
}

#[test]
fn seeds_may_omit_a_pod_and_name_one_that_does_not_exist() {
    seeded::play([1], |seed| {
        let mut pods = Deployment::new(seed);
        pods.use_host_names(&[0, 2]);
        pods.start(&[0, 1]);
        pods.run(50);
        assert_eq!((pods.links(1), pods.report(1).healthy), (1, true));
    });
}

#[test]
fn a_dropped_address_is_not_dialled_until_it_is_listed_again() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Case {
        Service,
        NeverListed,
        NoPods,
        HostNames,
    }

    seeded::play([1], |seed| {
        for case in [Case::Service, Case::NeverListed, Case::NoPods, Case::HostNames] {
            let mut pods = Deployment { has_pods: case != Case::NoPods, ..Deployment::new(seed) };
            if case == Case::HostNames {
                pods.use_host_names(&[0, 1]);
            }
            if case != Case::NeverListed {
                pods.list(&[1]);
            }
            pods.start(&[0]);
            pods.start_with(1, |builder| builder);
            pods.run(5);
            assert_eq!(pods.links(0), 1);
            pods.vanish(1);
            pods.unlist(&[1]);
            pods.run(15);
            pods.simulation.start_with(1, 0, |builder| builder.id("staging"));
            pods.run(80);
            *pods.dns.outage.lock() = Some(io::ErrorKind::TimedOut);
            pods.run(25);
            assert_eq!(pods.links(0), 0, "{case:?}");
            *pods.dns.outage.lock() = None;
            pods.list(&[1]);
            pods.run(3);
            assert_eq!(pods.links(0), 1, "{case:?}");
        }
    });
}

#[test]
fn the_sides_of_a_long_partition_meet_during_a_dns_outage_or_with_one_side_dropped() {
    seeded::play([1], |seed| {
        for outage in [Some(io::ErrorKind::TimedOut), Some(io::ErrorKind::NotFound), None] {
            let mut pods = Deployment::new(seed);
            pods.start(&[0, 1]);
            pods.run(3);
            pods.cut(&[0], &[1]);
            *pods.dns.outage.lock() = outage;
            pods.unlist(&[1]);
            pods.run(90);
            pods.heal(&[0], &[1]);
            pods.run(8);
            assert_eq!((pods.links(0), problems(&pods.report(0))), (1, vec![]), "{outage:?}");
        }
    });
}

#[test]
fn servers_that_no_seed_has_listed_meet_after_a_long_partition() {
    seeded::play([1], |seed| {
        let mut machines = Deployment { has_pods: false, ..Deployment::new(seed) };
        machines.use_host_names(&[0]);
        machines.start(&[0, 1, 2]);
        machines.run(3);
        machines.simulation.leave(0);
        machines.cut(&[1], &[2]);
        machines.run(90);
        machines.heal(&[1], &[2]);
        machines.run(25);
        assert_eq!(machines.links(1), 1);
    });
}

#[test]
fn terminating_pods_restore_their_link_after_the_dns_has_dropped_them() {
    seeded::play([1], |seed| {
        for (dropped, leaving) in [(&[1][..], 1), (&[1], 0), (&[0, 1], 1)] {
            let mut pods = Deployment::new(seed);
            pods.start(&[0, 1]);
            pods.run(3);
            pods.list(&[2]);
            pods.unlist(dropped);
            pods.run(8);
            pods.cut(&[0], &[1]);
            pods.read(leaving, Node::leave);
            pods.run(12);
            assert_eq!(pods.links(0), 0);
            pods.heal(&[0], &[1]);
            pods.run(5);
            assert_eq!(pods.links(0), 1, "{dropped:?} dropped, {leaving} leaving");
        }
    });
}

#[test]
fn reports_group_servers_by_failure_domain_and_note_a_single_one() {
    fn groups(domains: &[DomainReport]) -> Vec<String> {
        domains.iter().map(|domain| format!("{}: {}", domain.name, domain.servers.join(" "))).collect()
    }

    seeded::play([1], |seed| {
        let mut pods = Deployment::new(seed);
        pods.list(&[0, 2]);
        for server in [0, 2] {
            pods.start_with(server, |builder| builder.failure_domain("one"));
        }
        pods.run(2);
        let report = pods.report(0);
        assert!(report.healthy && report.notes[0].contains("share one failure domain, one"), "{report:?}");
        let own = pods.read(0, Report::collect);
        assert_eq!((own.failure_domains, &own.notes), (1, &report.notes));

        pods.list(&[1]);
        pods.start_with(1, |builder| builder.failure_domain("two"));
        pods.run(2);
        let expected = ["one: s0 s2", "two: s1"];
        let own = pods.read(0, Report::collect);
        assert_eq!(groups(&own.domains), expected);
        assert_eq!(own.failure_domains, 2);
        pods.cut(&[0, 2], &[1]);
        for seconds in [0, 80] {
            pods.run(seconds);
            let report = pods.report(0);
            assert_eq!(groups(&report.domains), expected, "after {seconds} s");
            assert_eq!(report.notes, [""; 0]);
        }
    });
}

#[test]
fn a_fence_is_reported_until_the_dns_lists_only_linked_pods() {
    seeded::play([1], |seed| {
        let mut pods = Deployment::new(seed);
        pods.list(&[0, 1, 2]);
        pods.start_on_nodes(0..3);
        pods.run(5);
        pods.vanish(1);
        pods.vanish(2);
        pods.run(30);
        let own = pods.read(0, Report::collect);
        assert_eq!((own.fenced, own.why_not_ready, own.failure_domains), (true, None, 1));
        assert_eq!(problems(&pods.report(0))[0], "fenced s0");
        pods.unlist(&[1, 2]);
        pods.run(20);
        assert!(!pods.read(0, Report::collect).fenced);
    });
}

#[test]
fn pods_that_a_cache_has_hidden_fence_only_if_they_still_run() {
    seeded::play([1], |seed| {
        for still_run in [false, true] {
            let mut pods = Deployment::new(seed);
            pods.list(&[0]);
            pods.start_on_nodes(0..3);
            pods.run(5);
            pods.cut(&[0, 3], &[1, 2]);
            pods.run(30);
            pods.list(&[3]);
            pods.start_on_nodes(3..4);
            pods.run(2);
            assert_eq!([0, 3].map(|it| pods.read(it, Report::collect).fenced), [true; 2]);
            if still_run {
                pods.list(&[1, 2]);
            }
            pods.run(30);
            assert_eq!([0, 3].map(|it| pods.read(it, Report::collect).fenced), [still_run; 2]);
        }
    });
}

#[test]
fn a_scale_down_that_kills_the_other_pods_fences_nobody() {
    seeded::play([1], |seed| {
        let mut pods = Deployment::new(seed);
        pods.list(&[0, 1, 2]);
        pods.start_on_nodes(0..3);
        // A second worker, on a port that the seeds lack.
        pods.simulation.place_beside(4, 1);
        pods.start_on_nodes(4..5);
        pods.run(5);
        [1, 2, 4].into_iter().for_each(|server| pods.vanish(server));
        pods.unlist(&[1, 2]);
        for _ in 0..30 {
            pods.run(1);
            assert!(!pods.read(0, Report::collect).fenced);
        }
    });
}

/// Starts servers outside Kubernetes, whose seed name answers with one random record.
fn with_capped_answers(seed: u64, servers: usize) -> Deployment {
    let mut hosts = Deployment { has_pods: false, ..Deployment::new(seed) };
    hosts.simulation.use_service(Service::with_max_records(1));
    for server in 0..servers {
        hosts.simulation.start(server, 0);
        // The first one waits to be dialled.
        assert!(hosts.is_ready_within(server, if server == 0 { 4 * SECOND } else { 3 * SECOND }));
        assert_eq!(hosts.links(server), server, "a new server is not ready alone");
    }
    hosts
}

#[test]
fn a_capped_answer_makes_no_server_the_first_and_hides_no_partition() {
    seeded::play(1..=3, |seed| {
        let mut hosts = with_capped_answers(seed, 3);
        hosts.run(40);
        hosts.cut(&[0], &[1, 2]);
        hosts.run(70);
        for _ in 0..4 {
            hosts.run(5);
            assert_eq!(problems(&hosts.report(0)), ["unreachable s1 s2"]);
        }
        hosts.heal(&[0], &[1, 2]);
        hosts.run(25);
        assert_eq!(hosts.links(0), 2);
    });
}
