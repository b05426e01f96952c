//! Selects clients across the cluster and sends messages and commands to them. An operation is validated first, so one that fails has no
//! effect on any server.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{ClientId, Filter, Inner};
use crate::base::ids::{IdError, NodeId, RoomKey};
use crate::engine::router::Receipt;
use crate::engine::{CLOSE, OutgoingRequest, Targets, everyone};
use crate::quic::wire::flags::{BROADCAST, VOLATILE};
use crate::quic::wire::{BroadcastHeader, FrameError, Names, Op, PayloadKind};

/// Why a message, command or request about clients was not sent. It had no effect on any other server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EmitError {
    /// A room name is invalid. Nothing was sent.
    #[error(transparent)]
    Id(#[from] IdError),
    /// The selection has more rooms than a frame can hold. Nothing was sent.
    #[error("{got} rooms are named: the limit is {limit}")]
    TooManyRooms {
        /// The number of rooms.
        got: usize,
        /// The limit, which applies to the selected and to the excepted rooms: 65,536.
        limit: usize,
    },
    /// The data cannot be encoded, the event name is reserved, such as `disconnect`, or this server has drained or stopped while there
    /// were others. Nothing was sent.
    #[error("the event cannot be sent: {0}")]
    Data(String),
    /// The message exceeds [`max_frame_bytes`](crate::config::LinkConfig::max_frame_bytes), and another server needs it. A broadcast
    /// has reached only the local clients, and anything else nobody.
    #[error(
        "the message is larger than a frame may be: the limit is {limit} bytes (ROOMCAST_MAX_FRAME_BYTES)"
    )]
    TooLarge {
        /// The limit, in bytes.
        limit: usize,
    },
}

/// Fails once the node has left the other servers, which a message would then miss.
#[inline]
pub(super) fn check_in_cluster(engine: &crate::engine::Engine) -> Result<(), EmitError> {
    if engine.has_left_others.get() == Some(&true) {
        return Err(EmitError::Data(
            "this server has left the cluster: emit last messages before its drain".into(),
        ));
    }
    Ok(())
}

impl From<FrameError> for EmitError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::TooLarge { limit, .. } => Self::TooLarge { limit },
            FrameError::Limit { field: "attachments", .. } => Self::Data(error.to_string()),
            FrameError::Limit { got, limit, .. } => Self::TooManyRooms { got, limit },
            other => Self::Data(other.to_string()),
        }
    }
}

/// A room name, or an array, slice or `Vec` of room names. Names are copied only if necessary.
pub trait Rooms<'a> {
    /// The names.
    fn names(self) -> impl Iterator<Item = Cow<'a, str>>;
}

impl<'a> Rooms<'a> for &'a str {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        std::iter::once(Cow::Borrowed(self))
    }
}

impl<'a> Rooms<'a> for &'a String {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        std::iter::once(Cow::Borrowed(self.as_str()))
    }
}

impl<'a> Rooms<'a> for String {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        std::iter::once(Cow::Owned(self))
    }
}

impl<'a, T: Into<Cow<'a, str>>, const N: usize> Rooms<'a> for [T; N] {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.into_iter().map(Into::into)
    }
}

impl<'a, T: Into<Cow<'a, str>>> Rooms<'a> for Vec<T> {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.into_iter().map(Into::into)
    }
}

impl<'a, T: AsRef<str>, const N: usize> Rooms<'a> for &'a [T; N] {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.iter().map(|room| Cow::Borrowed(room.as_ref()))
    }
}

impl<'a, T: AsRef<str>> Rooms<'a> for &'a [T] {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.iter().map(|room| Cow::Borrowed(room.as_ref()))
    }
}

impl<'a, T: AsRef<str>> Rooms<'a> for &'a Vec<T> {
    fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.iter().map(|room| Cow::Borrowed(room.as_ref()))
    }
}

/// Selected clients, anywhere in the cluster.
///
/// * Messages: [`emit`](Self::emit), and [`emit_with_ack`](Self::emit_with_ack), which collects acknowledgements.
/// * Commands: [`join`](Self::join), [`leave`](Self::leave) and [`disconnect`](Self::disconnect).
/// * Requests: [`sockets`](Self::sockets), [`rooms`](Self::rooms) and [`count`](Self::count). They are cancel safe.
///
/// If one of these fails, it had no effect on any server.
#[must_use = "a selection does nothing until `emit` or another operation is called"]
pub struct Selection<'a> {
    pub(super) inner: &'a Inner,
    /// The local client that emits, which is excluded.
    pub(super) sender: Option<ClientId>,
    /// The only selected client, and its server.
    pub(super) only: Option<(NodeId, ClientId)>,
    pub(super) everyone: bool,
    pub(super) rooms: SmallVec<Cow<'a, str>, 2>,
    pub(super) except: SmallVec<Cow<'a, str>, 1>,
    pub(super) local: bool,
    volatile: bool,
    #[cfg(feature = "events")]
    parser: crate::quic::wire::events::SocketIoParser,
    /// The request timeout. `None` for the default.
    pub(super) timeout: Option<Duration>,
}

impl<'a> Selection<'a> {
    #[inline]
    pub(super) fn all(inner: &'a Inner, sender: Option<ClientId>) -> Self {
        Self {
            inner,
            sender,
            only: None,
            everyone: true,
            rooms: SmallVec::new(),
            except: SmallVec::new(),
            local: false,
            volatile: false,
            #[cfg(feature = "events")]
            parser: Default::default(),
            timeout: None,
        }
    }

    #[inline]
    pub(super) fn to(inner: &'a Inner, sender: Option<ClientId>, rooms: impl Rooms<'a>) -> Self {
        let mut selection = Self::all(inner, sender);
        selection.everyone = false;
        rooms.names().for_each(|room| selection.rooms.push(room));
        selection
    }

    /// Excludes the clients in these rooms, even if they are in a selected room. Can be called several times.
    pub fn except(mut self, rooms: impl Rooms<'a>) -> Self {
        rooms.names().for_each(|room| self.except.push(room));
        self
    }

    /// Selects only clients on this server.
    pub fn local(mut self) -> Self {
        self.local = true;
        self
    }

    /// Drops the message for any server to which it cannot be sent immediately. Local clients always receive it. Only
    /// [`emit`](Self::emit) and [`emit_event`](Self::emit_event) to rooms or to all clients can be volatile. Other operations ignore this
    /// flag.
    pub fn volatile(mut self) -> Self {
        self.volatile = true;
        self
    }

    /// Sends a message to the selected clients: it is delivered locally first, then queued for the other servers. Never waits. The
    /// receipt lists the servers whose queue did not accept the message.
    pub fn emit(self, message: impl Into<Bytes>) -> Result<Receipt, EmitError> {
        self.check_names()?;
        self.send(&message.into())
    }

    /// Sends a Socket.IO event to the selected sockets. As in socketioxide, a tuple is several arguments, and anything else is one.
    #[cfg(feature = "events")]
    pub fn emit_event<T: serde::Serialize + ?Sized>(
        self,
        event: &str,
        data: &T,
    ) -> Result<Receipt, EmitError> {
        let encoded =
            crate::quic::wire::events::encode_event(self.parser, event, data).map_err(EmitError::Data)?;
        self.emit_encoded(encoded.0, encoded.1)
    }

    /// Like [`emit_event`](Self::emit_event), for an event that is already encoded and whose name has been checked.
    #[cfg(feature = "events")]
    pub(crate) fn emit_encoded(
        self,
        kind: crate::quic::wire::PayloadKind,
        (payload, attachments): crate::quic::wire::events::Payload,
    ) -> Result<Receipt, EmitError> {
        // The id in `only` belongs to a client of the native API, which receives no Socket.IO events.
        if self.is_nobody() || self.only.is_some() {
            return Ok(Receipt::default());
        }
        let (router, engine) = (self.inner.router(), self.inner.engine());
        let header = BroadcastHeader { kind, attachments, ..self.header() };
        let payload_len = payload.len() + engine.replay.offset_bytes();
        if let Some(result) = self.ends_here(&header, payload_len)? {
            engine.broadcast(&router.id, &header, &payload, None, None);
            return result;
        }
        let (ns, source) = (self.inner.ns(), crate::engine::replay::Source::Event);
        let rooms = router.event_rooms(ns, &self.rooms);
        let (_, receipt) = engine.recovery_offsets.attach(router, &header, payload_len, |header| {
            let fan_out = engine.fan_out(header);
            let publication = crate::engine::replay::Publication {
                source,
                ns,
                route: &rooms,
                header,
                payload: &payload,
                fan_out,
            };
            engine
                .replay
                .publish(publication, |gate| engine.broadcast(&router.id, header, &payload, None, gate))
        });
        Ok(receipt)
    }

    /// The Socket.IO parser that the servers use, for encoding events. Defaults to the common parser.
    #[cfg(feature = "events")]
    pub fn parser(mut self, parser: crate::quic::wire::events::SocketIoParser) -> Self {
        self.parser = parser;
        self
    }

    /// Like [`emit`](Self::emit), with backpressure: first waits while the backlog for other servers is large, so that a fast sender
    /// loses nothing. Does not wait for servers without a link. Cancel safe: a cancelled call sends nothing.
    #[doc(alias = "backpressure")]
    pub async fn emit_wait(self, message: impl Into<Bytes>) -> Result<Receipt, EmitError> {
        self.check_names()?;
        let message = message.into();
        if !matches!(self.ends_here(&self.header(), message.len())?, Some(Err(_))) {
            self.inner.router().has_capacity().await;
        }
        self.send(&message)
    }

    /// Checks the room names against the length limit of the native API.
    #[inline]
    pub(super) fn check_names(&self) -> Result<(), EmitError> {
        let router = self.inner.router();
        Ok(self.rooms.iter().chain(&self.except).try_for_each(|room| router.check_room(room))?)
    }

    /// The result of a message that only local clients get. Fails if nobody gets it.
    #[inline]
    fn ends_here(
        &self,
        header: &BroadcastHeader<'_>,
        payload_len: usize,
    ) -> Result<Option<Result<Receipt, EmitError>>, EmitError> {
        if self.local || self.is_nobody() {
            return Ok(Some(Ok(Receipt::default())));
        }
        check_in_cluster(self.inner.engine())?;
        match self.inner.router().check_broadcast(self.inner.ns(), header, payload_len) {
            Ok(()) => Ok(None),
            Err(error @ FrameError::TooLarge { .. }) => Ok(Some(Err(error.into()))),
            Err(error) => Err(error.into()),
        }
    }

    fn is_nobody(&self) -> bool {
        !self.everyone && self.rooms.is_empty()
    }

    fn send(&self, message: &Bytes) -> Result<Receipt, EmitError> {
        if self.only.is_some() {
            return self.command(Op::Deliver, &[], message);
        }
        if self.is_nobody() {
            return Ok(Receipt::default());
        }
        let header = self.header();
        let local_result = self.ends_here(&header, message.len())?;
        let filter =
            Filter { rooms: &header.rooms, except: &header.except, sender: self.sender, ..Filter::default() };
        self.inner.each(&filter, |client| self.inner.deliver_to(client, message));
        if let Some(result) = local_result {
            return result;
        }
        let (ns, mut rooms) = (self.inner.ns(), SmallVec::<RoomKey, 4>::new());
        self.rooms.iter().for_each(|room| rooms.push(ns.room(room)));
        self.inner.engine().router.taps.copy(None, &header, message);
        Ok(self.inner.router().emit(ns, &rooms, header, message))
    }

    /// Makes the selected clients, including Socket.IO sockets, join rooms. Never waits for other servers. Local clients are in the rooms
    /// when this returns. Other servers execute the command in order with all messages from this server, so its later messages to the
    /// rooms reach the clients. Messages from a third server reach them as soon as that server learns of the join.
    ///
    /// ```no_run
    /// # fn doc(chat: &roomcast::Namespace) -> Result<(), roomcast::EmitError> {
    /// chat.to("lobby").join(["game-7", "players"])?;
    /// chat.to("game-6").leave("players")?;
    /// chat.to("banned").disconnect()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn join(self, rooms: impl Rooms<'a>) -> Result<Receipt, EmitError> {
        self.command_rooms(Op::Join, rooms, &Bytes::new())
    }

    /// Makes the selected clients leave rooms, with the same ordering as [`join`](Self::join). Later requests from this server no longer
    /// find them in the rooms.
    pub fn leave(self, rooms: impl Rooms<'a>) -> Result<Receipt, EmitError> {
        self.command_rooms(Op::Leave, rooms, &Bytes::new())
    }

    /// Disconnects the selected clients, including Socket.IO sockets. They first receive this server's earlier messages. See
    /// [`Client`](super::Client) for the effect on a client's handle.
    pub fn disconnect(self) -> Result<Receipt, EmitError> {
        self.disconnect_with(false)
    }

    /// Like [`disconnect`](Self::disconnect), but from all namespaces if `close` is set.
    pub(crate) fn disconnect_with(self, close: bool) -> Result<Receipt, EmitError> {
        self.command(Op::Disconnect, if close { &[CLOSE] } else { &[] }, &Bytes::new())
    }

    pub(crate) fn command_rooms(
        self,
        op: Op,
        rooms: impl Rooms<'a>,
        payload: &Bytes,
    ) -> Result<Receipt, EmitError> {
        let names: SmallVec<Cow<'a, str>, 4> = rooms.names().collect();
        if op == Op::Join {
            names.iter().try_for_each(|room| self.inner.router().check_room(room))?;
        }
        if names.is_empty() {
            return Ok(Receipt::default());
        }
        self.command(op, &borrowed(&names), payload)
    }

    fn command(&self, op: Op, names: &[&str], message: &Bytes) -> Result<Receipt, EmitError> {
        let (engine, socket) = (self.inner.engine(), self.socket());
        let request = self.request(op, names, socket.as_deref());
        if !matches!(request.targets, Targets::Nobody) {
            check_in_cluster(engine)?;
        }
        engine.rpc.check(&request, message.len())?;
        Ok(engine.rpc.command(request, message))
    }

    /// The header's socket field: the only selected client, or the excluded sender.
    pub(super) fn socket(&self) -> Option<String> {
        let only = self.only.as_ref().map(|(_, client)| *client);
        only.or(self.sender).map(|client| client.to_string())
    }

    /// A request or a command for the selected clients.
    pub(crate) fn request<'s>(
        &'s self,
        op: Op,
        names: &[&'s str],
        socket: Option<&'s str>,
    ) -> OutgoingRequest<'s> {
        let (targets, here) = match &self.only {
            Some((node, _)) if *node == self.inner.router().id => (Targets::Nobody, true),
            Some((node, _)) if !self.local => (Targets::Servers(std::slice::from_ref(node)), false),
            None if !self.is_nobody() => (if self.local { Targets::Nobody } else { Targets::All }, true),
            _ => (Targets::Nobody, false),
        };
        OutgoingRequest {
            op,
            names: names.into(),
            to: BroadcastHeader { socket, ..self.header() },
            targets,
            here,
        }
    }

    fn header(&self) -> BroadcastHeader<'_> {
        let broadcast = if self.only.is_some() { 0 } else { BROADCAST };
        BroadcastHeader {
            flags: broadcast | if self.volatile { VOLATILE } else { 0 },
            rooms: borrowed(&self.rooms),
            except: borrowed(&self.except),
            ..everyone(self.inner.ns().path(), PayloadKind::Native)
        }
    }
}

/// For the usual single room, pushing is much faster than `collect`.
#[inline]
fn borrowed<'s>(rooms: &'s [Cow<'_, str>]) -> Names<'s> {
    let mut names = SmallVec::new();
    rooms.iter().for_each(|room| names.push(&**room));
    names
}
