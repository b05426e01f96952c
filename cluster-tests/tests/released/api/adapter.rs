//! The adapter for socketioxide.

use roomcast::socketioxide::AckSender;

use super::*;

pub async fn serve(node: &Node) -> AnyResult {
    let ctr: RoomcastAdapterCtr = RoomcastAdapterCtr::new(node);
    let (layer, io) = socketioxide::SocketIo::builder()
        .max_buffer_size(4096)
        .with_adapter::<RoomcastAdapter<_>>(ctr.clone())
        .build_layer();
    let (layer, io): (SocketIoLayer, SocketIo) = (layer, io);
    let middleware = async |socket: SocketRef| {
        socket.join("lobby");
        Ok::<_, Infallible>(())
    };
    let added: InitRes = io.ns("/", connected.with(middleware));
    let added: Result<(), StartError> = added.await;
    added?;
    io.dyn_ns("/room-{id}", async |socket: SocketRef<Adapter>| socket.join(String::from("lobby")))?;
    let _: Router = Router::new().layer(layer);

    io.to("lobby").emit("said", "text").await?;
    io.to("lobby").join("den").await?;
    io.to("lobby").leave("den").await?;
    let _: Vec<Cow<'static, str>> = io.rooms().await?;
    let lobby: BroadcastOperators = io.to("lobby");
    for socket in lobby.fetch_sockets().await? {
        let socket: RemoteSocket = socket;
        socket.emit("said", "text").await?;
    }
    let acks: ack::AckStream<String> = io.emit_with_ack("said", "text").await?;
    acks.for_each(async |(socket, answer)| println!("{socket}: {answer:?}")).await;
    io.to("banned").disconnect().await?;
    io.sockets().into_iter().map(SocketRef::from).for_each(|socket| socket.leave("lobby"));
    Ok(())
}

pub async fn connected(socket: SocketRef) {
    socket.join(["lobby", "den"]);
    socket.join(vec![String::from("hall")]);
    socket.leave("den");
    let _: Vec<Cow<'static, str>> = socket.rooms();
    let set: Result<(), DataError> = socket.set_data("user-42");
    let _: (Bytes, bool) = (socket.data(), set.is_ok());
    socket.on("say", async |socket: SocketRef, Data(text): Data<String>| {
        let _ = socket.to("lobby").emit("said", &text).await;
    });
    socket.on_disconnect(async |socket: SocketRef| println!("{} has gone", socket.id));
    let _: &Socket = &socket;
    let _: ConfOperators<'_> = socket.timeout(Duration::from_secs(1));
    let _: Result<(), socketioxide::SendError> = socket.emit("said", "text");
    let _: Result<(), socketioxide::SendError> = socket.emit::<[u8]>(String::from("said"), &[1]);
    let _: Result<socketioxide::ack::AckStream<bool>, socketioxide::SendError> =
        socket.emit_with_ack::<str, bool>(String::from("ready?"), "text");
    let () = socket.exempt_from_rebalancing(true);
    socket.clone().leave_all();
    let _: bool = socket == socket.clone();
    let _: Result<(), socketioxide::SocketError> = socket.disconnect();
}

/// What `emit_with_ack` of the adapter itself gives.
pub fn acknowledgements(acks: AckStream<socketioxide::adapter::Emitter>) -> impl Stream + FusedStream {
    acks
}

pub fn builder(node: &Node) -> socketioxide::SocketIo<Adapter> {
    let _: SocketIoBuilder =
        SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(RoomcastAdapterCtr::new(node));
    let builder: SocketIoBuilder = RoomcastAdapterCtr::new(node).keep_missed().into_builder();
    let (_layer, io) = builder.max_buffer_size(8_192).ping_interval(Duration::from_secs(10)).build_layer();
    io
}

pub async fn prepared(io: &SocketIo) -> Result<(), StartError> {
    let set_up = async |socket: SocketRef| {
        socket.on("ping", ordered(async || {}));
        socket.on(
            "say",
            ordered(async |socket: SocketRef, Data(text): Data<String>, ack: AckSender| {
                let _ = socket.to("lobby").emit("said", &text).await;
                let _ = ack.send("done");
            }),
        );
        socket.on(String::from("shout"), |ack: AckSender| in_order(async move { _ = ack.send("done") }));
        socket.on_fallback(ordered(async |_: SocketRef| {}));
        socket.on_connect(async |socket: SocketRef| _ = socket.to("lobby").emit("came", &()).await);
    };
    io.ns("/", prepare(set_up)).await?;
    let greet = async |socket: SocketRef, Data(name): Data<String>| _ = socket.emit("welcome", &name);
    io.ns("/greeted", prepare(greet)).await
}

pub fn wrapped<F>(handler: F, _: Prepare<F>) -> Ordered<F> {
    ordered(handler)
}

pub fn in_turn(
    handler: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = ()> + Send + 'static {
    in_order(handler)
}

/// `SocketRef` also works with other adapters.
pub fn with_any_adapter<A: socketioxide::adapter::Adapter>(socket: socketioxide::extract::SocketRef<A>) {
    let socket: SocketRef<A> = socket.into();
    socket.exempt_from_rebalancing(true);
    socket.join("lobby");
}

/// Each alias is the type of socketioxide, and takes another adapter as its last parameter.
pub fn aliases<A: socketioxide::adapter::Adapter, S: Clone>() {
    fn same<T>(_: Option<T>, _: Option<T>) {}
    same(None::<AckSender<A>>, None::<socketioxide::extract::AckSender<A>>);
    same(None::<BroadcastOperators<A>>, None::<socketioxide::operators::BroadcastOperators<A>>);
    same(None::<ConfOperators<'_, A>>, None::<socketioxide::operators::ConfOperators<'_, A>>);
    same(None::<RemoteSocket<A>>, None::<socketioxide::socket::RemoteSocket<A>>);
    same(None::<Socket<A>>, None::<socketioxide::socket::Socket<A>>);
    same(None::<SocketIo<A>>, None::<socketioxide::SocketIo<A>>);
    same(None::<SocketIoBuilder<A>>, None::<socketioxide::SocketIoBuilder<A>>);
    same(None::<SocketIoLayer<A>>, None::<socketioxide::layer::SocketIoLayer<A>>);
    same(None::<SocketIoService<S, A>>, None::<socketioxide::service::SocketIoService<S, A>>);
    same(None::<SocketIoService<S>>, None::<socketioxide::service::SocketIoService<S, Adapter>>);
    same(None::<ack::AckStream<bool, A>>, None::<socketioxide::ack::AckStream<bool, A>>);
}

pub fn as_adapter_error(error: AskError) -> socketioxide::AdapterError {
    error.into()
}
