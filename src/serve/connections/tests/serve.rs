//! The connections of [`serve`], in memory and in virtual time.

use std::future::pending;
use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use axum::serve::Listener;
use quinn::{Runtime, TokioRuntime};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{Instant, pause, sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::base::ids::Incarnation;
use crate::engine::forwarding::STALL_TIME;
use crate::serve::Serve;
use crate::serve::connections::first_request::FIRST_REQUEST_TIMEOUT as LIMIT;
use crate::serve::connections::halves::{Io, Source};
use crate::serve::connections::{Connections, WRITE_TIMEOUT};
use crate::{Node, serve};

const DOWNLOAD_BYTES: usize = 100 << 10;
const POST: &str = "POST / HTTP/1.1\r\ncontent-length: 3\r\n\r\n";

struct OneConnection(Option<DuplexStream>);

impl Listener for OneConnection {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        let Some(io) = self.0.take() else { return pending().await };
        (io, ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn an_incomplete_first_request_loses_its_connection() {
    with_node(async |node| {
        for (first, later) in [("", ""), ("GET / HT", "TP/1.1\r\n"), (POST, "")] {
            let (mut client, server) = connect(&node);
            tokio::spawn(server.into_future());
            let began = Instant::now();
            client.write_all(first.as_bytes()).await.unwrap();
            sleep(LIMIT / 2).await;
            client.write_all(later.as_bytes()).await.unwrap();
            timeout(LIMIT, client.read_to_end(&mut Vec::new())).await.expect(first).unwrap();
            assert_eq!(began.elapsed().as_secs(), LIMIT.as_secs(), "{first}");
        }
    });
}

#[test]
fn a_slow_upload_a_slow_handler_and_an_idle_client_keep_their_connection() {
    with_node(async |node| {
        let (mut client, server) = connect(&node);
        tokio::spawn(server.into_future());
        for _ in 0..2 {
            for part in [POST, "a", "b", "c"] {
                sleep(LIMIT * 3 / 4).await;
                client.write_all(part.as_bytes()).await.unwrap();
            }
            let mut response = Vec::new();
            while !response.ends_with(b"\r\n\r\nabc") {
                response.push(client.read_u8().await.unwrap());
            }
            sleep(2 * LIMIT).await;
        }
    });
}

#[test]
fn dropping_the_future_ends_a_connection_after_its_running_request() {
    with_node(async |node| {
        let (mut client, server) = connect(&node);
        client.write_all(format!("{POST}abc").as_bytes()).await.unwrap();
        timeout(LIMIT / 2, server.into_future()).await.unwrap_err();
        let mut response = Vec::new();
        timeout(10 * LIMIT, client.read_to_end(&mut response)).await.unwrap().unwrap();
        assert!(response.ends_with(b"\r\n\r\nabc"));
    });
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_connection_waits_through_an_outage() {
    let (_forwarder, stream) = duplex(1);
    let mut connection = Connections::new().track::<DuplexStream>(stream, Source::Forwarded(None));
    assert!(connection.reader().first_head.is_none());
    let began = Instant::now();
    connection.write_all(b"blocked").await.unwrap_err();
    assert_eq!(began.elapsed(), WRITE_TIMEOUT + STALL_TIME);
}

#[test]
#[expect(deprecated, reason = "the tests have only the provider ring")]
fn a_shutdown_waits_for_the_end_of_a_download_with_tls() {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = certified.cert.der().clone();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let trust = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], certified.signing_key.into());

    with_node(async |node| {
        let (client, server) = connect(&node);
        let server = server.with_tls(config.unwrap());
        let client = TlsConnector::from(Arc::new(trust)).connect("localhost".try_into().unwrap(), client);
        download_during_shutdown(&node, server, async { client.await.unwrap() }).await;
    });
}

#[test]
fn a_shutdown_waits_for_the_end_of_a_download_without_tls() {
    with_node(async |node| {
        let (client, server) = connect(&node);
        download_during_shutdown(&node, server, async { client }).await;
    });
}

/// The client pauses before the last 48 KiB, which fit into the buffer of rustls. The process may exit after the shutdown.
async fn download_during_shutdown(
    node: &Node,
    server: Serve<OneConnection>,
    client: impl Future<Output: Io>,
) {
    let (closed, mut has_closed) = tokio::sync::oneshot::channel();
    tokio::spawn(server.before_drain(async { _ = closed.send(()) }).into_future());
    let mut client = client.await;
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = vec![0; DOWNLOAD_BYTES - (48 << 10)];
    client.read_exact(&mut response).await.unwrap();
    node.begin_shutdown();
    sleep(node.config().drain_timeout / 2).await;
    assert!(has_closed.try_recv().is_err(), "the shutdown has not waited for the download");
    let rest = async {
        client.read_to_end(&mut response).await.unwrap();
        has_closed.await.unwrap();
    };
    timeout(Duration::from_secs(1), rest).await.expect("the shutdown goes on after the download");
    assert!(response.ends_with(&[7; DOWNLOAD_BYTES]));
}

/// The node's actors run on this thread, so that they share its virtual clock.
fn with_node(test: impl AsyncFnOnce(Node)) {
    actix::System::new().block_on(async {
        pause();
        let socket = TokioRuntime.wrap_udp_socket(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let builder = Node::builder().listen("127.0.0.1:0").simulated(socket, 1, Incarnation(1));
        test(builder.start().await.unwrap()).await;
    });
}

fn connect(node: &Node) -> (DuplexStream, Serve<OneConnection>) {
    let echo = async |body: String| {
        sleep(2 * LIMIT).await;
        body
    };
    let app = Router::new().route("/", get(async || vec![7_u8; DOWNLOAD_BYTES]).post(echo));
    let (client, server) = duplex(4096);
    (client, serve(node, OneConnection(Some(server)), app).with_graceful_shutdown(pending()))
}
