//! What `serve` does for the clients of a new server, and after a loss.

use std::future::pending;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};

use crate::Node;
use crate::adapters::socketioxide::{RoomcastAdapterCtr, SocketRef};
use crate::quic::fake_network::addr;
use crate::tests::simulation::{Port, listen, server, simulate};

const SECOND: Duration = Duration::from_secs(1);
const UPGRADE: &str = "GET /socket.io/?EIO=4&transport=websocket HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                       sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// The handlers of `/plain` do not take roomcast's socket.
async fn serve(node: &Node) -> Port {
    let (layer, io) = RoomcastAdapterCtr::new(node).keep_missed().into_builder().build_layer();
    io.ns("/", async |_: SocketRef| {}).await.unwrap();
    io.ns("/plain", async || {}).await.unwrap();
    let (listener, port) = listen();
    let serving = crate::serve(node, listener, axum::Router::new().layer(layer));
    tokio::spawn(serving.with_graceful_shutdown(pending()).into_future());
    port
}

async fn connect(port: &Port, packet: &str) -> DuplexStream {
    let mut client = port.connect();
    client.write_all(UPGRADE.as_bytes()).await.unwrap();
    client.read_u8().await.unwrap();
    sleep(SECOND / 100).await;
    let masked_text = [0x81, 0x80 | packet.len() as u8, 0, 0, 0, 0];
    client.write_all(&[&masked_text, packet.as_bytes()].concat()).await.unwrap();
    sleep(SECOND / 100).await;
    client
}

async fn is_closed(mut client: DuplexStream) -> bool {
    timeout(7 * SECOND, client.read_to_end(&mut Vec::new())).await.is_ok()
}

#[test]
fn a_loss_closes_only_the_clients_without_replay() {
    simulate(async |_, [sender, node]| {
        let port = serve(&node).await;
        let page = connect(&port, r#"40{"roomcast":{"v":2,"was":[],"tickets":[],"groups":[]}}"#).await;
        let (client, plain) = (connect(&port, "40").await, connect(&port, "40/plain,").await);
        let router = &sender.engine().router;
        router.peers()[0].miss(1, router.clock.now_ms());
        assert_eq!(tokio::join!(is_closed(page), is_closed(client), is_closed(plain)), (false, true, true));
    });
}

#[test]
fn a_handshake_waits_until_the_server_has_reached_the_cluster() {
    simulate(async |network, [_old]| {
        network.set_rule(|_| None);
        let node = server(&network, 2).seeds([addr(1)]).start().await.unwrap();
        let mut client = serve(&node).await.connect();
        client.write_all(UPGRADE.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        timeout(2 * SECOND, client.read_exact(&mut status)).await.unwrap_err();
        network.set_rule(|_| Some(SECOND / 1000));
        client.read_exact(&mut status).await.unwrap();
        assert_eq!((&status, node.is_ready()), (b"HTTP/1.1 101", true));
    });
}
