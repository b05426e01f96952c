//! Requests to the cluster about selected clients: which ones there are, on which servers, and in which rooms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::runtime::Handle;

use super::{Acks, ClientId, EmitError, Namespace, Selection};
use crate::base::ids::NodeId;
use crate::engine::presence::SocketInfo;
use crate::engine::{Engine, Missing, OutgoingRequest, ResponseStream, TooManyRequests};
use crate::quic::wire::{Op, RoomRecord, SocketRecord, decode_body};

/// Why a request was not sent. It had no effect, and nothing is kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The selection or the message is invalid. Nothing was sent.
    #[error(transparent)]
    Selection(#[from] EmitError),
    /// Too many requests wait for answers ([`crate::node::config::RequestsConfig::max_requests`]). Nothing was sent.
    #[error(transparent)]
    TooManyRequests(#[from] TooManyRequests),
    /// This server watches as many rooms as it may, or as many with names over
    /// [`max_room_bytes`](crate::node::config::LinkConfig::max_room_bytes). The other watches go on.
    #[error("too many rooms are watched: the limit is {limit} rooms, and 4 MiB of long names")]
    TooManyWatches {
        /// The most rooms.
        limit: usize,
    },
    /// The call was made outside of a tokio runtime, which is needed for the timeout. Nothing was sent.
    #[error("requests need a tokio runtime: call this in one")]
    NoRuntime,
}

/// A result that several servers contributed to. It derefs to the value. If [`missing`](Self::missing) is not empty, the answers of
/// these servers are missing or incomplete.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gathered<T> {
    /// The answers of all servers, put together.
    pub value: T,
    /// The servers whose answers are missing or incomplete, with the reason.
    pub missing: Vec<Missing>,
}

impl<T> Gathered<T> {
    /// Whether every server has sent its whole answer.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }
}

impl<T> Deref for Gathered<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl SocketInfo {
    /// The number of the client for [`Namespace::client`]. `None` for a Socket.IO socket.
    pub fn client(&self) -> Option<ClientId> {
        if self.server.is_some() { None } else { self.id.parse().ok().map(ClientId) }
    }
}

impl Selection<'_> {
    /// How long [`rooms`](Self::rooms), [`sockets`](Self::sockets) and [`count`](Self::count) wait for other servers. Default is
    /// [`crate::node::config::RequestsConfig::timeout`]. They do not wait for servers that have left or are dead.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sends a message to the selected clients, which acknowledge it. Each client has `timeout` to do so, measured on its server.
    /// This method never waits: the acknowledgements come out of [`Acks`].
    ///
    /// As with [`emit`](Self::emit), Socket.IO sockets do not get the message. It is never volatile.
    ///
    /// ```no_run
    /// # async fn doc(chat: roomcast::Namespace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut acks = chat.to("lobby").emit_with_ack("ready?", std::time::Duration::from_secs(2))?;
    /// while let Some(ack) = acks.next().await {
    ///     match ack.result {
    ///         Ok(answer) => println!("{} on {}: {answer:?}", ack.client, ack.node),
    ///         Err(error) => println!("{} on {} failed to {error}", ack.client, ack.node),
    ///     }
    /// }
    /// for missing in acks.missing() {
    ///     println!("not heard of {missing}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn emit_with_ack(self, message: impl Into<Bytes>, timeout: Duration) -> Result<Acks, AskError> {
        self.check_names()?;
        self.ask(Op::Deliver, timeout, &message.into()).map(Acks::new)
    }

    /// The sorted names of all rooms that the selected clients are in, also of rooms that were not selected.
    pub async fn rooms(self) -> Result<Gathered<Vec<String>>, AskError> {
        let mut names = BTreeSet::new();
        let missing = self.gather(Op::Rooms, |_, part: Vec<String>| names.extend(part)).await?;
        Ok(Gathered { value: names.into_iter().collect(), missing })
    }

    /// The selected clients and Socket.IO sockets, in no particular order, with their rooms and data.
    pub async fn sockets(self) -> Result<Gathered<Vec<SocketInfo>>, AskError> {
        let mut value = Vec::new();
        let take = |node: &NodeId, part: Vec<SocketRecord>| {
            value.extend(part.into_iter().map(|record| SocketInfo::new(node, record)));
        };
        let missing = self.gather(Op::Sockets, take).await?;
        Ok(Gathered { value, missing })
    }

    /// The number of selected clients and Socket.IO sockets. Each server sends one small answer, however many there are.
    pub async fn count(self) -> Result<Gathered<u64>, AskError> {
        let mut value = 0u64;
        let missing = self.gather(Op::Count, |_, here: u64| value = value.saturating_add(here)).await?;
        Ok(Gathered { value, missing })
    }

    /// Sends a request, and passes each part of the answers to `take`.
    async fn gather<T>(self, op: Op, mut take: impl FnMut(&NodeId, T)) -> Result<Vec<Missing>, AskError>
    where
        T: for<'de> Deserialize<'de>,
    {
        let timeout = self.timeout.unwrap_or(self.inner.engine().rpc.config.timeout);
        let asked = self.ask(op, timeout, &Bytes::new())?;
        Ok(asked.all(|body| decode_body(body), |node, part| take(&node, part)).await)
    }

    fn ask(&self, op: Op, timeout: Duration, message: &Bytes) -> Result<ResponseStream, AskError> {
        let socket = self.socket();
        ask(self.inner.engine(), self.request(op, &[], socket.as_deref()), timeout, message)
    }
}

pub(super) fn ask(
    engine: &Arc<Engine>,
    ask: OutgoingRequest<'_>,
    timeout: Duration,
    message: &Bytes,
) -> Result<ResponseStream, AskError> {
    // Needed for the timeout, and for the tasks that answer on this server.
    Handle::try_current().map_err(|_| AskError::NoRuntime)?;
    engine.rpc.check(&ask, message.len()).map_err(EmitError::from)?;
    Ok(engine.rpc.request(ask, Some(timeout), message)?)
}

impl Namespace {
    /// Every room of the namespace in the cluster with its number of clients, sorted by name.
    pub async fn rooms(&self) -> Result<Gathered<Vec<(String, u64)>>, AskError> {
        let mut sizes = BTreeMap::<String, u64>::new();
        let take = |_: &NodeId, part: Vec<RoomRecord>| {
            for RoomRecord { room, members } in part {
                let size = sizes.entry(room).or_default();
                *size = size.saturating_add(members);
            }
        };
        let missing = self.all().gather(Op::RoomSizes, take).await?;
        Ok(Gathered { value: sizes.into_iter().collect(), missing })
    }
}
