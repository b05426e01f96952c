//! Emits from a process that is no server.

use super::*;

pub async fn publish(secret: ClusterSecret) -> AnyResult {
    let _: Emitter = Emitter::connect(["10.0.0.7:7946"], secret.clone()).await?;
    let builder = Node::builder().seeds(["10.0.0.7:7946"]).secret(secret);
    let emitter: Emitter = builder.connect().await?;
    let emitter: Emitter = emitter.keep_missed();
    let chat: Namespace = emitter.of("/chat")?;
    chat.to("lobby").parser(SocketIoParser::MsgPack).emit_event("said", "the shop opens")?;
    let _: Events = emitter.events();
    let flushed: Result<(), Lost> = emitter.flush().await;
    if let Err(lost) = flushed {
        let _: u64 = lost.frames;
    }
    emitter.clone().close().await?;
    Ok(())
}

pub fn parser(is_binary: bool) -> SocketIoParser {
    use roomcast::SocketIoParser::MsgPack;

    let parser = if is_binary { MsgPack } else { SocketIoParser::default() };
    match parser {
        SocketIoParser::Common | SocketIoParser::MsgPack => parser,
        _ => SocketIoParser::Common,
    }
}

pub fn not_connected(error: ConnectError) -> String {
    match error {
        ConnectError::Start(error) => server::no_start(error),
        ConnectError::Unreachable { reason } => reason,
        _ => String::new(),
    }
}

pub fn from_other_errors(error: StartError) -> ConnectError {
    error.into()
}
