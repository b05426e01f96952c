//! The description of a client in presence lists and in `Selection::sockets`.

use bytes::Bytes;

use crate::base::ids::NodeId;
use crate::quic::wire::SocketRecord;

/// A client of the namespace, on any server.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SocketInfo {
    /// The server that the client is connected to.
    pub node: NodeId,
    /// The Socket.IO id. For a native API client, its number, which is unique on its server.
    pub id: String,
    /// The id of the Socket.IO server. `None` for a native API client.
    pub server: Option<String>,
    /// The client's rooms, sorted.
    pub rooms: Vec<String>,
    /// The value of [`Client::set_data`](crate::Client::set_data), or of `SocketRef::set_data` of the socketioxide adapter.
    pub data: Bytes,
}

impl SocketInfo {
    pub(crate) fn new(node: &NodeId, record: SocketRecord) -> Self {
        let SocketRecord { id, server, mut rooms, data } = record;
        rooms.sort_unstable();
        Self { node: node.clone(), id, server, rooms, data: data.into() }
    }
}
