//! The API that 0.6.0 added: failure domains, and several clusters in one process.
//!
//! A test compiles it against the current crate; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the API get a program of their own.
//!
//! Structs marked `non_exhaustive` may gain fields, so none of them is written as a literal here.

use std::fmt::Debug;

use roomcast::status::{ClusterReport, DomainReport, MemberReport, Report, ServerReport};
use roomcast::{LinkError, MissingReason, NodeBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub fn failure_domain(builder: NodeBuilder, name: String) -> NodeBuilder {
    builder.failure_domain("node-1").failure_domain(&name).failure_domain(name)
}

pub fn all_clusters(builder: NodeBuilder, names: Vec<String>) -> NodeBuilder {
    let builder = builder.all_clusters(["chat", "game"]).all_clusters("chat,game".split(','));
    builder.all_clusters(&names).all_clusters(names)
}

/// `Starting` is older, but no earlier program uses it.
pub fn errors() -> (LinkError, [MissingReason; 2]) {
    (LinkError::Neighbour, [MissingReason::Starting, MissingReason::Fenced])
}

pub fn report(report: Report, member: MemberReport) {
    let _: bool = report.fenced;
    let _: u64 = report.failure_domains;
    let _: Vec<DomainReport> = report.domains;
    let _: Vec<String> = report.notes;
    let _: Option<String> = member.failure_domain;
}

pub fn cluster_report(report: ClusterReport, server: ServerReport) {
    let _: Vec<DomainReport> = report.domains;
    let _: Vec<String> = report.notes;
    let _: Option<String> = server.failure_domain;
}

pub fn domain(domain: DomainReport) -> (String, Vec<String>) {
    (domain.name, domain.servers)
}

pub fn traits() {
    fn data<T: Debug + Clone + Eq + Serialize + DeserializeOwned + Send + Sync + 'static>() {}
    data::<DomainReport>();
}
