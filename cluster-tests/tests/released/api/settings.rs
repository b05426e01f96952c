//! Settings, as literals and field by field.

use super::*;

pub fn all() -> Config {
    let mut config = Config::default();
    config.memory_bytes = 64 << 20_usize;
    config.client_memory_bytes = 16_usize << 20;
    config.max_rooms_per_peer = 1_000_usize;
    config.max_namespaces = 1_000_usize;
    config.event_buffer = 4096_usize;
    config.drain_timeout = Duration::from_secs(5);
    config.link = link();
    config.requests = requests();
    config.quic = quic();
    config.gossip = gossip();
    config.membership = membership();
    config.missed = replay::settings();
    config.drain = drain();
    let _: roomcast::Config = config.clone();
    config
}

pub fn link() -> LinkConfig {
    let mut link = LinkConfig::default();
    link.max_frame_bytes = 16 << 20_usize;
    link.max_room_bytes = 512_usize;
    link.resume_window = Duration::from_secs(15);
    link.heartbeat = Duration::from_millis(500);
    link.silence_limit = Duration::from_secs(4);
    link.handshake_timeout = Duration::from_secs(5);
    link.max_handshakes = 256_usize;
    link.max_emitters = 256_usize;
    link
}

pub fn requests() -> RequestsConfig {
    let mut requests = RequestsConfig::default();
    requests.timeout = Duration::from_secs(5);
    requests.max_requests = 16_384_usize;
    requests.max_data_bytes = 1024_usize;
    requests
}

pub fn quic() -> QuicConfig {
    let whole = QuicConfig {
        idle_timeout: Duration::from_secs(5),
        udp_buffer_bytes: 4 << 20_usize,
        window_bytes: 4 << 20_u32,
        segmentation_offload: true,
    };
    let mut quic = QuicConfig { segmentation_offload: false, ..QuicConfig::default() };
    quic.idle_timeout = whole.idle_timeout;
    let QuicConfig { idle_timeout, udp_buffer_bytes, window_bytes, segmentation_offload } = quic;
    QuicConfig { idle_timeout, udp_buffer_bytes, window_bytes, segmentation_offload }
}

pub fn gossip() -> GossipConfig {
    let whole = GossipConfig { interval: Duration::from_secs(1), dead_node_grace: Duration::from_secs(120) };
    let mut gossip = GossipConfig { interval: Duration::from_millis(500), ..GossipConfig::default() };
    gossip.dead_node_grace = whole.dead_node_grace;
    let GossipConfig { interval, dead_node_grace } = gossip;
    GossipConfig { interval, dead_node_grace }
}

pub fn membership() -> MembershipConfig {
    let mut membership = MembershipConfig::default();
    membership.dead_linger = Duration::from_secs(60);
    membership.unheard = Duration::from_secs(10);
    membership.unreachable = Duration::from_secs(3);
    membership
}

pub fn drain() -> DrainConfig {
    let whole = DrainConfig {
        clients_per_slice: 50_usize,
        interval: Duration::from_millis(200),
        clients_timeout: Duration::from_secs(15),
    };
    let mut drain = DrainConfig { clients_per_slice: 10, ..DrainConfig::default() };
    drain.interval = whole.interval;
    let DrainConfig { clients_per_slice, interval, clients_timeout } = drain;
    DrainConfig { clients_per_slice, interval, clients_timeout }
}

pub fn files() -> PemFiles {
    let files = PemFiles { ca: "ca.pem".into(), cert: PathBuf::from("cert.pem"), key: "key.pem".into() };
    let PemFiles { ca, cert, key } = files.clone();
    let _: [PathBuf; 3] = [ca, cert, key];
    files
}

pub fn secret() -> Result<ClusterSecret, SecretError> {
    let _: ClusterSecret = ClusterSecret::from_env("ROOMCAST_SECRET")?;
    let _: ClusterSecret = ClusterSecret::from_file("secret")?;
    let _: ClusterSecret = ClusterSecret::from_file(Path::new("secret"))?;
    let _: ClusterSecret = ClusterSecret::parse("5f5f5f")?;
    let _: ClusterSecret = ClusterSecret::from_bytes([7; 32])?;
    let _: ClusterSecret = ClusterSecret::from_bytes(vec![7; 32])?;
    let _: [usize; 2] = [ClusterSecret::MIN_LEN, ClusterSecret::MAX_LEN];
    let secret: ClusterSecret = ClusterSecret::generate()?;
    let _: String = secret.to_text();
    Ok(secret.clone())
}

pub fn no_secret(error: SecretError) -> String {
    match error {
        SecretError::NotSet { name } => name,
        SecretError::Unreadable { path, source } => {
            let (path, source): (PathBuf, io::Error) = (path, source);
            format!("{}: {source}", path.display())
        }
        SecretError::Unusable { origin } => origin,
        error @ SecretError::Random => error.to_string(),
        _ => String::new(),
    }
}
