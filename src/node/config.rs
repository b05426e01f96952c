//! Server settings. [`Config`] combines the settings of all subsystems.

use std::time::Duration;

use tokio::sync::Semaphore;

#[cfg(feature = "events")]
pub use crate::engine::MissedConfig;
pub use crate::engine::RequestsConfig;
pub use crate::gossip::chitchat::GossipConfig;
pub use crate::gossip::member::MembershipConfig;
pub use crate::peers::config::LinkConfig;
pub use crate::quic::endpoint::QuicConfig;

/// The message limits that a variable or a binding may set. Node.js servers size their session transfers for the default, the lowest.
pub(crate) const FRAME_SIZES: std::ops::RangeInclusive<usize> = 16 << 20..=1 << 30;
pub(crate) const FRAME_SIZES_TEXT: &str = "a size from 16MiB to 1GiB";

/// The default `memory_bytes`.
pub(super) const MEMORY_BYTES: usize = 64 << 20;
/// The default of [`Config::client_memory_bytes`].
pub(super) const CLIENT_MEMORY_BYTES: usize = 64 << 20;
/// A lower memory limit holds hardly any message. Its unit was probably forgotten.
const SMALLEST_BYTES: usize = 8 << 10;
/// The maximum `event_buffer`, because tokio allocates a channel's whole capacity up front.
const MAX_EVENT_BUFFER: usize = 1 << 20;
/// The maximum for timeouts. Applications use `Duration::MAX` for "no limit", but no clock can represent a deadline that far ahead.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);

/// Server settings other than names and addresses. The defaults suit a cluster in one data centre.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The memory limit for all messages to other servers, in bytes. Default is 64 MiB. At the limit, the oldest messages in the longest
    /// peer queues are evicted and reported as a [`Gap`](crate::Event::Gap). Queues grow while other servers are slow or disconnected. A
    /// message to several servers counts once. The late-join buffer, which holds recent broadcasts for clients that are just joining a
    /// room, uses up to a quarter. An emitter replaces a value of exactly 64 MiB with 512 MiB, so that a burst can wait for the servers.
    pub memory_bytes: usize,
    /// The memory limit for the backlogs of all slow clients combined, in bytes. Default is 64 MiB. At the limit, the client with the
    /// longest backlog is disconnected, and reconnects automatically. With the default, clients that keep reading may have an eighth of the
    /// container's memory, up to 512 MiB. A message to several clients counts once. In Rust, this requires the
    /// `any_server` layer, a listener from `Connections::of`, and roomcast's `SocketRef` in the connect handler or a middleware.
    #[doc(alias = "backlog")]
    pub client_memory_bytes: usize,
    /// The maximum number of rooms tracked for each peer. Default is 2,000,000. A peer with more rooms receives every broadcast. Cost:
    /// about 32 bytes per room and peer.
    pub max_rooms_per_peer: usize,
    /// The maximum number of namespaces in use on this server. Default is 16,384. Further ones are rejected. A Socket.IO namespace is in use
    /// while it has clients. Cost: about 1 KiB each.
    pub max_namespaces: usize,
    /// How many events are buffered for a slow subscriber before it misses some, from 1 to 1,048,576. Default is 4,096. Cost: about 100
    /// bytes each.
    pub event_buffer: usize,
    /// How long [`Node::drain`](crate::Node::drain) waits for the other servers to receive all queued messages. Default is 5 s. A shutdown
    /// first waits equally long for running HTTP requests. Its wait for a lagging client is at most 5 s, or this long if that is shorter.
    pub drain_timeout: Duration,
    /// Whether clients without replay are reconnected after they may have missed messages, so that they load their state again. Default is
    /// true. It requires the `any_server` layer.
    pub reconnect_on_loss: bool,
    /// Links to other servers.
    pub link: LinkConfig,
    /// Requests to other servers.
    pub requests: RequestsConfig,
    /// QUIC and UDP.
    pub quic: QuicConfig,
    /// Gossip.
    pub gossip: GossipConfig,
    /// When members become unreachable or dead, and when they are removed.
    pub membership: MembershipConfig,
    /// How clients are drained when the server leaves.
    pub drain: DrainConfig,
    /// Replay log retention for reconnecting clients, used with `RoomcastAdapterCtr::keep_missed`.
    #[doc(alias = "replay")]
    #[cfg(feature = "events")]
    pub missed: MissedConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            memory_bytes: MEMORY_BYTES,
            client_memory_bytes: CLIENT_MEMORY_BYTES,
            max_rooms_per_peer: 2_000_000,
            max_namespaces: 16_384,
            event_buffer: 4096,
            drain_timeout: Duration::from_secs(5),
            reconnect_on_loss: true,
            link: LinkConfig::default(),
            requests: RequestsConfig::default(),
            quic: QuicConfig::default(),
            gossip: GossipConfig::default(),
            membership: MembershipConfig::default(),
            drain: DrainConfig::default(),
            #[cfg(feature = "events")]
            missed: MissedConfig::default(),
        }
    }
}

/// The warning for a memory limit, if it is absurdly low.
pub(crate) fn small_size_warning(variable: &str, bytes: usize) -> Option<String> {
    (bytes < SMALLEST_BYTES).then(|| {
        format!("{variable}, or its option, is only {bytes} bytes, which holds hardly any message: add a unit, as in 64MiB")
    })
}

impl Config {
    /// The warnings for settings that are absurdly low, or that [`limit`](Self::limit) cuts noticeably.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let clients = small_size_warning("ROOMCAST_CLIENT_MEMORY_BYTES", self.client_memory_bytes);
        #[cfg(feature = "events")]
        let replay = {
            let (time, longest) = (self.missed.time, MissedConfig::LONGEST);
            [
                small_size_warning("ROOMCAST_MISSED_MEMORY_BYTES", self.missed.memory_bytes),
                (time > longest).then(|| format!("ROOMCAST_MISSED_TIME is {time:?}, but replay covers only {longest:?}, which is the limit")),
                (time < Duration::from_secs(1)).then(|| format!("ROOMCAST_MISSED_TIME is only {time:?}, in which hardly any client reconnects")),
            ]
        };
        #[cfg(not(feature = "events"))]
        let replay = [];
        replay.into_iter().chain([clients]).flatten().collect()
    }

    /// How long forwarded clients wait for a silent server: as long as the messages for that server do.
    pub(crate) fn trunk_timeout(&self) -> Duration {
        self.link.longest_outage().max(self.quic.idle_timeout).min(LONGEST)
    }

    /// Clamps settings that would cause a panic or prevent servers from linking.
    pub(crate) fn limit(&mut self) {
        #[cfg(feature = "events")]
        {
            self.missed.time = MissedConfig::LONGEST.min(self.missed.time);
        }
        let Self { event_buffer, drain_timeout, link, quic, .. } = self;
        for time in [drain_timeout, &mut link.handshake_timeout, &mut quic.idle_timeout] {
            *time = LONGEST.min(*time);
        }
        if quic.idle_timeout.is_zero() {
            // In QUIC, 0 means "no limit".
            quic.idle_timeout = LONGEST;
        }
        link.max_frame_bytes = link.max_frame_bytes.min(i32::MAX as usize);
        link.max_handshakes = link.max_handshakes.min(Semaphore::MAX_PERMITS);
        // A channel's capacity is at least 1.
        *event_buffer = (*event_buffer).clamp(1, MAX_EVENT_BUFFER);
    }

    /// The warning for a server whose clients may send more than the cluster carries. Each size has the name of its setting.
    #[cfg(any(feature = "socketioxide", feature = "bridge"))]
    pub(crate) fn upload_warning(
        &self,
        (setting, bytes): (&str, usize),
        queue: Option<(&str, usize)>,
    ) -> Option<String> {
        // With space for the header.
        let needed = bytes.saturating_add(4 << 10);
        if needed > self.link.max_frame_bytes.max(1 << 30) {
            return Some(format!(
                "`{setting}` lets clients send more than 1GiB, the highest ROOMCAST_MAX_FRAME_BYTES: lower it"
            ));
        }
        let limits = [
            ("ROOMCAST_MAX_FRAME_BYTES", self.link.max_frame_bytes),
            ("ROOMCAST_MEMORY_BYTES", self.memory_bytes),
            ("ROOMCAST_CLIENT_MEMORY_BYTES", self.client_memory_bytes),
        ];
        let low: Vec<_> = limits
            .into_iter()
            .chain(queue)
            .filter(|(_, limit)| *limit < needed)
            .map(|(name, _)| name)
            .collect();
        // Up to Socket.IO's default, only limits that were lowered on purpose are in the way.
        (bytes > 1_000_000 && !low.is_empty()).then(|| {
            format!(
                "`{setting}` lets clients send {bytes} bytes, but a broadcast of that size would not reach the clients of other servers: \
                 lower it, or raise {} to at least {}MiB on all servers",
                low.join(", "),
                needed.div_ceil(1 << 20)
            )
        })
    }

    /// The name of a setting that makes every link impossible, if any.
    pub(crate) fn link_blocking_setting(&self) -> Option<&'static str> {
        let Self { link, quic, .. } = self;
        if link.handshake_timeout.is_zero() {
            Some("link.handshake_timeout")
        } else if quic.window_bytes == 0 {
            Some("quic.window_bytes")
        } else {
            None
        }
    }
}

/// How a leaving server drains its clients: in batches, which the API calls slices.
#[derive(Debug, Clone)]
pub struct DrainConfig {
    /// The batch size: how many clients are closed at a time. Default is 50. Batches grow if necessary to close all clients within
    /// `clients_timeout`. The other servers receive this many handshakes at once.
    #[doc(alias = "batch")]
    pub clients_per_slice: usize,
    /// The interval between batches. Default is 200 ms.
    pub interval: Duration,
    /// The time limit for closing all clients. Default is 15 s. Its sum with [`Config::drain_timeout`](crate::Config::drain_timeout) should
    /// be well below the grace period after which the process is killed.
    pub clients_timeout: Duration,
}

impl Default for DrainConfig {
    fn default() -> Self {
        Self {
            clients_per_slice: 50,
            interval: Duration::from_millis(200),
            clients_timeout: Duration::from_secs(15),
        }
    }
}
