//! What a socket in [`prepare`](super::prepare()) keeps for the moment at which its client is connected, or has left.

use std::sync::Arc;

use ::socketioxide::adapter::Adapter;
use ::socketioxide::socket::Socket;
use parking_lot::Mutex;
use socketioxide_core::adapter::Room;
use socketioxide_core::packet::Packet;
use tokio::sync::oneshot;

/// Lives in a socket's extensions until that moment. `None` afterwards, for a thread that has fetched it just before.
pub(super) type Preparing<A> = Arc<Mutex<Option<Deferred<A>>>>;

pub(super) type Handler<A> = Box<dyn FnOnce(Arc<Socket<A>>) + Send>;

pub(super) struct Deferred<A: Adapter> {
    /// At most `limit`, which leaves room in the socket's buffer.
    pub(super) packets: Vec<Packet>,
    pub(super) limit: usize,
    pub(super) on_connect: Vec<Handler<A>>,
    /// Sets the disconnect handler, or calls it if the client has left. socketioxide would drop it in that case.
    pub(super) on_disconnect: Option<Handler<A>>,
    /// The rooms for that call. socketioxide removes them as soon as the client leaves.
    pub(super) rooms: Vec<Room>,
    /// Whether `prepare` has disconnected the client.
    pub(super) disconnects: bool,
    pub(super) _waiting: oneshot::Sender<()>,
}

/// Moves the disconnect handler that a middleware has set into [`Deferred`]. Lives in the socket's extensions.
pub(super) type SetAgain<A> = Arc<dyn Fn(Arc<Socket<A>>) + Send + Sync>;

/// The rooms of a socket whose client has left during `prepare`, in its extensions.
#[derive(Clone)]
pub(super) struct LastRooms(pub(super) Vec<Room>);

/// Calls `change` if the socket is in `prepare`.
pub(super) fn if_preparing<A: Adapter, T>(
    socket: &Socket<A>,
    change: impl FnOnce(&mut Deferred<A>) -> T,
) -> Option<T> {
    socket.extensions.get::<Preparing<A>>()?.lock().as_mut().map(change)
}
