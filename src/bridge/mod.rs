//! The Rust half of the language bindings in `src/nodejs` and `src/python`. It is not part of the public API, and changes without notice.
//!
//! A binding calls the bridge directly. The bridge never calls a binding: it appends a message to a bounded [`Queue`], and wakes it.

// host        starts, drains and stops a server or an emitter
// nodejs      the adapter for Node.js, which selects the recipients itself
// python      the adapter for Python, which is told the recipients
// cluster     queries, presence and server events for Python
// forwarding  requests for the sessions of other servers

#[cfg(unix)]
mod accept_queue;
mod claims;
mod cluster;
mod forwarding;
mod host;
mod keys;
mod late_origin;
mod log;
mod messages;
mod nodejs;
mod options;
mod python;
mod queue;
mod rebalance;
mod reports;
mod responses;
mod seeds;
mod system;
mod workers;

#[cfg(unix)]
pub use self::accept_queue::{close_listener, ignore_handshakes};
pub use self::cluster::{ClusterNamespace, Push, ServerEvents, Subscription, Watch};
pub use self::forwarding::accept::{HeldKey, PipeListener, is_elsewhere, name_session};
pub use self::forwarding::browsers::Browsers;
pub use self::forwarding::exchanges::{ClientRequest, Exchanges};
pub use self::forwarding::head::Headers;
pub use self::forwarding::pipes::Pipe;
pub use self::forwarding::polls::{UndecidedPoll, begin_polls, is_repeated_poll};
pub use self::forwarding::sockets::Connection;
pub use self::forwarding::{ForwardedRequest, RequestOrigin, forward, forward_upgrade};
pub use self::host::{Host, Launch, Role};
pub use self::keys::{KeyPlace, KeyRoute, Keys};
pub use self::log::{log_to_queue, log_to_stderr, open_log};
pub use self::nodejs::Namespace;
pub use self::nodejs::presence::WatchedRoom;
pub use self::nodejs::replay::ReplaySession;
pub use self::options::Options;
pub use self::python::{Clients, Command, Event, JoinWindow, Room, SessionBacklog};
pub use self::queue::{Queue, records};
pub use self::rebalance::SessionTable;
pub use self::reports::{
    backlog_ceiling, check_event, check_server_event, count_deliveries, count_unreadable, report_backlog,
    report_slow_path, set_listening, upload_warning,
};
pub use self::system::runtime;
#[cfg(target_os = "linux")]
pub use self::workers::passing::Passing;
#[cfg(unix)]
pub use crate::base::forks::{after_fork, before_fork, release_in_child};
pub use crate::base::redact::redact;
pub use crate::engine::forwarding::address::ClientAddress;
pub use crate::engine::router::flushes::Confirmation;
pub use crate::serve::connections::hang_up::{REQUEST_TIME, hang_up_timeout};

/// The error is a message for the binding's caller.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
