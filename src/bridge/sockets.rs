//! Sockets of the system, for data between a client or JavaScript and the tasks here. On Windows there are none: Node.js takes no socket
//! there that it has not opened itself.

use std::io;
#[cfg(unix)]
use std::os::fd::{IntoRawFd, OwnedFd};

/// Also for TCP: the system reads and writes all sockets alike.
#[cfg(unix)]
pub(super) type Socket = tokio::net::UnixStream;
#[cfg(not(unix))]
pub(super) type Socket = tokio::io::Empty;

/// The connection of a client. Its reads and writes do not block.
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

/// Two connected sockets: one for the tasks here, and the descriptor of one for JavaScript.
#[cfg(unix)]
pub(super) fn pair() -> io::Result<(Socket, i32)> {
    let (near, far) = std::os::unix::net::UnixStream::pair()?;
    near.set_nonblocking(true)?;
    Ok((Socket::from_std(near)?, far.into_raw_fd()))
}

#[cfg(not(unix))]
pub(super) fn pair() -> io::Result<(Socket, i32)> {
    static WARNED: std::sync::Once = std::sync::Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "a client has reached another server than that of its session, and is refused. In Node.js on Windows, several servers \
             behind one address need sticky sessions, or clients that only use WebSockets"
        );
    });
    Err(io::ErrorKind::Unsupported.into())
}
