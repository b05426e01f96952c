//! Closes a listening socket without resetting the connections in its accept queue.
//!
//! A proxy sends its request as soon as the system has completed the handshake. After a reset it cannot tell whether the request has
//! run, so it fails a POST with status 502. After a refused connection it tries another server.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockAddr, Socket};

/// How long a handshake with a proxy may take.
pub(crate) const HANDSHAKE_TIME: Duration = Duration::from_millis(5);
/// Connections that keep arriving must not keep the socket open. This is Linux's default limit of an accept queue.
const MAX_CONNECTIONS: usize = 4096;

/// A listening socket in non-blocking mode that is about to close.
#[derive(Debug)]
pub(crate) struct AcceptQueue {
    listener: Socket,
    /// Whether the socket ignores new handshakes. Their senders try again after a second, and are then refused.
    is_filtered: bool,
}

impl AcceptQueue {
    pub(crate) fn new(listener: Socket) -> Self {
        let is_tcp = listener.local_addr().is_ok_and(|address| address.as_socket().is_some());
        Self {
            is_filtered: is_tcp && !goes_on_listening(&listener) && ignore_handshakes(&listener),
            listener,
        }
    }

    /// The queue of this process's TCP listener on an address, for a listener type that hides its socket.
    #[cfg(target_os = "linux")]
    pub(crate) fn find(addr: SocketAddr) -> Option<Self> {
        let is_wanted = |socket: &Socket| {
            socket.is_listener().unwrap_or(false)
                && socket.local_addr().is_ok_and(|it| it.as_socket() == Some(addr))
        };
        let copy = |file: std::fs::DirEntry| {
            let number = file.file_name().to_str()?.parse().ok()?;
            #[expect(
                unsafe_code,
                reason = "another file is only queried, which fails if it was closed, and the caller holds the wanted one"
            )]
            let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(number) };
            Some(socket2::SockRef::from(&descriptor)).filter(|socket| is_wanted(socket))?.try_clone().ok()
        };
        std::fs::read_dir("/proc/self/fd").ok()?.flatten().filter_map(copy).find(is_wanted).map(Self::new)
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn find(_: SocketAddr) -> Option<Self> {
        None
    }

    /// How long to wait before [`close`](Self::close), for the handshakes that have begun.
    pub(crate) fn pause(&self) -> Duration {
        if self.is_filtered { HANDSHAKE_TIME } else { Duration::ZERO }
    }

    /// Returns the connections in the queue, in non-blocking mode.
    pub(crate) fn close(self) -> Vec<(Socket, SockAddr)> {
        let mut accepted = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            match self.listener.accept() {
                Ok(connection) => accepted.push(connection),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "reset the connections that were waiting when the port closed");
                    break;
                }
            }
        }
        drop(self);
        accepted.retain(|(connection, _)| connection.set_nonblocking(true).is_ok());
        accepted
    }
}

impl Drop for AcceptQueue {
    /// Another process may share the socket, and go on listening.
    fn drop(&mut self) {
        #[cfg(target_os = "linux")]
        if self.is_filtered
            && let Err(error) = self.listener.detach_filter()
            // Another worker has detached it.
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "processes that share the listening socket get no more connections");
        }
    }
}

/// Drops the first segment of each handshake. Returns whether it does.
#[cfg(target_os = "linux")]
pub(crate) fn ignore_handshakes(listener: &Socket) -> bool {
    use socket2::SockFilter;
    // Classic BPF, which sees a segment from its TCP header on.
    const LOAD_BYTE: u16 = 0x30;
    const AND: u16 = 0x54;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const KEEP_BYTES: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    const ACK: u32 = 0x10;
    let program = [
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(AND, 0, 0, SYN | ACK),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, SYN),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ];
    listener.attach_filter(&program).is_ok()
}

/// Whether the port stays open: another user has created the socket, as systemd does, or another process shares it or its port. A filter
/// would then delay that process's clients, and would never be detached if this process were killed.
#[cfg(target_os = "linux")]
fn goes_on_listening(listener: &Socket) -> bool {
    /// A process opens or inherits its listeners early, and may have very many other files.
    const FIRST_FILES: usize = 256;
    let Ok(status) = rustix::fs::fstat(listener) else { return true };
    let name = format!("socket:[{}]", status.st_ino);
    let entries = |folder: std::path::PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let has_it = |process: std::fs::DirEntry| {
        let mut files = entries(process.path().join("fd")).take(FIRST_FILES);
        files.any(|file| file.path().read_link().is_ok_and(|target| target.as_os_str() == &*name))
    };
    let own = std::fs::read_link("/proc/self").unwrap_or_default();
    let is_other = |process: &std::fs::DirEntry| {
        let id = process.file_name();
        id != own && id.as_encoded_bytes().iter().all(u8::is_ascii_digit)
    };
    status.st_uid != rustix::process::geteuid().as_raw()
        || listener.reuse_port().unwrap_or(true)
        || entries("/proc".into()).filter(is_other).any(has_it)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn ignore_handshakes(_: &Socket) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
fn goes_on_listening(_: &Socket) -> bool {
    true
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn listen() -> TcpListener {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    }

    #[test]
    fn waiting_connections_are_returned_and_no_new_one_is_accepted() {
        let listener = listen();
        let address = listener.local_addr().unwrap();
        let mut waiting = TcpStream::connect(address).unwrap();
        let queue = AcceptQueue::new(listener.into());
        let late = TcpStream::connect_timeout(&address, Duration::from_millis(50));
        assert_eq!(late.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let [(accepted, _)] = &mut queue.close()[..] else { panic!("one connection") };
        waiting.write_all(b"POST").unwrap();
        accepted.set_nonblocking(false).unwrap();
        accepted.read_exact(&mut [0; 4]).unwrap();
    }

    #[test]
    #[ignore = "real time"]
    fn a_socket_that_another_process_has_ignores_no_handshake() {
        let listener = listen();
        let copy = std::os::fd::OwnedFd::from(listener.try_clone().unwrap());
        let mut successor = std::process::Command::new("sleep").arg("60").stdin(copy).spawn().unwrap();
        let pause = AcceptQueue::new(listener.into()).pause();
        successor.kill().unwrap();
        successor.wait().unwrap();
        assert_eq!(pause, Duration::ZERO);
    }

    #[test]
    fn a_shared_socket_goes_on_listening() {
        let listener = listen();
        assert!(AcceptQueue::new(listener.try_clone().unwrap().into()).close().is_empty());
        TcpStream::connect_timeout(&listener.local_addr().unwrap(), Duration::from_secs(60)).unwrap();
    }
}
