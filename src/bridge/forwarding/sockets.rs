//! Operating system sockets that carry data between a client or the binding and the forwarding tasks. Not available on Windows, where
//! Node.js only accepts sockets that it has opened itself: it uses [`pipes`](super::pipes) there.

use std::io;
#[cfg(unix)]
use std::os::fd::{IntoRawFd, OwnedFd};

/// Also used for TCP: the operating system reads and writes all stream sockets alike.
#[cfg(unix)]
pub(super) type Socket = tokio::net::UnixStream;
#[cfg(not(unix))]
pub(super) type Socket = tokio::io::Empty;

/// A client connection in non-blocking mode.
#[cfg(unix)]
pub type Connection = OwnedFd;
#[cfg(not(unix))]
pub type Connection = std::convert::Infallible;

#[cfg(unix)]
pub(super) fn open(connection: Connection) -> io::Result<Socket> {
    Socket::from_std(connection.into())
}

#[cfg(not(unix))]
pub(super) fn open(connection: Connection) -> io::Result<Socket> {
    match connection {}
}

/// Creates a socket pair: one end for the forwarding tasks, and the descriptor of the other end for the binding.
#[cfg(unix)]
pub(super) fn pair() -> io::Result<(Socket, i32)> {
    let (near, far) = std::os::unix::net::UnixStream::pair()?;
    near.set_nonblocking(true)?;
    Ok((Socket::from_std(near)?, far.into_raw_fd()))
}

#[cfg(not(unix))]
pub(super) fn pair() -> io::Result<(Socket, i32)> {
    Err(io::ErrorKind::Unsupported.into())
}
