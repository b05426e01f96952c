//! The shutdown recipe for axum, with HTTP requests that are still running.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use roomcast::connections::Connections;
use roomcast::{ClusterSecret, Config, Node, NodeBuilder, any_server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Barrier, Notify};
use tokio::time::{sleep, timeout};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_running_request_finishes_and_its_message_reaches_the_cluster() {
    let stays = builder(PATIENCE).start().await.unwrap();
    let received = Arc::new(Notify::new());
    let notify = Arc::clone(&received);
    let namespace = stays.namespace("/").unwrap();
    let _client = namespace.connect(move |_| notify.notify_one());
    let leaves = builder(PATIENCE).seeds([stays.local_addr()]).start().await.unwrap();
    let linked = async {
        while leaves.members().len() < 2 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, linked).await.unwrap();
    let mut request = RunningRequest::start(&leaves).await;
    let shut_down = async {
        leaves.leave();
        request.connections.stop_accepting();
        request.connections.close_in_slices(&leaves).await;
        leaves.drain().await;
    };
    let finish = async {
        assert_eq!(read_to_end(&mut request.idle).await, "");
        request.steps.wait().await;
        read_to_end(&mut request.stream).await
    };
    let ((), response) = tokio::join!(shut_down, finish);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response:?}");
    timeout(PATIENCE, received.notified()).await.unwrap();
}

#[tokio::test]
async fn a_request_that_never_ends_is_aborted_after_the_drain_timeout() {
    let node = builder(Duration::from_millis(100)).start().await.unwrap();
    let mut request = RunningRequest::start(&node).await;
    timeout(PATIENCE, request.connections.close_in_slices(&node)).await.unwrap();
    assert_eq!(read_to_end(&mut request.stream).await, "");
}

/// A server with a request whose handler has begun.
struct RunningRequest {
    connections: Connections,
    stream: TcpStream,
    /// A connection without a request, which is closed in the same batch.
    idle: TcpStream,
    /// Lets the handler emit and respond.
    steps: Arc<Barrier>,
}

impl RunningRequest {
    async fn start(node: &Node) -> Self {
        let steps = Arc::new(Barrier::new(2));
        let handler_steps = Arc::clone(&steps);
        let namespace = node.namespace("/").unwrap();
        let handler = async move || {
            handler_steps.wait().await;
            handler_steps.wait().await;
            namespace.all().emit("order").unwrap();
        };
        let app = Router::new().route("/", get(handler)).layer(any_server(node));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let connections = Connections::of(node);
        let listener = connections.listener(listener);
        tokio::spawn(async move { axum::serve(listener, app).await });
        let idle = TcpStream::connect(addr).await.unwrap();
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        timeout(PATIENCE, steps.wait()).await.unwrap();
        Self { connections, stream, idle, steps }
    }
}

fn builder(drain_timeout: Duration) -> NodeBuilder {
    let mut config = Config::default();
    config.drain_timeout = drain_timeout;
    let secret = ClusterSecret::parse(&"5f".repeat(32)).unwrap();
    Node::builder().config(config).listen("127.0.0.1:0").secret(secret)
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut text)).await.unwrap().unwrap();
    text
}
