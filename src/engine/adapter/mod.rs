//! The interface between the engine and the adapters, which serve the clients. Links call adapters directly, so adapters must not block.
//!
//! A command selects only connected clients. So a client that is still in a middleware is not disconnected, even if it has joined the room.
//! A command can also reach a client that came after the call, by up to the one-way latency between the two servers plus about 2 ms.

mod handle;
mod table;

use std::any::Any;

use bytes::Bytes;

pub(crate) use self::handle::AdapterHandle;
pub(crate) use self::table::AdapterTable;
use super::presence::PresenceSource;
use super::rpc::{Reply, Request};
use crate::base::ids::NodeId;
use crate::peers::link::Broadcast;
use crate::quic::wire::{BroadcastHeader, PayloadKind};

/// The delivery gate of replay.
#[cfg(feature = "events")]
pub(crate) type Gate<'a> = super::replay::Gate<'a>;
#[cfg(not(feature = "events"))]
pub(crate) type Gate<'a> = &'a ();
/// The gates of a run.
#[cfg(feature = "events")]
pub(crate) type Gates<'a> = super::replay::Gates<'a>;
#[cfg(not(feature = "events"))]
pub(crate) struct Gates<'a>(Gate<'a>);

#[cfg(not(feature = "events"))]
impl Gates<'_> {
    fn open(&mut self, _: usize) -> Option<Gate<'_>> {
        Some(self.0)
    }
}

/// Serves the clients of one namespace on this server.
pub(crate) trait Adapter: PresenceSource + Any {
    /// Delivers a message to the clients. Runs on the link's reader task, so it must not block. `late_us` is the send time of a message
    /// that arrives late. Clients that connected after it are excluded, and so are clients that joined its rooms more than a [grace
    /// period](crate::rooms::late_join::JOIN_GRACE_US) after it. A message that is stored for replay comes with its `gate`.
    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    );

    /// Like [`deliver`](Self::deliver), for an adapter that needs to know the sender.
    fn deliver_from(
        &self,
        _from: &NodeId,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    ) {
        self.deliver(header, payload, late_us, gate);
    }

    /// Delivers a [run](crate::peers::link::LinkHost::deliver_run), and keeps nothing of it. Returns whether it has sent a batch.
    fn deliver_run(
        &self,
        run: &[Broadcast<'_>],
        late_us: Option<u64>,
        mut gates: Option<&mut Gates<'_>>,
    ) -> bool {
        for (index, (header, payload)) in run.iter().enumerate() {
            self.deliver(header, payload, late_us, gates.as_mut().and_then(|it| it.open(index)).as_mut());
        }
        false
    }

    /// An estimate of the clients that [`deliver`](Self::deliver) would serve one by one. It must not take longer with more clients.
    #[cfg(feature = "events")]
    fn recipients(&self, _header: &BroadcastHeader<'_>) -> usize {
        0
    }

    /// The event format of the clients, as determined by their parser. `None` if they receive no events.
    fn kind(&self) -> Option<PayloadKind> {
        None
    }

    /// The language of its Socket.IO server, if that can route by key.
    #[cfg(feature = "status")]
    fn language(&self) -> Option<&'static str> {
        None
    }

    /// Whether each client has a small message buffer, which another task drains.
    fn has_small_buffers(&self) -> bool {
        false
    }

    /// The number of clients.
    fn clients(&self) -> usize;

    /// The number of clients whose disconnect handlers are running, and began within this time.
    #[cfg(feature = "status")]
    fn disconnecting(&self, _most_age: std::time::Duration) -> usize {
        0
    }

    /// For each client whose session the layer has registered: the number of that session, and whether the client has replay.
    fn replay_by_session(&self) -> Vec<(u64, bool)> {
        Vec::new()
    }

    /// Whether connection state recovery is on: clients that reconnect to another server then receive their missed messages there.
    fn recovers(&self) -> bool {
        false
    }

    /// Executes a request or a command for the clients. Runs on the link's reader task, so it must not block. Longer work keeps a clone of
    /// `reply`. Dropping the last clone ends this server's responses.
    fn request(&self, request: &Request<'_, '_>, reply: &Reply);
}
