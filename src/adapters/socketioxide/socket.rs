//! The socket for handlers, whose room methods keep the cluster informed.

use std::convert::Infallible;
use std::fmt;
use std::future::ready;
use std::ops::Deref;
use std::ptr;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use ::socketioxide::ack::AckStream;
use ::socketioxide::adapter::Adapter;
use ::socketioxide::extract::{AckSender, SocketRef as Inner};
use ::socketioxide::handler::{DisconnectHandler, FromConnectParts, FromDisconnectParts, FromMessageParts};
use ::socketioxide::socket::{DisconnectReason, Socket};
use ::socketioxide::{ParserError, SendError, SocketError};
use bytes::Bytes;
use serde::ser::{Error, Serialize, Serializer};
use socketioxide_core::Value;
use socketioxide_core::adapter::{BroadcastOptions, Room, RoomParam};
use socketioxide_core::packet::Packet;
use socketioxide_core::parser::Parse;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::adapter::adapter_behind;
use super::members::Connection;
use super::replay::room_names;
use crate::adapters::native::EmitError;
use crate::base::tasks;
use crate::engine::DataError;
use crate::engine::backlog::Backlog;
use crate::engine::replay::{Incomplete, Session};
use crate::quic::wire::events;

/// How long a client may take from its first middleware until it is connected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(45);
const CONNECT_PAUSE: Duration = Duration::from_millis(1);

/// A socket for handlers. It derefs to socketioxide's [`SocketRef`](Inner), and has room methods that inform the cluster.
///
/// It can be an argument of connect, message and disconnect handlers and of middlewares: import it instead of socketioxide's
/// `SocketRef`. `SocketRef::from` converts sockets from elsewhere, for example from `io.sockets()`.
pub struct SocketRef<A: Adapter = super::Adapter> {
    socket: Inner<A>,
    /// Whether the socket was connected at some time. If it is not connected now, this tells a socket that has gone from one that
    /// is still in a middleware.
    was_connected: bool,
}

impl<A: Adapter> SocketRef<A> {
    /// Emits an event to the client.
    ///
    /// # Errors
    /// [`SendError`], also for a reserved name such as `disconnect`, which would disconnect the client. After `volatile()` and
    /// `timeout(..)`, socketioxide emits the event itself, and does not check the name.
    pub fn emit<T: ?Sized + Serialize>(&self, event: impl AsRef<str>, data: &T) -> Result<(), SendError> {
        check_name(event.as_ref())?;
        let is_charged = self.connected() && self.backlog().is_some();
        let Some(adapter) = is_charged.then(|| self.adapter()).flatten() else {
            return self.socket.emit(event, data);
        };
        // Only the encoded event has a size.
        let event = adapter.local.parser().encode_value(data, Some(event.as_ref()))?;
        let queued = adapter
            .enqueue(Packet::event(adapter.local.path().clone(), event), BroadcastOptions::new(self.id));
        queued.err().and_then(|mut errors| errors.pop()).map_or(Ok(()), |error| Err(SendError::Socket(error)))
    }

    /// Emits an event to the client, which acknowledges it.
    ///
    /// # Errors
    /// As [`emit`](Self::emit).
    pub fn emit_with_ack<T: ?Sized + Serialize, V>(
        &self,
        event: impl AsRef<str>,
        data: &T,
    ) -> Result<AckStream<V>, SendError> {
        check_name(event.as_ref())?;
        self.socket.emit_with_ack(event, data)
    }

    /// Joins rooms. When this returns, broadcasts to these rooms from every server reach the socket. Does nothing if the socket has
    /// gone.
    ///
    /// The number of rooms has no limit. If clients choose the names of rooms, limit the number for each client, because every
    /// server stores them.
    pub fn join(&self, rooms: impl RoomParam) {
        let Some(adapter) = self.adapter() else { return self.socket.join(rooms) };
        if self.is_replaced(&adapter) {
            return;
        }
        adapter.join(self.id, rooms.into_room_iter().collect(), None);
        self.undo_join_if_gone(&adapter);
    }

    /// Joins rooms, as [`join`](Self::join), and replays the broadcasts that the client has missed there, on this server or another one. They
    /// come in order and before newer ones. Returns whether the replay is complete; [`rejoin_since`](Self::rejoin_since) also says why not.
    ///
    /// This needs [`keep_missed`](super::RoomcastAdapterCtr::keep_missed) and a page with `keepUp`, which is in the npm package `roomcast`;
    /// without them it is a plain join. The socket is a member as soon as the future is polled. In a middleware, the future ends with the
    /// verdict, and the messages follow when the client is connected. If the future is dropped, the replay goes on.
    ///
    /// A client gets nothing from before it was first in a room, whatever it says that it has seen.
    #[doc(alias = "replay")]
    pub async fn rejoin(&self, rooms: impl RoomParam) -> bool {
        self.rejoin_since(rooms, None).await.is_ok()
    }

    /// As [`rejoin`](Self::rejoin), but replays nothing from before `since`. Pass the time at which the user was last admitted to the rooms: a
    /// page that was removed while it was offline still has its old ticket.
    ///
    /// # Errors
    /// Why the replay may lack messages. The socket has joined, and gets all that is left.
    pub async fn rejoin_since(
        &self,
        rooms: impl RoomParam,
        since: impl Into<Option<SystemTime>>,
    ) -> Result<(), Incomplete> {
        let (adapter, session) = (self.adapter(), self.extensions.get::<Arc<Session>>());
        let (Some(adapter), Some(session)) = (&adapter, session) else {
            adapter.iter().for_each(|adapter| adapter.warn_without_replay());
            self.join(rooms);
            return Ok(());
        };
        if self.is_replaced(adapter) {
            return Ok(());
        }
        let rooms: Vec<Room> = rooms.into_room_iter().collect();
        let (names, (end, verdict)) = (room_names(&rooms), oneshot::channel());
        session.rejoin(&names, since.into(), |verdict| _ = end.send(verdict));
        adapter.add_to_rooms(self.id, rooms, None);
        session.joined(&names);
        self.undo_join_if_gone(adapter);
        verdict.await.unwrap_or(Err(Incomplete::Pending))
    }

    /// Leaves rooms.
    pub fn leave(&self, rooms: impl RoomParam) {
        match self.adapter() {
            Some(adapter) if self.is_replaced(&adapter) => {}
            Some(adapter) => adapter.leave(self.id, rooms.into_room_iter().collect()),
            None => self.socket.leave(rooms),
        }
    }

    /// Leaves every room.
    pub fn leave_all(&self) {
        match self.adapter() {
            Some(adapter) if self.is_replaced(&adapter) => {}
            Some(adapter) => {
                adapter.session(self.id).inspect(|session| session.leave_all());
                adapter.leave_all(self.id);
            }
            None => self.socket.leave_all(),
        }
    }

    /// The rooms of the socket.
    pub fn rooms(&self) -> Vec<Room> {
        let mut rooms = Vec::new();
        // Called in this way, it does not count as a use of socketioxide's own `SocketRef`.
        adapter_behind(|| rooms = self.socket.rooms());
        rooms
    }

    /// Sets a small value for the socket, for example a user id. The method `sockets()` of the native API returns it on every
    /// server. It replaces the previous value, and is dropped with the socket. If a middleware sets it, the value is there before
    /// the client is connected.
    ///
    /// # Errors
    /// [`DataError`] if it is too long. The previous value stays.
    pub fn set_data(&self, data: impl Into<Bytes>) -> Result<(), DataError> {
        // The namespace is closed, so nobody can ask for the socket.
        let Some(adapter) = self.adapter() else { return Ok(()) };
        let data = Arc::new(adapter.ctr.engine.client_data(&data.into())?);
        let is_replaced = self.is_replaced(&adapter);
        // Locked until both have the value, so that two calls at the same time cannot leave different ones.
        let mut members = adapter.members.lock();
        if !is_replaced {
            members.set_data(self.id, Arc::downgrade(&data));
        }
        self.extensions.insert(Data(data));
        Ok(())
    }

    /// The value of [`set_data`](Self::set_data). Empty at first.
    pub fn data(&self) -> Bytes {
        self.extensions.get::<Data>().map(|Data(data)| Bytes::clone(&data)).unwrap_or_default()
    }

    /// Sets the handler for the end of the socket. While it runs, the socket is still in its rooms, but lists and counts leave it
    /// out.
    pub fn on_disconnect<C, T>(&self, callback: C)
    where
        C: DisconnectHandler<A, T> + Send + Sync + 'static,
        T: Send + Sync + 'static,
    {
        self.socket.on_disconnect(Going(callback));
    }

    /// Disconnects the socket from its namespace.
    ///
    /// # Errors
    /// [`SocketError::InternalChannelFull`] if the client could not be told. The socket stays connected.
    pub fn disconnect(self) -> Result<(), SocketError> {
        if self.adapter().is_some_and(|adapter| self.is_replaced(&adapter)) {
            return Ok(());
        }
        self.socket.disconnect()
    }

    /// Takes a socket that disconnects out of the lists of its rooms. socketioxide keeps it in the rooms until the handler has ended,
    /// and for ever if that panics.
    fn seen_going(&self, socket: &Arc<Socket<A>>) {
        if let Some(adapter) = self.adapter() {
            let (socket, mut members): (Weak<Socket<A>>, _) =
                (Arc::downgrade(socket), adapter.members.lock());
            members.known.insert(self.id, (socket, true));
            members.keep(self.id, |_| false);
        }
    }

    /// Gives the adapter access to a socket in a middleware or in the connect handler, so that lists and counts leave it out when it
    /// disconnects. Replaces the entries of an earlier socket with the same id.
    fn seen_connecting(&self, socket: &Arc<Socket<A>>, auth: Option<&Value>) {
        let Some(adapter) = self.adapter() else { return };
        if let Some(backlog) = self.backlog() {
            let socket: Weak<Socket<A>> = Arc::downgrade(socket);
            adapter.backlogs.add(self.id, backlog, socket);
        }
        self.begin_replay(&adapter, socket, auth);
        let now_us = adapter.ctr.engine.router.clock.now_us();
        let mut members = adapter.members.lock();
        let known = members.known.get(&self.id);
        let is_new = known.is_none_or(|(known, _)| !ptr::addr_eq(known.as_ptr(), Arc::as_ptr(socket)));
        // In a middleware the socket is not connected yet. Then the disconnect handler informs the adapter.
        if is_new || self.was_connected {
            let socket: Weak<Socket<A>> = Arc::downgrade(socket);
            members.known.insert(self.id, (socket, self.was_connected));
        }
        if self.extensions.get::<Data>().is_none() {
            members.data.remove(&self.id);
        }
        // The first call notes when the client connected.
        if self.extensions.insert(Noted).is_some() {
            return;
        }
        // The client may have left the namespace a moment ago, and returned with its old id.
        let rooms = adapter.local.socket_rooms(self.id);
        members.keep(self.id, |room| rooms.contains(room));
        members.connects(self.id, now_us);
        drop(members);
        let events = adapter.ctr.engine.presence.events.of(adapter.ns.path());
        events.iter().for_each(|event| socket.answer(event));
    }

    /// Opens the session of a client that asks for replay, and tells it when the client is connected.
    fn begin_replay(&self, adapter: &super::Adapter, socket: &Arc<Socket<A>>, auth: Option<&Value>) {
        if self.extensions.get::<Noted>().is_none()
            && let Some(session) = adapter.open_session(self.id, auth, self.was_connected)
        {
            self.extensions.insert(session);
            if !self.was_connected {
                // The connect handler may take no `SocketRef`.
                tasks::spawn(wait_until_connected(Arc::downgrade(socket)));
            }
        }
        if let Some(session) = self.extensions.get::<Arc<Session>>().filter(|_| self.was_connected) {
            session.connected();
        }
    }

    /// socketioxide removes the rooms of a socket when it disconnects, so a later join would stay for ever. A socket that was never connected
    /// is still in a middleware, or its client was fast and has sent an event already.
    fn undo_join_if_gone(&self, adapter: &super::Adapter) {
        let was_connected = || self.was_connected || adapter.is_going(self.id);
        if !self.connected() && was_connected() && !adapter.is_here(self.id) {
            adapter.leave_all(self.id);
        }
    }

    /// Whether the client has left the namespace and come back. Then its new socket has the same id, and this one must not change it.
    fn is_replaced(&self, adapter: &super::Adapter) -> bool {
        let own = ptr::from_ref::<Socket<A>>(&self.socket);
        let is_other = |(newest, _): &(Weak<dyn Connection>, bool)| !ptr::addr_eq(newest.as_ptr(), own);
        !self.connected() && adapter.members.lock().known.get(&self.id).is_some_and(is_other)
    }

    /// The backlog that the layer `any_server` has given the session.
    fn backlog(&self) -> Option<&Arc<Backlog>> {
        self.req_parts().extensions.get()
    }

    /// The adapter. `None` if it is another type of adapter, or if the namespace is closed.
    pub(super) fn adapter(&self) -> Option<Arc<super::Adapter>> {
        // Leaving no rooms is the cheapest call that reaches the adapter.
        adapter_behind(|| self.socket.leave([""; 0]))
    }
}

fn check_name(event: &str) -> Result<(), ParserError> {
    events::check_name(event.as_bytes()).map_err(|error| ParserError::new(EmitError::Data(error)))
}

/// The value of a socket, stored in its extensions.
#[derive(Clone)]
struct Data(Arc<Bytes>);

/// Tells the session of a socket when the middlewares have let it in, because socketioxide sends it nothing before.
async fn wait_until_connected<A: Adapter>(socket: Weak<Socket<A>>) {
    let began = Instant::now();
    // `None` if a middleware has rejected the client.
    while let Some(socket) = socket.upgrade().filter(|_| began.elapsed() < CONNECT_TIMEOUT) {
        if socket.connected() {
            socket.extensions.get::<Arc<Session>>().inspect(|session| session.connected());
            return;
        }
        drop(socket);
        // The longer a middleware takes, the longer the pause: thousands of clients may wait.
        sleep(CONNECT_PAUSE.max(began.elapsed() / 16)).await;
    }
}

/// Stored in the extensions of a socket when the time of its connection has been noted.
#[derive(Clone)]
struct Noted;

impl<A: Adapter> From<Inner<A>> for SocketRef<A> {
    fn from(socket: Inner<A>) -> Self {
        let was_connected = socket.connected();
        Self { socket, was_connected }
    }
}

impl<A: Adapter> Deref for SocketRef<A> {
    type Target = Inner<A>;

    fn deref(&self) -> &Self::Target {
        &self.socket
    }
}

impl<A: Adapter> Clone for SocketRef<A> {
    fn clone(&self) -> Self {
        Self { socket: self.socket.clone(), was_connected: self.was_connected || self.connected() }
    }
}

impl<A: Adapter> PartialEq for SocketRef<A> {
    fn eq(&self, other: &Self) -> bool {
        self.socket == other.socket
    }
}

impl<A: Adapter> fmt::Debug for SocketRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.socket, f)
    }
}

/// A disconnect handler that first informs the adapter.
struct Going<C>(C);

impl<A: Adapter, T, C: DisconnectHandler<A, T>> DisconnectHandler<A, T> for Going<C> {
    fn call_with_defer(&self, socket: Arc<Socket<A>>, reason: DisconnectReason, defer: fn(Arc<Socket<A>>)) {
        SocketRef::from(Inner::from(Arc::clone(&socket))).seen_going(&socket);
        self.0.call_with_defer(socket, reason, defer);
    }
}

impl<A: Adapter> FromConnectParts<A> for SocketRef<A> {
    type Error = Infallible;

    fn from_connect_parts(socket: &Arc<Socket<A>>, auth: &Option<Value>) -> Result<Self, Infallible> {
        let socket_ref = Self::from(Inner::from(Arc::clone(socket)));
        socket_ref.seen_connecting(socket, auth.as_ref());
        Ok(socket_ref)
    }
}

impl<A: Adapter> FromMessageParts<A> for SocketRef<A> {
    type Error = Infallible;

    fn from_message_parts(
        socket: &Arc<Socket<A>>,
        _: &mut Value,
        _: &Option<i64>,
    ) -> Result<Self, Infallible> {
        Ok(Self { socket: Arc::clone(socket).into(), was_connected: true })
    }
}

impl<A: Adapter> FromDisconnectParts<A> for SocketRef<A> {
    type Error = Infallible;

    fn from_disconnect_parts(socket: &Arc<Socket<A>>, _: DisconnectReason) -> Result<Self, Infallible> {
        let socket_ref = Self { socket: Arc::clone(socket).into(), was_connected: true };
        socket_ref.seen_going(socket);
        Ok(socket_ref)
    }
}

impl<A: Adapter> Connection for Socket<A> {
    fn is_connected(&self) -> bool {
        self.connected()
    }

    fn answer(&self, event: &Arc<str>) {
        let list = Arc::downgrade(event);
        self.on(format!("{event}?"), move |socket: SocketRef<A>, ack: AckSender<A>| {
            if let (Some(adapter), Some(event)) = (socket.adapter(), list.upgrade()) {
                adapter.members.lock().ask(socket.id, &event);
            }
            // A client with the option `retries` sends nothing else before this.
            let _ = ack.send(&());
            ready(())
        });
    }

    fn is_full(&self) -> bool {
        // socketioxide takes a place in the buffer before it encodes the data. As that fails, it sends nothing.
        matches!(self.emit("", &Unsendable), Err(SendError::Socket(SocketError::InternalChannelFull)))
    }
}

/// Data that cannot be encoded.
struct Unsendable;

impl Serialize for Unsendable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("never sent"))
    }
}
