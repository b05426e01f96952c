//! Replay of the messages that clients miss while they reconnect.

use super::*;

pub fn settings() -> Config {
    let mut missed: MissedConfig = MissedConfig::default();
    missed.time = Duration::from_secs(60);
    missed.memory_bytes = 16_usize << 20;
    let mut config = Config::default();
    config.missed = missed;
    config
}

pub async fn serve(node: &Node) -> AnyResult {
    let adapter: RoomcastAdapterCtr = RoomcastAdapterCtr::new(node).keep_missed();
    let (_layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    let prepare = async |_: SocketRef| Ok::<_, Infallible>(());
    io.ns("/", connected.with(prepare)).await?;
    Ok(())
}

pub async fn connected(socket: SocketRef) {
    let _: bool = socket.rejoin("lobby").await;
    let _: bool = socket.rejoin(String::from("lobby")).await;
    let _: bool = socket.rejoin(["lobby", "den"]).await;
    let _: bool = socket.rejoin(vec![String::from("hall")]).await;
}

pub fn publisher(emitter: Emitter) -> Emitter {
    emitter.keep_missed()
}

pub fn bytes_held(memory: MemoryReport) -> u64 {
    memory.missed
}
