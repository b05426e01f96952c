//! The interface between the engine and the adapters, which serve the clients.

mod handle;
mod table;

use std::any::Any;

use bytes::Bytes;

pub(crate) use self::handle::AdapterHandle;
pub(crate) use self::table::AdapterTable;
use super::presence::PresenceSource;
use super::rpc::{Reply, Request};
use crate::quic::wire::{BroadcastHeader, PayloadKind};

/// The delivery gate of replay.
#[cfg(feature = "events")]
pub(crate) type Gate<'a> = super::replay::Gate<'a>;
#[cfg(not(feature = "events"))]
pub(crate) type Gate<'a> = &'a ();

/// Serves the clients of one namespace on this server.
pub(crate) trait Adapter: PresenceSource + Any {
    /// Delivers a message to the clients. Runs on the task that reads the link, so it must not wait. `late_us` is set if the message arrives
    /// late: when it was sent. Clients that connected later are left out, and so are those that joined its rooms more than [a
    /// moment](crate::rooms::late_join::JOIN_GRACE_US) later. A message that replay keeps comes with its `gate`.
    fn deliver(
        &self,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        gate: Option<&mut Gate<'_>>,
    );

    /// The format of events for the clients, which their parser gives. None if they get no events.
    fn kind(&self) -> Option<PayloadKind> {
        None
    }

    /// Whether each client has a small buffer for messages, which another task empties.
    fn has_small_buffers(&self) -> bool {
        false
    }

    /// The number of clients.
    fn clients(&self) -> usize;

    /// Whether connection state recovery is on: clients that connect to another server then get the messages there that they missed.
    fn recovers(&self) -> bool {
        false
    }

    /// Executes a request or a command for the clients. Runs on the task that reads the link, so it must not wait. Work that takes longer
    /// keeps a clone of `reply`. When the last clone is dropped, this server has finished its answers.
    fn request(&self, request: &Request<'_, '_>, reply: &Reply);
}
