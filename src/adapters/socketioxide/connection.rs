//! What the adapter can ask of a socket.

use std::sync::Arc;

/// A socket, independent of its adapter type.
pub(super) trait Connection: Send + Sync {
    fn is_connected(&self) -> bool;
    /// Whether it has disconnected or was refused. A socket in a middleware has not gone, and is not connected either.
    fn has_gone(&self) -> bool;
    fn is_polling(&self) -> bool;
    /// Whether the buffer has this many free slots, or the socket is not connected.
    fn has_slots(&self, slots: usize) -> bool;

    /// Installs the resync handler for a presence event. A handler that the application registers later replaces it. No lock may be held,
    /// because this waits for any handler that is being called.
    fn enable_resync(&self, event: &Arc<str>);
}
