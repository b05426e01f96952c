//! The status of a server, and of its cluster.

use roomcast::status::{router, serve, serve_on};

use super::*;

pub async fn endpoint(node: &Node) -> io::Result<SocketAddr> {
    let app: Router = router(node);
    let _: Router = Router::new().nest("/cluster", app);
    let _: StatusServer = serve(node, "127.0.0.1:9001").await?;
    let _: StatusServer = serve_on(node, TcpListener::bind("127.0.0.1:9001").await?)?;
    let server: StatusServer = serve(node, SocketAddr::from(([127, 0, 0, 1], 0))).await?;
    Ok(server.local_addr())
}

pub fn report(node: &Node) -> serde_json::Result<Report> {
    let report: Report = Report::collect(node);
    let _: [&String; 3] = [&report.cluster, &report.node, &report.version];
    let _: [u64; 2] = [report.started_unix_ms, report.certificate_expires_unix_ms];
    let _: (&Option<String>, bool, bool) = (&report.why_not_ready, report.draining, report.conflict);
    let _: (&Vec<MemberReport>, &Vec<LinkReport>) = (&report.members, &report.links);
    let _: (&Vec<SeedReport>, MemoryReport) = (&report.seeds, report.memory);
    let _: [u64; 2] = [report.requests_asked, report.requests_answering];
    let _: [u64; 2] = [report.emitters, report.gossip_nodes];
    let _: [&BTreeMap<String, u64>; 2] = [&report.counters, &report.member_changes];
    let _: [u64; 4] = [report.failure_domains, report.replay_domains, report.forwarded_clients, report.keys];
    let _: (bool, &Vec<DomainReport>, &Vec<String>) = (report.fenced, &report.domains, &report.notes);
    report.members.iter().for_each(member);
    report.links.iter().for_each(link);
    report.seeds.iter().for_each(seed);
    let _: [u64; 3] = [report.memory.used, report.memory.limit, report.memory.recent];
    let _: [u64; 3] = [report.memory.missed, report.memory.clients, report.memory.clients_limit];
    serde_json::from_str(&serde_json::to_string(&report)?)
}

fn member(member: &MemberReport) {
    let _: [&String; 3] = [&member.id, &member.address, &member.state];
    let _: [u64; 2] = [member.incarnation, member.since_ms_ago];
    let _: [u64; 2] = [member.clients, member.rooms];
    let _: &Option<String> = &member.failure_domain;
}

fn link(link: &LinkReport) {
    let _: ([&String; 2], u64) = ([&link.peer, &link.state], link.incarnation);
    let _: [Option<u64>; 2] = [link.round_trip_us, link.uptime_ms];
    let _: &Option<String> = &link.version;
    let _: [u64; 3] = [link.links, link.rooms, link.unordered];
    let _: [u64; 3] = [link.queue_frames, link.queue_bytes, link.queue_age_ms];
    let _: [&BTreeMap<String, Traffic>; 2] = [&link.sent, &link.received];
    let _: [u64; 2] = [link.volatile_sent, link.volatile_received];
    let _: [u64; 3] = [link.duplicates, link.lost_sent, link.lost_received];
    let _: &BTreeMap<String, u64> = &link.drops;
    let _: Vec<[u64; 2]> = link.sent.values().map(|traffic| [traffic.frames, traffic.bytes]).collect();
}

fn seed(seed: &SeedReport) {
    let _: (&String, &Option<String>, &Vec<String>) = (&seed.source, &seed.last_error, &seed.addresses);
}

pub async fn cluster(node: &Node) -> (Vec<Problem>, Vec<ServerReport>) {
    let report: Arc<ClusterReport> = ClusterReport::collect(node).await;
    let report = Arc::unwrap_or_clone(report);
    let _: [String; 2] = [report.cluster, report.node];
    let _: u64 = report.time_unix_ms;
    let _: (bool, Vec<String>) = (report.healthy, report.missing);
    let _: (Vec<Incident>, Outcomes) = (report.incidents, report.outcomes);
    let _: (Vec<DomainReport>, Vec<String>) = (report.domains, report.notes);
    let _: (Vec<IncompleteCause>, Option<Assessment>) = (report.incomplete_causes, report.assessment);
    (report.problems, report.servers)
}

pub fn problem(problem: Problem) -> (String, Vec<String>, String, u64) {
    (problem.kind, problem.servers, problem.message, problem.since_unix_ms)
}

pub fn server(server: ServerReport) -> (Option<ServerMetrics>, Vec<BrokenLink>) {
    let _: [String; 3] = [server.id, server.address, server.state];
    let _: [Option<String>; 4] =
        [server.version, server.why_not_ready, server.relayed_by, server.status_address];
    let _: [u64; 2] = [server.clients, server.rooms];
    let _: (Option<Outcomes>, Option<String>) = (server.outcomes, server.failure_domain);
    (server.metrics, server.links)
}

pub fn metrics() {
    let metrics = ServerMetrics::default();
    let _: [f64; 2] = [metrics.emits_per_second, metrics.delivered_per_second];
    let _: [u64; 3] = [metrics.backlog_frames, metrics.backlog_bytes, metrics.backlog_age_ms];
    let _: [u64; 3] = [metrics.uptime_ms, metrics.lost, metrics.dropped];
    let _: [u64; 2] = [metrics.memory_bytes, metrics.memory_limit_bytes];
    let _: [Option<u64>; 2] = [metrics.resident_bytes, metrics.forwarded_clients];
    let _: [Option<u64>; 2] = [metrics.keys, metrics.key_conflicts];
}

pub fn broken_link(link: BrokenLink) -> (String, String, u64, Option<String>) {
    (link.peer, link.state, link.since_unix_ms, link.error)
}

pub fn incident(incident: Incident) -> (String, String, String, u64) {
    (incident.kind, incident.server, incident.message, incident.time_unix_ms)
}

pub fn outcomes() {
    let outcomes = Outcomes::default();
    let _: [u64; 2] = [outcomes.lost, outcomes.dropped];
    let _: [Option<u64>; 3] =
        [outcomes.last_lost_unix_ms, outcomes.last_dropped_unix_ms, outcomes.last_incomplete_unix_ms];
    let _: BTreeMap<String, u64> = outcomes.replays;
}

pub fn domain(domain: DomainReport) -> (String, Vec<String>) {
    (domain.name, domain.servers)
}

pub fn assessment() {
    let assessment = Assessment::default();
    let _: String = assessment.headline;
    let _: [Vec<String>; 3] = [assessment.failures, assessment.clients, assessment.actions];
    let _: u64 = assessment.queued_for_absent;
}

pub fn cause(cause: IncompleteCause) {
    let _: [String; 2] = [cause.kind, cause.message];
    let _: [Vec<String>; 2] = [cause.servers, cause.reported_by];
    let _: [u64; 2] = [cause.time_unix_ms, cause.until_unix_ms];
}
