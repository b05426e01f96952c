//! The client connections that a forwarding task takes over from the binding. Not available on Windows, where Node.js reveals no
//! descriptors.

use std::io;
#[cfg(unix)]
use std::os::fd::OwnedFd;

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
