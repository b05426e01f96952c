//! The server of `just bench features`. `cluster-tests/js/features/cases.mjs` describes its interface.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::request::Parts;
use axum::routing::get;
use futures_util::future::try_join_all;
use roomcast::socketioxide::{AckSender, SocketRef, prepare};
use roomcast::{Keys, KeysBuilder, Node, Server, SocketInfo};
use socketioxide::extract::Data;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::Outcome;
use crate::serve::{BUFFER, exit_with_bench, start_node};

struct App {
    node: Node,
    keys: Keys,
    has_replay: bool,
}

/// Runs a server until the benchmark exits. `address` is that of the first server.
pub(crate) async fn run(system: &str, name: &str, address: SocketAddr) -> Outcome<()> {
    crate::processes::allow_many_files()?;
    let node = start_node(name, address).await?;
    let has_replay = system == "roomcast-missed";
    let builder = Server::builder().node(node.clone()).socketio(|io| io.max_buffer_size(BUFFER));
    let server = if has_replay { builder.keep_missed() } else { builder }.start().await?;
    let keys = Keys::builder(async |_, _| Ok(())).key_of_parameter("key").start(&node)?;
    let app: &App = Box::leak(Box::new(App { node, keys, has_replay }));
    server.io().ns("/", prepare(async move |socket: SocketRef| app.on_connect(&socket))).await?;

    let user = |client: &SocketInfo| String::from_utf8_lossy(&client.data).into_owned();
    let people = app.node.namespace("/")?.inform("people", |room| room == "lobby").by(user);
    tokio::spawn(people.run(|person| person.clients.len()));

    let respond = async move |request: Parts| {
        let bytes = KeysBuilder::parameter(&request, "bytes").and_then(|bytes| bytes.parse().ok());
        format!("{}{}", app.node.id(), "x".repeat(bytes.unwrap_or(0)))
    };
    let http = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", http.local_addr()?);
    exit_with_bench();
    Ok(server.routes(Router::new().route("/", get(respond))).serve(http).await?)
}

impl App {
    /// A failed operation is not acknowledged, which ends the benchmark.
    fn on_connect(&'static self, socket: &SocketRef) {
        socket.on("echo", async move |Data(text): Data<String>, done: AckSender| {
            let _ = done.send(&format!("{}{text}", self.node.id()));
        });
        socket.on("join", async move |socket: SocketRef, Data(room): Data<String>, done: AckSender| {
            if self.has_replay {
                socket.rejoin(room).await;
            } else {
                socket.join(room);
            }
            let _ = done.send(&());
        });
        socket.on("enter", async |socket: SocketRef, Data(user): Data<String>, done: AckSender| {
            if socket.set_data(user).is_ok() {
                socket.join("lobby");
                let _ = done.send(&());
            }
        });
        socket.on(
            "post",
            async move |socket: SocketRef, Data(post): Data<(String, String, bool)>, done: AckSender| {
                let (room, text, flushes) = post;
                if socket.within(room).emit("said", &text).await.is_ok()
                    && (!flushes || self.node.flush().await.is_ok())
                {
                    let _ = done.send(&());
                }
            },
        );
        socket.on("run", async move |Data(job): Data<(String, usize, usize, usize)>, done: AckSender| {
            let (name, first, count, lanes) = job;
            match self.run(&name, first, count, lanes).await {
                Ok(result) => drop(done.send(&[result])),
                Err(error) => eprintln!("{name} has failed: {error}"),
            }
        });
        socket.on_connect(async |socket| drop(socket.emit("ready", &())));
    }

    /// Returns the median latency in µs, and the sum of the results.
    async fn run(&self, name: &str, first: usize, count: usize, lanes: usize) -> Outcome<(f64, usize)> {
        let (next, sum) = (AtomicUsize::new(first), AtomicUsize::new(0));
        let ns = self.node.namespace("/")?;
        let lane = |_| async {
            let mut latencies = Vec::new();
            while let index = next.fetch_add(1, Ordering::Relaxed)
                && index < first + count
            {
                let began = Instant::now();
                let result = match name {
                    "claim" => usize::from(self.keys.claim(&format!("key-{index}")).await?),
                    _ => ns.to("lobby").sockets().await?.value.len(),
                };
                latencies.push(began.elapsed());
                sum.fetch_add(result, Ordering::Relaxed);
            }
            Outcome::Ok(latencies)
        };
        let mut latencies = try_join_all((0..lanes).map(lane)).await?.concat();
        let (_, median, _) = latencies.select_nth_unstable(count / 2);
        Ok((1e6 * median.as_secs_f64(), sum.into_inner()))
    }
}
