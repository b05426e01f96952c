//! The native API's view of a namespace on all servers, for a binding: queries, presence and server events. All values are JSON.

mod presence;
mod server_events;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

pub use self::presence::{Push, Subscription, Watch};
pub use self::server_events::ServerEvents;
use super::messages::Message;
use super::responses::{Collector, QueueSink};
use super::{Host, Queue, Result};
use crate::adapters::native::{AskError, EmitError, Namespace, SocketInfo};
use crate::base::ids::NodeId;
use crate::engine::rpc::call::Timeout;
use crate::engine::{Engine, OutgoingRequest};
use crate::quic::wire::events::Payload;
use crate::quic::wire::{Op, SocketRecord, decode_body};

/// A method with the argument `id` returns at once, and ends that request of the binding later. Requests keep their place among
/// this server's messages. Call all methods in the host's runtime.
#[derive(Clone)]
pub struct ClusterNamespace {
    ns: Namespace,
    engine: Arc<Engine>,
    queue: Arc<Queue>,
}

/// A client in a list.
#[derive(Serialize)]
struct ListedClient<'a> {
    sid: &'a str,
    server: &'a str,
    rooms: &'a [String],
    data: Box<RawValue>,
}

impl ClusterNamespace {
    /// Fails if the path is invalid, or if there are too many namespaces.
    pub fn open(host: &Host, path: &str) -> Result<Self> {
        let node = host.node()?;
        Ok(Self {
            ns: node.namespace(path)?,
            engine: Arc::clone(node.engine()),
            queue: Arc::clone(&host.queue),
        })
    }

    /// The number of clients in any of these rooms, or with `None` in the namespace.
    pub fn count(&self, id: u64, rooms: Option<Vec<String>>, timeout: Option<Duration>) {
        self.query(id, Op::Count, rooms.as_deref(), timeout, Count(0));
    }

    /// Like [`count`](Self::count), with a list of the clients.
    pub fn clients(&self, id: u64, rooms: Option<Vec<String>>, timeout: Option<Duration>) {
        self.query(id, Op::Sockets, rooms.as_deref(), timeout, ClientList(Vec::new()));
    }

    fn query(
        &self,
        id: u64,
        op: Op,
        rooms: Option<&[String]>,
        timeout: Option<Duration>,
        collector: impl Collector,
    ) {
        let selection = rooms.map_or_else(|| self.ns.all(), |rooms| self.ns.to(rooms));
        let timeout = self.engine.rpc.list_timeout(timeout);
        self.request(id, Ok((selection.request(op, &[], None), Bytes::new())), timeout, collector);
    }

    fn request(
        &self,
        id: u64,
        request: std::result::Result<(OutgoingRequest<'_>, Bytes), EmitError>,
        timeout: Timeout,
        collector: impl Collector,
    ) {
        let rpc = &self.engine.rpc;
        let sent = request.map_err(AskError::from).and_then(|(request, payload)| {
            rpc.check(&request, payload.len()).map_err(EmitError::from)?;
            let sink = || QueueSink::new(&self.engine, &self.queue, id, collector);
            Ok(rpc.request_into(sink, || (), request, timeout, &payload)?)
        });
        if let Err(error) = sent {
            self.queue.finish(id, Err(error.into()));
        }
    }
}

struct Count(u64);

impl Collector for Count {
    fn take(&mut self, _: &NodeId, body: &Bytes) -> Result<Option<Option<Payload>>> {
        self.0 = self.0.saturating_add(decode_body(body)?);
        Ok(None)
    }

    fn finish(&mut self) -> Vec<u8> {
        self.0.to_string().into()
    }
}

struct ClientList(Vec<SocketInfo>);

impl Collector for ClientList {
    fn take(&mut self, server: &NodeId, body: &Bytes) -> Result<Option<Option<Payload>>> {
        let records = decode_body::<Vec<SocketRecord>>(body)?;
        self.0.extend(records.into_iter().map(|record| SocketInfo::new(server, record)));
        Ok(None)
    }

    fn finish(&mut self) -> Vec<u8> {
        serde_json::to_vec(&listed(&self.0)).unwrap_or_default()
    }
}

/// Ends a request with a value that lacks the responses of the `missing` servers.
fn finish_without<'a>(queue: &Queue, id: u64, missing: impl IntoIterator<Item = &'a NodeId>, value: &[u8]) {
    let missing: Vec<_> = missing.into_iter().map(NodeId::as_str).collect();
    queue.put(&Message::Done { answer_to: id, missing: &missing, failures: &[], error: None }, value);
}

fn listed<'a>(clients: &'a [SocketInfo]) -> Vec<ListedClient<'a>> {
    let list = |client: &'a SocketInfo| ListedClient {
        sid: &client.id,
        server: client.node.as_str(),
        rooms: &client.rooms,
        data: data_of(client),
    };
    clients.iter().map(list).collect()
}

/// The data of a client, as it was set. A Rust server can set any bytes: those that are not JSON become text.
fn data_of(client: &SocketInfo) -> Box<RawValue> {
    let data = if client.data.is_empty() { b"{}" } else { &client.data[..] };
    serde_json::from_slice(data).or_else(|_| to_raw_value(&String::from_utf8_lossy(data))).unwrap_or_default()
}
