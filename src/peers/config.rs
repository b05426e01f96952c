//! Link settings.

use std::time::Duration;

/// Settings for the links to other servers.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LinkConfig {
    /// The maximum frame size (a message with its header), in bytes. Default is 16 MiB. Emitting a larger message fails. Use the same value
    /// on all servers, because a message that another server rejects is lost. Cost: each link may hold one frame of this size in memory.
    pub max_frame_bytes: usize,
    /// The maximum length of a room name in the native API, in bytes. Default is 512. Rooms of Socket.IO clients may have longer names. Use
    /// the same value on all servers.
    pub max_room_bytes: usize,
    /// How long messages stay queued for a server whose link is down. Default is 15 s. After that they are dropped and reported as lost.
    /// Cost: memory, within [`Config::memory_bytes`](crate::Config::memory_bytes).
    pub resume_window: Duration,
    /// The heartbeat interval on a link that carries messages. Default is 500 ms. It is capped at 1 s, or at half of `silence_limit` if
    /// that is shorter. An idle link has a heartbeat every 2 s. Cost: about 60 bytes per heartbeat, in both directions of each link.
    /// Heartbeats acknowledge messages, so a longer interval keeps messages in memory longer.
    pub heartbeat: Duration,
    /// How long a link may be silent before it is replaced. Default is 4 s. A link on which a large frame is arriving is not silent.
    /// QUIC also closes a silent link, so raise `quic.idle_timeout` with it.
    #[doc(alias = "heartbeat timeout")]
    pub silence_limit: Duration,
    /// The handshake timeout. Default is 5 s.
    pub handshake_timeout: Duration,
    /// The maximum number of concurrent incoming handshakes. Default is 256. Further connections are rejected.
    pub max_handshakes: usize,
    /// The maximum number of emitters linked to this server. Default is 4,096. Further emitters are rejected. Cost: about 100 KiB each.
    pub max_emitters: usize,
}

impl LinkConfig {
    /// For this long after its last sign of life, messages wait for a server.
    pub(crate) fn longest_outage(&self) -> Duration {
        self.silence_limit.saturating_add(self.resume_window)
    }
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            max_frame_bytes: 16 << 20,
            max_room_bytes: 512,
            resume_window: Duration::from_secs(15),
            heartbeat: Duration::from_millis(500),
            silence_limit: Duration::from_secs(4),
            handshake_timeout: Duration::from_secs(5),
            max_handshakes: 256,
            max_emitters: 4096,
        }
    }
}
