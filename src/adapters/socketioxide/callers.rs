//! Finds out why socketioxide calls an adapter's `get_local`, which is the only sign that it is about to read or change rooms.
//!
//! The caller's file name gives the purpose. A release of socketioxide can rename these files, so an unknown one counts as a join and as a
//! disconnect. That costs traffic and a warning, but no message. It also fails `rooms_are_advertised_while_a_socket_is_in_them`, which
//! `.ci/full newest` runs with the newest release.

use std::any::Any;
use std::cell::Cell;
use std::panic::Location;
use std::sync::{Arc, OnceLock, Weak};

use ::socketioxide::adapter::Adapter;
use ::socketioxide::socket::Socket;

thread_local! {
    /// Set while [`adapter_behind`] runs, so that `get_local` stores its adapter here.
    static CAPTURED: Cell<Option<Weak<dyn Any + Send + Sync>>> = const { Cell::new(None) };
    /// The caller of `get_local` during the last [`adapter_behind`].
    static CALLER: Cell<Option<&'static Location<'static>>> = const { Cell::new(None) };
}

/// Where socketioxide's `Socket::rooms` calls `get_local`. `None` if that place cannot be distinguished from a join.
static ROOMS_CALL: OnceLock<Option<&'static Location<'static>>> = OnceLock::new();

/// Returns the adapter whose `get_local` is called by `call`.
///
/// socketioxide does not expose a socket's adapter, but the socket's room methods call `get_local` on it. A map from paths to adapters
/// would fail while two adapters have the same path.
pub(super) fn adapter_behind(call: impl FnOnce()) -> Option<Arc<super::Adapter>> {
    CAPTURED.set(Some(Weak::<()>::new()));
    call();
    CAPTURED.take()?.upgrade()?.downcast().ok()
}

/// Sets [`ROOMS_CALL`], so that reading a socket's rooms does not count as a join. Both are in one file of socketioxide, and their lines
/// differ between its versions.
pub(super) fn locate_rooms_call<A: Adapter>(socket: &Socket<A>) {
    let caller = |call: &dyn Fn()| adapter_behind(call).and_then(|_| CALLER.take());
    // The join of a socket that has gone does not reach the adapter.
    if ROOMS_CALL.get().is_none()
        && let Some(join) = caller(&|| socket.join([""; 0]))
    {
        ROOMS_CALL.get_or_init(|| caller(&|| drop(socket.rooms())).filter(|rooms| *rooms != join));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The call is part of [`adapter_behind`].
    Capture,
    /// A socket is about to leave all its rooms.
    Disconnect,
    /// Sockets are listed, or the rooms of one.
    Read,
    /// A handler joins or leaves rooms with socketioxide's own `SocketRef`.
    ChangeRooms,
    Unknown,
}

/// Call it in `get_local`, with the adapter that [`adapter_behind`] may be waiting for.
pub(super) fn purpose_of<A: Any + Send + Sync>(
    caller: &'static Location<'static>,
    adapter: impl FnOnce() -> Weak<A>,
) -> Purpose {
    if CAPTURED.take().is_some() {
        CAPTURED.set(Some(adapter()));
        CALLER.set(Some(caller));
        Purpose::Capture
    } else if ROOMS_CALL.get() == Some(&Some(caller)) {
        Purpose::Read
    } else {
        purpose_of_file(caller.file())
    }
}

fn purpose_of_file(path: &str) -> Purpose {
    match path.rsplit(['/', '\\']).next() {
        Some("ns.rs") => Purpose::Disconnect,
        Some("operators.rs") => Purpose::Read,
        Some("socket.rs") => Purpose::ChangeRooms,
        _ => Purpose::Unknown,
    }
}
