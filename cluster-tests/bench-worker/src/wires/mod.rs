//! The compared systems. Each carries messages from the emitter to the receiver, and back.

#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod quic;
#[cfg(feature = "redis")]
pub(crate) mod redis;
pub(crate) mod roomcast;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::Outcome;
use crate::message::Message;

/// Receives messages from the other side, one at a time.
pub(crate) type Sink = Arc<dyn Fn(Message) + Send + Sync>;

/// The configuration of one side.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    /// The broker's or the emitter's listen address.
    pub(crate) address: SocketAddr,
    /// Whether this is the emitter.
    pub(crate) emits: bool,
}

impl Place {
    /// The receiver's listen address: loopback if the emitter uses loopback, and otherwise on its network.
    pub(crate) fn receiver_address(self) -> SocketAddr {
        (if self.address.ip().is_loopback() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED }, 0).into()
    }

    /// The rooms or subjects that this side subscribes and publishes to.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        if self.emits { ("back", "lobby") } else { ("lobby", "back") }
    }
}

/// One side of a system.
pub(crate) trait Wire: Sized + Send {
    /// Starts this side. Incoming messages go to the sink.
    fn open(place: Place, sink: Sink) -> impl Future<Output = Outcome<Self>> + Send;

    /// Sends a batch in the system's fastest way. Returns when the next batch may be sent.
    fn send(&mut self, messages: &[Message]) -> impl Future<Output = Outcome<()>> + Send;

    /// Sends one message without batching delay.
    fn send_now(&mut self, message: Message) -> impl Future<Output = Outcome<()>> + Send {
        async move { self.send(&[message]).await }
    }
}
