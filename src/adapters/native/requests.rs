//! Cluster-wide requests about selected clients: their identities, servers and rooms. A result lists every server that did not respond in
//! full.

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
use crate::engine::{Engine, Missing, OutgoingRequest, ResponseStream, Targets, TooManyRequests};
use crate::quic::wire::{Op, RoomRecord, SocketRecord, decode_body};

/// Why a request was not sent. Except for [`Left`](Self::Left), it had no effect and left no state behind.
#[doc(alias = "RequestError")]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The selection or the message is invalid. Nothing was sent.
    #[error(transparent)]
    Selection(#[from] EmitError),
    /// Too many requests are pending ([`max_requests`](crate::config::RequestsConfig::max_requests)). Nothing was sent.
    #[error(transparent)]
    TooManyRequests(#[from] TooManyRequests),
    /// This server has reached its limit on watched rooms, or on watched room names longer than
    /// [`max_room_bytes`](crate::config::LinkConfig::max_room_bytes). Existing watches continue.
    #[error("too many rooms are watched: the limit is {limit} rooms, and 4 MiB of long names")]
    TooManyWatches {
        /// The maximum number of watched rooms.
        limit: usize,
    },
    /// The call was made outside a tokio runtime, which the timeout requires. Nothing was sent.
    #[error("requests must be made from within a tokio runtime")]
    NoRuntime,
    /// The node of a socketioxide server has drained or stopped, so the call has not reached the other servers. A broadcast or command
    /// still applies to local sockets.
    #[error(
        "this server has left the cluster, and no longer reaches the others: make the call in `before_drain`, or with a `roomcast::Emitter`"
    )]
    Left,
}

/// The merged responses of several servers. Derefs to the value, which is partial if [`missing`](Self::missing) is not empty.
#[doc(alias = "responses", alias = "scatter-gather")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gathered<T> {
    /// The merged responses.
    pub value: T,
    /// The servers whose responses are missing or incomplete, with the reason.
    pub missing: Vec<Missing>,
}

impl<T> Gathered<T> {
    /// Whether every server has sent its complete response.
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
    /// The client id for [`Namespace::client`]. `None` for a Socket.IO socket.
    pub fn client(&self) -> Option<ClientId> {
        if self.server.is_some() { None } else { self.id.parse().ok().map(ClientId) }
    }
}

impl Selection<'_> {
    /// How long [`rooms`](Self::rooms), [`sockets`](Self::sockets) and [`count`](Self::count) wait for other servers. Defaults to
    /// [`RequestsConfig::timeout`](crate::config::RequestsConfig::timeout). That default is extended through the outage of a server
    /// with selected clients, until the resume window is over. They do not wait for servers that have ended.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sends a message to the selected clients and requests an acknowledgement from each. `timeout` applies per client and is measured on
    /// the client's server. Never waits: the acknowledgements are read from [`Acks`].
    ///
    /// As with [`emit`](Self::emit), Socket.IO sockets do not receive the message. It is never volatile.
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
    ///     println!("no response from {missing}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn emit_with_ack(self, message: impl Into<Bytes>, timeout: Duration) -> Result<Acks, AskError> {
        self.check_names()?;
        self.start_request(Op::Deliver, timeout, &message.into()).map(Acks::new)
    }

    /// The sorted names of all rooms that the selected clients are in, including rooms outside the selection.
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

    /// The number of selected clients and Socket.IO sockets. Each server sends one small response, regardless of its client count.
    pub async fn count(self) -> Result<Gathered<u64>, AskError> {
        let mut value = 0u64;
        let missing = self.gather(Op::Count, |_, count: u64| value = value.saturating_add(count)).await?;
        Ok(Gathered { value, missing })
    }

    /// Sends a request and passes each response part to `take`. This server responds last, because the application's tasks have no order:
    /// the result that comes last then has the newest local part.
    async fn gather<T>(self, op: Op, mut take: impl FnMut(&NodeId, T)) -> Result<Vec<Missing>, AskError>
    where
        T: for<'de> Deserialize<'de>,
    {
        let (engine, socket) = (self.inner.engine(), self.socket());
        let request = || self.request(op, &[], socket.as_deref());
        let remote = OutgoingRequest { here: false, ..request() };
        let local = OutgoingRequest { targets: Targets::Nobody, ..request() };
        let mut missing = Vec::new();
        for request in [remote, local] {
            check_request(engine, &request, 0)?;
            let responses = engine.rpc.list(request, self.timeout)?;
            missing.extend(responses.all(|body| decode_body(body), |node, part| take(&node, part)).await);
        }
        Ok(missing)
    }

    fn start_request(&self, op: Op, timeout: Duration, message: &Bytes) -> Result<ResponseStream, AskError> {
        let socket = self.socket();
        send_request(self.inner.engine(), self.request(op, &[], socket.as_deref()), timeout, message)
    }
}

pub(super) fn send_request(
    engine: &Arc<Engine>,
    request: OutgoingRequest<'_>,
    timeout: Duration,
    message: &Bytes,
) -> Result<ResponseStream, AskError> {
    check_request(engine, &request, message.len())?;
    Ok(engine.rpc.request(request, Some(timeout), message)?)
}

fn check_request(engine: &Engine, request: &OutgoingRequest<'_>, message_len: usize) -> Result<(), AskError> {
    // Required for the timeout, and for the tasks that respond on this server.
    Handle::try_current().map_err(|_| AskError::NoRuntime)?;
    Ok(engine.rpc.check(request, message_len).map_err(EmitError::from)?)
}

impl Namespace {
    /// All rooms of the namespace across the cluster, with their client counts, sorted by name.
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
