//! The Socket.IO server of the benchmark `busy_rooms`, set up as in the tutorial. A client can `join` and `leave` a room. `share` and
//! `share-bytes` go to all its members, and `say` to the others, in the order of the client's events. `share-unordered` has a plain handler.
//! The handlers are identical for every adapter, except for the types and for how they keep the order.

use std::future::{Ready, poll_fn, ready};
use std::net::SocketAddr;
use std::task::Poll;

use axum::Router;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use roomcast::connections::Connections;
use roomcast::socketioxide::{Ordered, RoomcastAdapter, RoomcastAdapterCtr, ordered};
use socketioxide::adapter::Emitter;
use socketioxide_for_redis::SocketIo;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::Outcome;
use crate::serve::{BUFFER, RedisAdapter, RedisSocketRef, exit_with_bench, redis_adapter, start_node};

/// A client's waiting emits. Further ones are dropped, which the clients report as a loss.
const MAX_QUEUED: usize = 1 << 16;
/// A client's emits in progress.
const MAX_PIPELINED: usize = 256;

macro_rules! app {
    ($io:ident, $builder:expr, $Adapter:ty, $SocketRef:ty, $Order:ty, |$socket:ident, $room:ident| $join:expr) => {{
        use $io::extract::{AckSender, Data};
        let (layer, io) = $builder.build_layer();
        let opened = io.ns("/", move |socket: $SocketRef| async move {
            socket.on(
                "join",
                move |$socket: $SocketRef, Data($room): Data<String>, done: AckSender<$Adapter>| async move {
                    $join;
                    let _ = done.send(&());
                },
            );
            socket.on(
                "leave",
                async |socket: $SocketRef, Data(room): Data<String>, done: AckSender<$Adapter>| {
                    socket.leave(room);
                    let _ = done.send(&());
                },
            );
            let order = <$Order>::start();
            socket.on(
                "say",
                order.keep(|socket: $SocketRef, Data((room, text)): Data<(String, String)>| async move {
                    _ = socket.to(room).emit("said", &text).await;
                }),
            );
            let share = |socket: $SocketRef, Data((room, text)): Data<(String, String)>| async move {
                _ = socket.within(room).emit("said", &text).await;
            };
            socket.on("share", order.keep(share));
            socket.on("share-unordered", share);
            socket.on(
                "share-bytes",
                order.keep(|socket: $SocketRef, Data((room, bytes)): Data<(String, Bytes)>| async move {
                    _ = socket.within(room).emit("said", &bytes).await;
                }),
            );
            // Events that arrive before the handlers are registered are dropped.
            let _ = socket.emit("ready", &());
        });
        opened.await?;
        Router::new().layer(layer)
    }};
}

/// Runs a server until the benchmark exits. `address` is that of the broker or of the first roomcast server.
pub(crate) async fn run(system: &str, name: &str, address: SocketAddr) -> Outcome<()> {
    crate::processes::allow_many_files()?;
    match system {
        "roomcast" | "roomcast-missed" => {
            let has_replay = system == "roomcast-missed";
            let node = start_node(name, address).await?;
            let adapter = RoomcastAdapterCtr::new(&node);
            let builder = if has_replay { adapter.keep_missed() } else { adapter }.into_builder();
            let app = app!(
                socketioxide,
                builder,
                RoomcastAdapter<Emitter>,
                roomcast::socketioxide::SocketRef,
                BuiltIn,
                |socket, room| {
                    if has_replay {
                        socket.rejoin(room).await;
                    } else {
                        socket.join(room);
                    }
                }
            );
            Ok(roomcast::serve(&node, listen().await?, app).await?)
        }
        "redis" => {
            let adapter = redis_adapter(address).await?;
            let builder = SocketIo::builder().max_buffer_size(BUFFER).with_adapter::<RedisAdapter>(adapter);
            let app = app!(
                socketioxide_for_redis,
                builder,
                RedisAdapter,
                RedisSocketRef,
                Pipeline,
                |socket, room| socket.join(room)
            );
            Ok(axum::serve(Connections::new().listener(listen().await?), app).await?)
        }
        _ => Err("no adapter has this name".into()),
    }
}

async fn listen() -> Outcome<TcpListener> {
    let http = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", http.local_addr()?);
    exit_with_bench();
    Ok(http)
}

/// Keeps the emits of one client in order with roomcast.
struct BuiltIn;

impl BuiltIn {
    fn start() -> Self {
        Self
    }

    fn keep<F>(&self, handler: F) -> Ordered<F> {
        ordered(handler)
    }
}

/// The same for Redis, on a runtime with one worker thread.
///
/// The Redis adapter awaits the broker before it delivers locally. Awaiting one emit at a time
/// would cost it a round trip each. So the waiting emits run together, and are always polled from the oldest to the newest.
struct Pipeline(mpsc::Sender<BoxFuture<'static, ()>>);

impl Pipeline {
    fn start() -> Self {
        let (sender, mut queue) = mpsc::channel::<BoxFuture<'static, ()>>(MAX_QUEUED);
        tokio::spawn(async move {
            let mut emits = Vec::new();
            while queue.recv_many(&mut emits, MAX_PIPELINED).await > 0 {
                let all = poll_fn(|context| {
                    emits.retain_mut(|emit| emit.poll_unpin(context).is_pending());
                    if emits.is_empty() { Poll::Ready(()) } else { Poll::Pending }
                });
                // Otherwise tokio could suspend an older emit, and let a newer one pass.
                tokio::task::unconstrained(all).await;
            }
        });
        Self(sender)
    }

    fn keep<S, D, F, R>(&self, handler: F) -> impl Fn(S, D) -> Ready<()> + Clone + use<S, D, F, R>
    where
        F: Fn(S, D) -> R + Clone,
        R: Future<Output = ()> + Send + 'static,
    {
        let emits = self.0.clone();
        // The clients detect lost messages.
        move |socket, data| ready(_ = emits.try_send(Box::pin(handler(socket, data))))
    }
}
