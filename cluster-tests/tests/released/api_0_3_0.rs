//! The API that 0.3.0 added: replay verdicts, the cluster report and the backlog limit for slow clients.
//!
//! A test compiles it against the current crate; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the API get a program of their own.
//!
//! Structs marked `non_exhaustive` may gain fields, so none of them is written as a literal here.

use std::error::Error;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::SystemTime;

use roomcast::socketioxide::SocketRef;
use roomcast::status::{BrokenLink, ClusterReport, MemoryReport, Problem, ServerMetrics, ServerReport};
use roomcast::{Config, Incomplete, Node};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub async fn rejoin(socket: SocketRef, admitted: SystemTime) -> Result<(), Box<dyn Error + Send + Sync>> {
    let _: Result<(), Incomplete> = socket.rejoin_since("lobby", admitted).await;
    socket.rejoin_since(String::from("lobby"), Some(admitted)).await?;
    socket.rejoin_since(["lobby", "den"], None).await?;
    socket.rejoin_since(vec![String::from("hall")], None).await?;
    Ok(())
}

pub fn reasons() -> [&'static str; 6] {
    use Incomplete::{Evicted, Expired, Invalid, Lost, Pending, Unkept};
    [Expired, Evicted, Lost, Unkept, Invalid, Pending].map(Incomplete::name)
}

pub fn settings() -> Config {
    let mut config = Config::default();
    config.client_memory_bytes = 16_usize << 20;
    config
}

pub fn client_backlog(memory: MemoryReport) -> [u64; 2] {
    [memory.clients, memory.clients_limit]
}

pub async fn cluster(node: &Node) -> (Vec<Problem>, Vec<ServerReport>) {
    let report: Arc<ClusterReport> = ClusterReport::collect(node).await;
    let report = Arc::unwrap_or_clone(report);
    let _: [String; 2] = [report.cluster, report.node];
    let _: u64 = report.time_unix_ms;
    let _: bool = report.healthy;
    (report.problems, report.servers)
}

pub fn problem(problem: Problem) -> (String, Vec<String>, String, u64) {
    (problem.kind, problem.servers, problem.message, problem.since_unix_ms)
}

pub fn server(server: ServerReport) -> (Option<ServerMetrics>, Vec<BrokenLink>) {
    let _: [String; 3] = [server.id, server.address, server.state];
    let _: [Option<String>; 3] = [server.version, server.why_not_ready, server.relayed_by];
    let _: [u64; 2] = [server.clients, server.rooms];
    (server.metrics, server.links)
}

pub fn metrics() {
    let metrics = ServerMetrics::default();
    let _: [f64; 2] = [metrics.emits_per_second, metrics.delivered_per_second];
    let _: [u64; 3] = [metrics.backlog_frames, metrics.backlog_bytes, metrics.backlog_age_ms];
    let _: [u64; 3] = [metrics.uptime_ms, metrics.lost, metrics.dropped];
    let _: [u64; 2] = [metrics.memory_bytes, metrics.memory_limit_bytes];
    let _: Option<u64> = metrics.resident_bytes;
}

pub fn link(link: BrokenLink) -> (String, String, u64, Option<String>) {
    (link.peer, link.state, link.since_unix_ms, link.error)
}

pub fn traits() {
    fn data<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static>() {}
    fn copied<T: Copy>() {}
    fn compared<T: Eq>() {}
    fn key<T: Eq + Hash>() {}
    data::<(Incomplete, ClusterReport, Problem, ServerReport, ServerMetrics, BrokenLink)>();
    copied::<(Incomplete, ServerMetrics)>();
    compared::<(Problem, BrokenLink)>();
    key::<Incomplete>();
}

/// Futures can go to other threads.
pub fn futures(node: &'static Node, socket: &'static SocketRef) {
    fn is_send(_: impl Future + Send + 'static) {}
    is_send(ClusterReport::collect(node));
    is_send(socket.rejoin_since("lobby", None));
}
