//! A server behind a load balancer: settings, connections, request forwarding and status.

use super::*;

pub fn settings() -> Config {
    let mut membership: MembershipConfig = MembershipConfig::default();
    membership.dead_linger = Duration::from_secs(60);
    membership.unheard = Duration::from_secs(10);
    membership.unreachable = Duration::from_secs(3);
    let mut config = Config::default();
    config.membership = membership;
    config
}

pub async fn serve(node: &Node, layer: SocketIoLayer) -> io::Result<()> {
    let () = raise_file_limit();
    let connections: Connections = Connections::of(node).write_timeout(Duration::from_secs(30));
    let listener = connections.listener(TcpListener::bind("127.0.0.1:3000").await?);
    let forwarding: AnyServer = any_server(node);
    let app: axum::Router = axum::Router::new().layer(layer).layer(forwarding);
    axum::serve(listener, app).await
}

pub fn halves(connection: Connection<TcpStream>) -> (impl AsyncRead + Debug, impl AsyncWrite + Debug) {
    let connection: Join<Reader<TcpStream>, Writer<TcpStream>> = connection;
    connection.into_inner()
}

pub fn status(node: &Node, listener: TcpListener) -> io::Result<StatusServer> {
    serve_on(node, listener)
}

pub fn link(link: LinkReport) -> (Option<String>, u64) {
    (link.version, link.unordered)
}

pub fn is_deserted(error: LinkError) -> bool {
    matches!(error, LinkError::Deserted)
}

pub fn ack_error_codes() {
    const _: () = assert!(AckError::TimedOut as u8 == 1);
    const _: () = assert!(AckError::Dropped as u8 == 2);
    const _: () = assert!(AckError::TooLarge as u8 == 3);
}

pub fn with_parser(selection: Selection<'_>) -> Selection<'_> {
    // The deprecated name is the same type.
    let parser: SocketIoParser = roomcast::Parser::default();
    match parser {
        SocketIoParser::Common | SocketIoParser::MsgPack => selection.parser(parser),
        _ => selection,
    }
}
