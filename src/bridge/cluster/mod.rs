//! The native API's view of a namespace on all servers, for a binding: queries, presence and server events. All values are JSON.

mod presence;
mod server_events;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

pub use self::presence::{Push, Subscription, Watch};
pub use self::server_events::ServerEvents;
use super::messages::Message;
use super::{Host, Queue, Result};
use crate::adapters::native::{AskError, Gathered, Namespace, Selection, SocketInfo};
use crate::base::ids::NodeId;
use crate::base::tasks;
use crate::engine::{Engine, MissingReason};
use crate::peers::link::LinkHost;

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
    pub fn count(&self, id: u64, rooms: Option<Vec<String>>, timeout: Duration) {
        let this = self.clone();
        tasks::start(async move {
            let count = this.select(rooms.as_deref()).timeout(timeout).count().await;
            this.finish(id, count, serde_json::to_vec);
        });
    }

    /// Like [`count`](Self::count), with a list of the clients.
    pub fn clients(&self, id: u64, rooms: Option<Vec<String>>, timeout: Duration) {
        let this = self.clone();
        tasks::start(async move {
            let clients = this.select(rooms.as_deref()).timeout(timeout).sockets().await;
            this.finish(id, clients, |clients| serde_json::to_vec(&listed(clients)));
        });
    }

    fn select<'a>(&'a self, rooms: Option<&'a [String]>) -> Selection<'a> {
        rooms.map_or_else(|| self.ns.all(), |rooms| self.ns.to(rooms))
    }

    fn finish<T>(
        &self,
        id: u64,
        result: std::result::Result<Gathered<T>, AskError>,
        encode: impl FnOnce(&T) -> serde_json::Result<Vec<u8>>,
    ) {
        let gathered = match result {
            Ok(gathered) => gathered,
            Err(error) => return self.queue.finish(id, Err(error.into())),
        };
        // A server that has left has no clients. While this server leaves, all others appear to have left.
        let missing =
            gathered.missing.iter().filter(|it| it.reason != MissingReason::Left || self.engine.is_leaving());
        finish_without(
            &self.queue,
            id,
            missing.map(|it| &it.node),
            &encode(&gathered.value).unwrap_or_default(),
        );
    }
}

/// Ends a request with a value that lacks the responses of the `missing` servers.
fn finish_without<'a>(queue: &Queue, id: u64, missing: impl IntoIterator<Item = &'a NodeId>, value: &[u8]) {
    let missing: Vec<_> = missing.into_iter().map(NodeId::as_str).collect();
    queue.put(&Message::Done { answer_to: id, missing: &missing, error: None }, value);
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
