//! The web server: `Server`, `serve`, and their parts.

use super::*;

pub async fn close_in_slices(node: &Node, app: Router) -> io::Result<()> {
    let connections: Connections = Connections::new();
    let _: Connections = Connections::default();
    let listener = TcpListener::bind("0.0.0.0:3000").await?;
    let listener: Tracked<TcpListener> = connections.listener(listener);
    let _: SocketAddr = Listener::local_addr(&listener)?;
    tokio::spawn(async move { axum::serve(listener, app).await });
    node.leave();
    connections.stop_accepting();
    let _: [usize; 2] = [connections.count(), connections.close(10)];
    connections.clone().close_in_slices(node).await;
    Ok(())
}

pub async fn accept(mut listener: Tracked<TcpListener>) -> (Connection<TcpStream>, SocketAddr) {
    listener.accept().await
}

pub fn reader(connection: &Connection<TcpStream>) -> &Reader<TcpStream> {
    connection.reader()
}

pub async fn server(node: Node, listener: TcpListener, routes: Router) -> AnyResult {
    let server: Server = Server::from_env().await?;
    let _: (&SocketIo, &Node) = (server.io(), server.node());
    let listened: io::Result<()> = server.routes(routes).wrap(|app: Router| app).listen("0.0.0.0:3000").await;
    listened?;
    let builder: ServerBuilder = Server::builder().node(node).keep_missed();
    let builder = builder.socketio(|io: SocketIoBuilder| io.max_buffer_size(8_192));
    let started: Result<Server, StartError> = builder.start().await;
    let serving: Serve<TcpListener> = started?.serve(listener);
    serving.await?;
    Ok(ServerBuilder::default().start().await?.listen(SocketAddr::from(([127, 0, 0, 1], 3000))).await?)
}

pub async fn serve(node: Node, listener: TcpListener, app: Router) -> io::Result<()> {
    roomcast::serve(&node, listener, app).await
}

pub async fn serve_on_another_listener(node: Node, listener: TcpListener, app: Router) -> io::Result<()> {
    roomcast::serve(&node, listener.tap_io(|_| {}), app).await
}

pub fn spawn(node: &Node, listener: TcpListener, app: Router) -> JoinHandle<io::Result<()>> {
    let server: Serve<TcpListener> = roomcast::serve(node, listener, app);
    tokio::spawn(server.into_future())
}

pub fn options<L>(server: Serve<L>, timeout: Duration) -> Serve<L> {
    server.with_graceful_shutdown(async {}).before_drain(async {}).write_timeout(timeout)
}

pub fn tls<L>(server: Serve<L>, owned: ServerConfig, shared: Arc<ServerConfig>) -> Serve<L> {
    server.with_tls(owned).with_tls(shared)
}

pub async fn serve_with_axum(node: &Node, layer: SocketIoLayer) -> io::Result<()> {
    let () = raise_file_limit();
    let connections: Connections = Connections::of(node).write_timeout(Duration::from_secs(30));
    let listener = connections.listener(TcpListener::bind("127.0.0.1:3000").await?);
    let forwarding: AnyServer = any_server(node);
    let app: Router = Router::new().layer(layer).layer(forwarding);
    axum::serve(listener, app).await
}

pub fn halves(connection: Connection<TcpStream>) -> (impl AsyncRead + Debug, impl AsyncWrite + Debug) {
    let connection: Join<Reader<TcpStream>, Writer<TcpStream>> = connection;
    connection.into_inner()
}
