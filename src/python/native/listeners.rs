//! Finds the sockets on which this process accepts connections. Wrapping a descriptor in Python could change its blocking mode.

use pyo3::prelude::*;

/// The descriptor and address of each server socket, and whether it listens yet. Looks at `among`, or else at all descriptors.
#[pyfunction]
pub(crate) fn listeners(among: Option<Vec<i32>>) -> Vec<(i32, String, bool)> {
    among
        .unwrap_or_else(descriptors)
        .into_iter()
        .filter(|descriptor| *descriptor >= 0)
        .filter_map(inspect)
        .collect()
}

/// Takes over and closes the last descriptor of a listening socket. Returns the descriptors of the connections in its accept queue.
#[cfg(unix)]
#[pyfunction]
pub(crate) fn close_listener(py: Python<'_>, listener: i32) -> Vec<i32> {
    #[expect(unsafe_code, reason = "Python has duplicated the descriptor, so nothing else owns it")]
    let listener = unsafe { std::os::fd::FromRawFd::from_raw_fd(listener) };
    py.detach(|| roomcast::bridge::close_listener(listener))
}

/// Makes a TCP listener ignore new handshakes.
#[cfg(unix)]
#[pyfunction]
pub(crate) fn ignore_handshakes(py: Python<'_>, listener: i32) {
    #[expect(unsafe_code, reason = "the caller holds the open socket during the call")]
    let listener = unsafe { std::os::fd::BorrowedFd::borrow_raw(listener) };
    py.detach(|| roomcast::bridge::ignore_handshakes(listener));
}

fn descriptors() -> Vec<i32> {
    let entries = std::fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

#[cfg(unix)]
fn inspect(descriptor: i32) -> Option<(i32, String, bool)> {
    #[expect(unsafe_code, reason = "the descriptor is only queried, which fails if it has been closed")]
    let borrowed = unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) };
    let socket = socket2::SockRef::from(&borrowed);
    if socket.r#type().ok()? != socket2::Type::STREAM || socket.peer_addr().is_ok() {
        return None;
    }
    let local = socket.local_addr().ok()?;
    #[cfg(target_os = "linux")]
    let is_listening = socket.is_listener().ok()?;
    #[cfg(not(target_os = "linux"))]
    let is_listening = socket.reuse_address().ok()? || local.is_unix();
    let address = match local.as_socket() {
        // Some web servers bind early, and listen only once the application has started.
        Some(address) if address.port() != 0 && (is_listening || socket.reuse_address().ok()?) => {
            address.to_string()
        }
        Some(_) => return None,
        None => match local.as_pathname() {
            Some(path) => std::path::absolute(path).ok()?.display().to_string(),
            None => format!("@{}", local.as_abstract_namespace()?.escape_ascii()),
        },
    };
    (!roomcast::bridge::Host::is_own_listener(&address)).then_some((descriptor, address, is_listening))
}

/// Windows does not list a process's sockets, so this gets only those that a web server names. A bound one counts as listening.
#[cfg(windows)]
fn inspect(descriptor: i32) -> Option<(i32, String, bool)> {
    let handle = descriptor.try_into().ok()?;
    #[expect(unsafe_code, reason = "the socket is only queried, which fails if it has been closed")]
    let borrowed = unsafe { std::os::windows::io::BorrowedSocket::borrow_raw(handle) };
    let socket = socket2::SockRef::from(&borrowed);
    if socket.r#type().ok()? != socket2::Type::STREAM || socket.peer_addr().is_ok() {
        return None;
    }
    let address = socket.local_addr().ok()?.as_socket().filter(|address| address.port() != 0)?.to_string();
    (!roomcast::bridge::Host::is_own_listener(&address)).then_some((descriptor, address, true))
}
