//! Lets a binding close its web server's port without resetting the connections that wait there.

use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd};

use crate::serve::connections::accept_queue::{self, AcceptQueue, HANDSHAKE_TIME};

/// Closes the last descriptor of a listening socket in non-blocking mode, and returns the descriptors of the connections in its accept
/// queue. Blocks for a few milliseconds.
#[expect(clippy::disallowed_methods, reason = "the port has to be closed when the binding's call returns")]
pub fn close_listener(listener: OwnedFd) -> Vec<i32> {
    let queue = AcceptQueue::new(listener.into());
    std::thread::sleep(queue.pause());
    queue.close().into_iter().map(|(connection, _)| connection.into_raw_fd()).collect()
}

/// Makes a TCP listener ignore new handshakes in all processes that share it, and waits for those that have begun. The caller detaches the
/// filter.
#[expect(clippy::disallowed_methods, reason = "the caller empties the accept queue next")]
pub fn ignore_handshakes(listener: BorrowedFd<'_>) {
    if accept_queue::ignore_handshakes(&socket2::SockRef::from(&listener)) {
        std::thread::sleep(HANDSHAKE_TIME);
    }
}
