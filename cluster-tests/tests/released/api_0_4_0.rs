//! The API that 0.4.0 added: the browser client, and the incidents and outcomes in the cluster report.
//!
//! A test compiles it against the current crate; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the API get a program of their own.
//!
//! Structs marked `non_exhaustive` may gain fields, so none of them is written as a literal here.

use std::collections::BTreeMap;
use std::fmt::Debug;

use axum::Router;
use roomcast::status::{ClusterReport, Incident, Outcomes, ServerReport};
use roomcast::{Node, client};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub const FILES: [&str; 3] = [client::MODULE, client::SCRIPT, client::CONTENT_TYPE];

pub fn routes() -> (Router, Router<Node>) {
    (Router::new().nest("/roomcast", client::router()), client::router::<Node>())
}

pub fn cluster(report: ClusterReport) -> (Vec<Incident>, Outcomes) {
    (report.incidents, report.outcomes)
}

pub fn server(server: ServerReport) -> Option<Outcomes> {
    server.outcomes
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

pub fn traits() {
    fn data<T: Clone + Debug + Eq + Serialize + DeserializeOwned + Send + Sync + 'static>() {}
    data::<(Incident, Outcomes)>();
}
