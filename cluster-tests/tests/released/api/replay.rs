//! Replay of the messages that clients miss while they reconnect, and flushes.

use super::*;

pub fn settings() -> MissedConfig {
    let mut missed = MissedConfig::default();
    missed.time = Duration::from_secs(60);
    missed.memory_bytes = 16_usize << 20;
    missed
}

pub async fn rejoin(socket: SocketRef) {
    let _: bool = socket.rejoin("lobby").await;
    let _: bool = socket.rejoin(String::from("lobby")).await;
    let _: bool = socket.rejoin(["lobby", "den"]).await;
    let _: bool = socket.rejoin(vec![String::from("hall")]).await;
}

pub async fn rejoin_since(
    socket: SocketRef,
    admitted: SystemTime,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let _: Result<(), Incomplete> = socket.rejoin_since("lobby", admitted).await;
    socket.rejoin_since(String::from("lobby"), Some(admitted)).await?;
    socket.rejoin_since(["lobby", "den"], None).await?;
    socket.rejoin_since(vec![String::from("hall")], None).await?;
    Ok(())
}

pub fn reasons() -> [&'static str; 6] {
    use Incomplete::{Evicted, Expired, Invalid, Lost, Pending, Unkept};
    [Expired, Evicted, Lost, Unkept, Invalid, Pending].map(Incomplete::name)
}

pub fn flush(node: &Node) -> impl Future<Output = Result<(), FlushError>> + Send {
    node.flush()
}

pub fn flush_within(node: &Node) -> impl Future<Output = Result<(), FlushError>> + Send {
    node.flush_within(Duration::from_secs(1))
}

pub fn missing(error: FlushError) -> Vec<Missing> {
    error.missing
}

pub const FILES: [&str; 3] = [client::MODULE, client::SCRIPT, client::CONTENT_TYPE];

pub fn routes() -> (Router, Router<Node>) {
    (Router::new().nest("/roomcast", client::router()), client::router::<Node>())
}
