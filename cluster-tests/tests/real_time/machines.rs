//! Servers of the `chat` example on hosts that lack something: a default route, file descriptors, or a reachable peer.

use std::fs;
use std::process::Stdio;

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};
use support::pages::block;
use support::{ROOT, folder};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::presence::seen;
use crate::processes::{self, Process, Server, get, until};
use crate::socketio_clients::Clients;

/// Six machines in a network without a default route. The last two have no address yet.
const MACHINES: &str = r#"
set -e
PATH=$PATH:/usr/sbin
mount -t tmpfs none /run
ip link add bridge type bridge
ip link set bridge up
for machine in 1 2 3 4 5 6; do
    ip netns add $machine
    ip link add to-$machine type veth peer name eth0 netns $machine
    ip link set to-$machine master bridge up
    [ $machine -gt 4 ] || ip -n $machine addr add 10.0.0.$machine/24 dev eth0
    ip -n $machine link set eth0 up
    ip -n $machine link set lo up
done
export ROOMCAST_HTTP=127.0.0.1:3000 ROOMCAST_ADMIN=127.0.0.1:9001 ROOMCAST_LISTEN=0.0.0.0:7946
"#;

/// The first server has no seed, the fourth listens on loopback by mistake, and the last two have no address when they start.
const INTERNAL_NETWORK: &str = r#"
ROOMCAST_ID=s1 ip netns exec 1 "$@" &
export ROOMCAST_SEEDS=10.0.0.1:7946
ROOMCAST_ID=s2 ip netns exec 2 "$@" &
ROOMCAST_ID=s3 ip netns exec 3 "$@" &
ROOMCAST_ID=s4 ROOMCAST_LISTEN=127.0.0.1:7946 ip netns exec 4 "$@" &
ROOMCAST_ID=s5 ip netns exec 5 "$@" &
ROOMCAST_ID=s6 ip netns exec 6 "$@" &
sleep 1
ip -n 5 addr add 10.0.0.5/24 dev eth0
ip -n 6 addr add 10.0.0.6/24 dev eth0
# Later they lose their network, and come back with other addresses.
sleep 6
for machine in 5 6; do
    ip -n $machine addr flush dev eth0
done
sleep 6
for machine in 5 6; do
    ip -n $machine addr add 10.0.0.1$machine/24 dev eth0
done
wait
"#;

/// Servers that find no peer: the first server's packets to the second are dropped, the third has no DNS, and a firewall rejects the
/// fourth's packets. The fifth's seed has a closed port, and the last one's seed name does not resolve. After the next line of input, the
/// first server can reach the second.
const BLOCKED_NETWORK: &str = r#"
ROOMCAST_ID=s1 ip netns exec 1 "$@" &
ip -n 1 route add blackhole 10.0.0.2
ip -n 4 route add 10.8.0.0/24 via 10.0.0.1
ip -n 1 route add 10.8.0.0/24 via 10.0.0.3
ip netns exec 1 sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
ip netns exec 1 nft 'add table ip wall; add chain ip wall every { type filter hook forward priority 0; }; add rule ip wall every reject'
ip -n 5 addr add 10.0.0.5/24 dev eth0
start() {
    machine=$1 seeds=$2
    shift 2
    ROOMCAST_ID=s$machine ROOMCAST_SEEDS=$seeds ip netns exec $machine "$@" &
    while sleep 0.5; do ip netns exec $machine curl -sw " (s$machine: %{http_code})\n" http://127.0.0.1:9001/readyz >&2 || true; done &
}
start 2 10.0.0.1:7946 "$@"
start 3 roomcast-peers:7946 "$@"
start 4 10.8.0.1:7946 "$@"
start 5 10.0.0.1:7947 "$@"
echo 'hosts: files' > /run/nsswitch.conf
start 6 roomcast-peers:7946 sh -c 'mount --bind /run/nsswitch.conf /etc/nsswitch.conf && exec "$@"' sh "$@"
read -r next
ip -n 1 route del blackhole 10.0.0.2
wait
"#;

/// Three machines, set up with the commands of `docs/machines.md`, the third with ufw. The firewalls do not allow the fourth, and clients
/// connect from outside. Once the file `end` exists, the second server is reinstalled.
const OWN_MACHINES: &str = r#"
ip addr add 10.0.0.9/24 dev bridge
mount -t proc proc /proc
export PATH="$root/cluster-tests/machines/bin:$PATH" HOME=/run/home
mkdir -p $HOME /run/clone/target/release/examples
cd /run/clone && ln -s "$root/examples" . && ln -s "$1" target/release/examples/chat
{
    for machine in 1 2 3 4; do
        "$root/cluster-tests/machines/boot.sh" $machine
    done
    . "$folder/prepare.sh"
    . "$folder/install.sh"
    for machine in 1 2; do
        ssh root@10.0.0.$machine "$(cat "$folder/nftables.sh")"
    done
    ssh root@10.0.0.3 "$(cat "$folder/ufw.sh")"
    ssh root@10.0.0.1 "$(sed s/10.0.0.8/10.0.0.3/ "$folder/look.sh")" &
    scp -r chat root@10.0.0.4:
    ssh root@10.0.0.4 sh chat/install.sh &
    until [ -e "$folder/end" ]; do sleep 0.1; done && ssh root@10.0.0.2 sh chat/install.sh && echo 's2 is ready again' &
} >&2
exec "$node" "$root/cluster-tests/js/clients.mjs"
"#;

/// Starts servers on [`MACHINES`]; `None` if the test must be skipped.
async fn on_machines(name: &str, script: &str) -> Option<Process> {
    let run = |script: &str, program: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"]);
        command.args(["sh", "-c", &format!("{MACHINES}{script}"), "sh"]).args(program);
        command.env("ROOMCAST_SECRET", processes::secret()).env("RUST_LOG", "info").env("NO_COLOR", "1");
        command
    };
    let tools = run("nft list tables && curl --version", &["true"]).stdin(Stdio::null()).output().await;
    let has_network = tools.is_ok_and(|output| output.status.success());
    let install = "install `unshare`, `ip`, `nft` and `curl`, or run it as root";
    processes::require("networks of its own", install, has_network.then_some(()))?;
    Some(Process::spawn(name, run(script, &[processes::chat().to_str().unwrap(), "--node"])))
}

#[tokio::test]
async fn servers_without_a_default_route_link() {
    let Some(servers) = on_machines("six servers", INTERNAL_NETWORK).await else { return };
    let linked = ["s1", "s2", "s3", "s5", "s6"];
    for (server, peer) in linked.into_iter().flat_map(|server| linked.map(|peer| (server, peer))) {
        if server != peer {
            servers.logs(&["link up", &format!("node={server}"), &format!("peer={peer}")]).await;
        }
    }
    servers.logs(&["chat: cannot join the cluster: ", "advertise 10.0.0.4 (ROOMCAST_ADVERTISE)"]).await;
    // Neither can dial the other at its old address.
    for (server, peer) in [("s5", "s6"), ("s6", "s5")] {
        let (server, peer) = (format!("node={server}"), format!("peer={peer}"));
        servers.logs(&["member state changed", &server, &peer, "state=\"live\""]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn own_machines_are_a_cluster_behind_their_firewalls() {
    let has_tools = ["openssl", "ufw", "tcpdump", "ping"].iter().all(|tool| processes::tool(tool).is_some());
    let Some(node) = processes::node().filter(|_| has_tools) else { return };
    let folder = folder("machines");
    fs::write(folder.join("look.sh"), block("docs/networks.md", "sh", "tcpdump")).unwrap();
    let scripts =
        [("prepare.sh", "openssl"), ("install.sh", "scp"), ("nftables.sh", "nftables"), ("ufw.sh", "ufw")];
    for (file, text) in scripts {
        let commands =
            block("docs/machines.md", "sh", text).replace("cargo build --release --example chat", "");
        fs::write(folder.join(file), commands).unwrap();
    }
    let variables = format!("root='{ROOT}' folder='{}' node='{}'", folder.display(), node.display());
    let Some(machines) = on_machines("own machines", &format!("{variables}{OWN_MACHINES}")).await else {
        return;
    };
    let mut clients = Clients(machines);
    for (client, server) in [("ann", "10.0.0.1:3000"), ("bob", "10.0.0.2:3000"), ("cid", "10.0.0.3:3000")] {
        clients.connect(client, server.parse().unwrap(), json!({ "then": "http://10.0.0.3:3000" })).await;
        clients.emit_with_ack(client, "join", "lobby").await;
    }
    let mut sent = Vec::new();
    for number in 0..200 {
        if number == 50 {
            fs::write(folder.join("end"), "").unwrap();
        }
        // Until it ends, the second server has messages of its own for the others.
        let client = if number < 50 && number % 2 == 0 { "bob" } else { "ann" };
        sent.push(format!("{client} {number}"));
        clients.emit_with_ack(client, "message", json!({ "room": "lobby", "text": sent[number] })).await;
    }
    clients.0.logs(&["s2 has ended in order"]).await;
    let received = || clients.got("cid", "message").into_iter().map(|message| message[0]["text"].clone());
    until("cid hears all", || received().count() >= sent.len()).await;
    // Messages of different servers can overtake each other.
    let by_speaker = |text: &str| text.split_once(' ').unwrap().0.to_owned();
    let mut received: Vec<String> = received().map(|text| text.as_str().unwrap().to_owned()).collect();
    received.sort_by_key(|text| by_speaker(text));
    sent.sort_by_key(|text| by_speaker(text));
    assert_eq!(received, sent);
    until("bob is on another server", || clients.got("bob", "connect").len() == 2).await;
    clients.0.logs(&["s2 is ready again"]).await;
    clients.0.logs(&["other servers may run, but none answers", "node=s4"]).await;
    clients.0.logs(&["1208 bytes from 10.0.0.3"]).await;
    fs::remove_dir_all(folder).unwrap();
}

/// Otherwise a rolling update would proceed, and end with one cluster per server.
#[tokio::test]
async fn a_server_that_is_cut_off_is_not_ready() {
    let Some(mut servers) = on_machines("servers that are cut off", BLOCKED_NETWORK).await else { return };
    for (server, why) in [
        ("s2", "10.0.0.1:7946 ("),
        ("s3", "roomcast-peers:7946 (the DNS gives no answer)"),
        ("s4", "10.8.0.1:7946 ("),
    ] {
        let reason = format!("other servers may run, but none answers: {why}");
        servers.logs(&[&reason, &format!("({server}: 503)")]).await;
        servers.logs(&["WARN", &reason, &format!("node={server}")]).await;
    }
    // No peer exists, and some server has to be the first.
    for (server, why) in [("s5", "nobody listens at the port"), ("s6", "there is no such name")] {
        servers.logs(&[&format!("({server}: 200)")]).await;
        servers.logs(&["WARN", "still alone", why, &format!("node={server}")]).await;
    }
    servers.write("let them through").await;
    servers.logs(&["(s2: 200)"]).await;
    servers.logs(&["link up", "node=s2", "peer=s1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_out_of_file_descriptors_answers_health_probes() {
    let [server] = Server::cluster(&[]).await;
    let process = Pid::from_raw(server.process.id().try_into().unwrap());
    let few = Rlimit { current: Some(100), maximum: Some(100) };
    let before = prlimit(process, Resource::Nofile, few).unwrap();
    assert_eq!(before.current, before.maximum, "it has raised its limit");
    let mut clients = Vec::new();
    // The listen backlog holds 128 connections.
    for _ in 0..120 {
        clients.push(TcpStream::connect(server.http).await.unwrap());
    }
    server.process.logs(&["ERROR", "the process can open no more files"]).await;
    // Idle connections on the port of the health probes.
    for _ in 0..100 {
        clients.push(TcpStream::connect(server.admin).await.unwrap());
    }
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(get(server.admin, path).await.0, 200, "{path}");
    }
    drop(clients);
    assert_eq!(get(server.http, "/").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_drops_the_clients_of_a_dead_server() {
    let Some(mut clients) = Clients::start() else { return };
    let [a, b] = Server::cluster(&[]).await;
    for (name, server) in [("ann", &a), ("bob", &b)] {
        clients.connect(name, server.http, json!({})).await;
        clients.emit(name, "join", "lobby").await;
    }
    let count = |clients: &Clients| seen(&clients.got("bob", "people"), "lobby").len();
    until("bob hears of ann", || count(&clients) == 2).await;
    a.process.signal("KILL").await;
    until("bob hears that ann has gone", || count(&clients) == 1).await;
    let status: Value = serde_json::from_str(&get(b.admin, "/status").await.1).unwrap();
    let is_dead = |member: &Value| member["id"] == "a" && member["state"] == "dead";
    assert!(
        status["members"].as_array().unwrap().iter().any(is_dead),
        "not only when it is forgotten: {status}"
    );
}
