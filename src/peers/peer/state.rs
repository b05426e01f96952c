//! The state of a link, as the server sees it (pure).

/// The state of the link between this server and a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum LinkState {
    /// The first link is being established. Frames and requests wait for it.
    New,
    /// The link has just ended. Frames and requests wait for the next one.
    Down,
    /// There has been no link for some seconds, although other servers can reach the peer. Frames wait for some time.
    Unreachable,
    /// The peer appears to be dead, but may return.
    Dead,
    /// There is a link, but the peer's rooms are not known yet.
    Syncing,
    /// There is a link, and the peer's rooms are known.
    Up,
    /// The peer is permanently gone. Its queue is closed.
    Gone,
}

impl LinkState {
    pub(super) const ALL: [Self; 7] =
        [Self::New, Self::Down, Self::Unreachable, Self::Dead, Self::Syncing, Self::Up, Self::Gone];

    pub(crate) fn is_linked(self) -> bool {
        matches!(self, Self::Syncing | Self::Up)
    }
}
