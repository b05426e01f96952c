//! The part of the test kit that 0.6.0 added: hosts that can lose power.
//!
//! A test compiles it against the current kit; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the kit get a program of their own.

use std::net::SocketAddr;

use roomcast::Node;
use roomcast_testing::Cluster;

async fn serve(_: Node) -> SocketAddr {
    unimplemented!()
}

pub async fn start(hosts: Vec<String>, addr: SocketAddr) {
    let _: Cluster = Cluster::start_on_hosts(["a", "a", "b", "c"], serve).await;
    let _: Cluster = Cluster::start_on_hosts(hosts, move |_node| async move { addr }).await;
}

pub fn servers(cluster: &Cluster) -> Vec<usize> {
    cluster.servers_on("a")
}

pub async fn power_cycle(cluster: &mut Cluster, host: &str) {
    let () = cluster.power_off(host).await;
    for server in cluster.servers_on(host) {
        cluster.restart(server).await;
    }
}
