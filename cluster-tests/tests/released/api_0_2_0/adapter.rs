//! The adapter for socketioxide: its type aliases, ordered handlers and the methods of `SocketRef`.

use super::*;

pub async fn serve(node: &Node) -> AnyResult {
    let builder: SocketIoBuilder =
        SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(RoomcastAdapterCtr::new(node));
    let (layer, io): (SocketIoLayer, SocketIo) = builder.build_layer();
    io.ns("/", connected).await?;
    let _: axum::Router = axum::Router::new().layer(layer);
    let lobby: BroadcastOperators = io.to("lobby");
    let _: Vec<RemoteSocket> = lobby.fetch_sockets().await?;
    let _: ack::AckStream<String> = io.to("lobby").emit_with_ack("ready?", "text").await?;
    Ok(())
}

pub async fn connected(socket: SocketRef) {
    socket.on("say", |socket: SocketRef, Data(text): Data<String>, ack: AckSender| {
        in_order(async move {
            let _ = socket.to("lobby").emit("said", &text).await;
            let _ = ack.send("done");
        })
    });
    let _: &Socket = &socket;
    let _: ConfOperators<'_> = socket.timeout(Duration::from_secs(1));
    let _: Result<(), socketioxide::SendError> = socket.emit("said", "text");
    let _: Result<(), socketioxide::SendError> = socket.emit::<[u8]>(String::from("said"), &[1]);
    let _: Result<socketioxide::ack::AckStream<bool>, socketioxide::SendError> =
        socket.emit_with_ack::<str, bool>(String::from("ready?"), "text");
}

pub fn ordered(
    handler: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = ()> + Send + 'static {
    in_order(handler)
}

/// `SocketRef` also works with other adapters.
pub fn with_any_adapter<A: socketioxide::adapter::Adapter>(socket: socketioxide::extract::SocketRef<A>) {
    let socket: SocketRef<A> = socket.into();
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
