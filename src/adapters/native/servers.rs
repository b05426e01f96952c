//! Server-to-server events, sent to all other servers of the cluster or to a subset.
//!
//! Payloads and acknowledgements are JSON, so servers of different versions interoperate as long as their types are compatible.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::requests::send_request;
use super::selection::check_in_cluster;
use super::{AskError, EmitError, Gathered, Inner, Namespace, ServerEventHandler};
use crate::base::ids::{IdError, NodeId};
use crate::engine::router::Receipt;
use crate::engine::{OutgoingRequest, Targets, everyone};
use crate::quic::wire::{Op, PayloadKind, server_events};

/// An event from another server.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerEvent<T> {
    /// The server that emitted it.
    pub from: NodeId,
    /// The event payload.
    pub data: T,
}

/// The recipients of a server event: all other servers, or [a subset](Self::only).
#[must_use = "nothing is sent before `emit` or `emit_with_ack`"]
#[derive(Clone)]
pub struct Servers<'a> {
    inner: &'a Inner,
    targets: Targets<'a>,
}

impl<'a> Servers<'a> {
    /// Restricts the recipients to these servers. The local server is ignored if it is listed. A server that is not a cluster member is
    /// reported as [`Left`](crate::MissingReason::Left) in the acknowledgements, or as [`PeerGone`](crate::DropReason::PeerGone) in the
    /// receipt.
    pub fn only(self, servers: &'a [NodeId]) -> Self {
        Self { targets: Targets::Servers(servers), ..self }
    }

    /// Emits an event without acknowledgements. Never waits. The receipt lists the servers whose queue did not accept it.
    ///
    /// A server receives the events and messages of another server once, in the order in which they were sent.
    ///
    /// # Errors
    /// [`EmitError::Data`] if the name is reserved, such as `connection`, or the data has more than 256 levels of arrays and objects.
    pub fn emit<T: Serialize + ?Sized>(self, name: &str, data: &T) -> Result<Receipt, EmitError> {
        let payload = self.payload(name, data)?;
        let (engine, event) = (self.inner.engine(), self.event(name));
        check_in_cluster(engine)?;
        engine.rpc.check(&event, payload.len())?;
        Ok(engine.rpc.command(event, &payload))
    }

    /// Emits an event with `count` arguments, also to this server. `json` has the form that Rust handlers expect: `null` for no argument,
    /// the bare value for one, and an array for several.
    #[cfg(all(feature = "events", feature = "status"))]
    pub(crate) fn emit_args(self, name: &str, count: usize, json: &Bytes) -> Result<Receipt, EmitError> {
        self.check(name, count != 1, json)?;
        let digits = count.to_string();
        let mut event = OutgoingRequest { here: true, ..self.event(name) };
        if count != 1 {
            event.names.push(&digits);
        }
        check_in_cluster(self.inner.engine())?;
        self.inner.engine().rpc.check(&event, json.len())?;
        Ok(self.inner.engine().rpc.command(event, json))
    }

    /// Emits an event and collects acknowledgements for at most `timeout`. Servers that have left before the call, or have been silent for
    /// the resume window, are not awaited, and are missing only if they were [named](Self::only). Servers without a handler send no
    /// acknowledgement. A server is reported as [`Failed`](crate::MissingReason::Failed) if its handler panics,
    /// if the data does not match the handler's type, or if the acknowledgement cannot be deserialized as an `R`. The details are logged.
    ///
    /// Dropping the future stops waiting. Handlers that are already running are not cancelled.
    pub async fn emit_with_ack<R: DeserializeOwned>(
        self,
        name: &str,
        data: &(impl Serialize + ?Sized),
        timeout: Duration,
    ) -> Result<Gathered<Vec<(NodeId, R)>>, AskError> {
        let payload = self.payload(name, data)?;
        let responses = send_request(self.inner.engine(), self.event(name), timeout, &payload)?;
        let mut value = Vec::new();
        let missing =
            responses.all(|ack| serde_json::from_slice(ack), |server, ack| value.push((server, ack))).await;
        Ok(Gathered { value, missing })
    }

    pub(crate) fn event<'e>(&'e self, name: &'e str) -> OutgoingRequest<'e> {
        let to = everyone(self.inner.ns().path(), PayloadKind::Native);
        OutgoingRequest { op: Op::ServerEvent, names: [name].into(), to, targets: self.targets, here: false }
    }

    pub(crate) fn payload<T: Serialize + ?Sized>(&self, name: &str, data: &T) -> Result<Bytes, EmitError> {
        let payload = serde_json::to_vec(data).map_err(|error| EmitError::Data(error.to_string()))?;
        self.check(name, false, &payload)?;
        Ok(payload.into())
    }

    fn check(&self, name: &str, is_list: bool, json: &[u8]) -> Result<(), EmitError> {
        self.inner.engine().rpc.check_event(name)?;
        server_events::check(name, is_list, json).map_err(EmitError::Data)
    }
}

impl Namespace {
    /// Registers a handler for the named event, as emitted by other servers in this namespace. Its return value is the acknowledgement,
    /// even if it is `()`. The handler stays registered until the guard is dropped, or permanently after [`ServerEventHandler::detach`].
    ///
    /// As in socketioxide, the handler is cloned for each event, so an async closure can own values. If a name has several handlers, all
    /// of them run, and the first one sends the acknowledgement. If the data cannot be deserialized as a `T`, the handler is skipped and
    /// a warning is logged.
    ///
    /// Handlers start in event order. Until it first yields, a handler runs on the link's reader task, so it must not block. A client that it
    /// lets join a room in that time gets the sender's messages from the event on. A panic is logged.
    ///
    /// ```no_run
    /// # async fn example(node: roomcast::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use roomcast::ServerEvent;
    ///
    /// let main = node.namespace("/")?;
    /// let _handler = main.on_server_event("load", async |event: ServerEvent<String>| {
    ///     println!("{} asks for the load of {}", event.from, event.data);
    ///     0.25
    /// })?;
    ///
    /// main.servers().emit("reload", "prices")?;
    ///
    /// let loads = main.servers().emit_with_ack::<f64>("load", "cpu", Duration::from_secs(1)).await?;
    /// for (server, load) in loads.iter() {
    ///     println!("{server}: {load}");
    /// }
    /// for missing in &loads.missing {
    ///     println!("no response from {missing}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`IdError::Event`] if the name is longer than [`LinkConfig::max_room_bytes`](crate::config::LinkConfig::max_room_bytes).
    pub fn on_server_event<T, R, F, Fut>(&self, name: &str, handler: F) -> Result<ServerEventHandler, IdError>
    where
        T: DeserializeOwned + 'static,
        R: Serialize + 'static,
        F: FnOnce(ServerEvent<T>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = R> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.inner.engine().rpc.on_event(self.inner.ns(), name, move |data, answer| {
            // The data is freed when the handler has started, because it keeps the link's whole receive buffer in memory.
            let (from, data, handler) = (answer.from().clone(), data.clone(), Arc::clone(&handler));
            answer.run(move || {
                let event = serde_json::from_slice(&data).map(|data| ServerEvent { from, data });
                let handling = event
                    .map(F::clone(&handler))
                    .map_err(|error| format!("the data does not match the handler's type: {error}"));
                Box::pin(
                    async move { serde_json::to_vec(&handling?.await).map_err(|error| error.to_string()) },
                )
            });
        })
    }

    /// Selects the other servers, to emit server-to-server events.
    pub fn servers(&self) -> Servers<'_> {
        Servers { inner: &self.inner, targets: Targets::All }
    }
}
