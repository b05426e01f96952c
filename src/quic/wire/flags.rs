//! The bits of [`BroadcastHeader::flags`](super::BroadcastHeader::flags). `0x08`, no compression for clients, passes through the engine.

/// Socket.IO's broadcast flag: the socket in the header is excluded. Without it, that socket is the only one selected.
pub(crate) const BROADCAST: u8 = 0x02;
/// The message is dropped under backpressure, and is not retransmitted on a new link.
pub(crate) const VOLATILE: u8 = 0x04;
/// Room names that look like numbers mean only numeric rooms. Without this flag and [`TEXTS`], they mean both kinds.
#[cfg(feature = "bridge")]
pub(crate) const NUMBERS: u8 = 0x10;
/// Room names that look like numbers mean only rooms whose name is a string.
#[cfg(feature = "bridge")]
pub(crate) const TEXTS: u8 = 0x20;
/// In a command: its only room is meant as a socket id, and selects no other members of a room with that name.
#[cfg(any(feature = "bridge", feature = "socketioxide"))]
pub(crate) const SOCKET_ID: u8 = 0x40;
/// The last argument of the event is an offset, or an empty one.
pub(crate) const HAS_TRAILER: u8 = 0x80;
